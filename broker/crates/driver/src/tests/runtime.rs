//! Tests the runtime on both backends, using an event loop without a shard.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use corelog_runtime::{
    Buffer, DISK_CALLS_MAX, DirectFile, IoBackend, OpenMode, sleep, spawn, spawn_blocking,
    yield_if_due,
};
use corelog_testhost::real_directory;

use super::{is_available, on_both_executors, on_executor};
use crate::executor::mail::Mailbox;
use crate::net::readiness::watch_mailbox;

#[test]
fn more_write_groups_than_the_ring_has_room_for_all_complete() {
    const COMMITS: usize = 3 * DISK_CALLS_MAX;
    on_both_executors(async || {
        let Some(directory) = real_directory() else { return };
        let path = directory.path().join("file");
        std::fs::write(&path, vec![0xff; COMMITS * 4096]).unwrap();
        let file = Rc::new(DirectFile::open(&path, OpenMode::default()).await.unwrap());

        let commit = |block: usize| {
            let file = Rc::clone(&file);
            spawn(async move {
                let mut buffer = Buffer::new(4096);
                buffer.fill(block as u8);
                file.write_at(&buffer, 0..4096, block as u64 * 4096).await.unwrap();
                file.flush().await.unwrap();
            })
        };
        for task in (0..COMMITS).map(commit).collect::<Vec<_>>() {
            task.await;
        }
        for (block, bytes) in std::fs::read(&path).unwrap().chunks(4096).enumerate() {
            assert_eq!(bytes, [block as u8; 4096]);
        }

        let beyond_any_file = file.write_at(&Buffer::new(4096), 0..4096, 1 << 63).await;
        assert_eq!(beyond_any_file.unwrap_err().raw_os_error(), Some(libc::EINVAL));
    });
}

#[test]
fn any_range_of_a_buffer_is_written_and_read_whether_it_is_registered_or_not() {
    on_both_executors(async || {
        let Some(directory) = real_directory() else { return };
        let mode = OpenMode { create: Some(0o600), ..OpenMode::default() };
        let file = DirectFile::open(&directory.path().join("file"), mode).await.unwrap();

        // The executor may register one buffer of this size. Each round reuses the index of the previous round.
        for round in 1..4 {
            let [mut source, target] = [(); 2].map(|()| Buffer::new(64 << 10));
            source[8192..12_288].fill(round);
            file.write_at(&source, 4096..12_288, 0).await.unwrap();
            let (target, result) = file.read_at(target, 16_384..20_480, 4096).await;
            result.unwrap();
            assert_eq!(target[12_288..24_576], [[0; 4096], [round; 4096], [0; 4096]].concat());

            let (source, result) = file.read_at(source, 0..12_288, 0).await;
            assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
            assert_eq!(source[4096..8192], [round; 4096]);
        }
    });
}

#[test]
fn timers_fire_while_a_call_hangs_and_the_call_completes_beside_a_busy_task() {
    on_both_executors(async || {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let is_complete = Rc::new(Cell::new(false));
        let flag = Rc::clone(&is_complete);
        spawn(async move { flag.set(spawn_blocking(move || released.recv().is_ok()).await) });

        sleep(Duration::from_millis(2)).await;
        assert!(!is_complete.get());

        // A mailbox's signal is an eventfd, so it notifies the ring's eventfd from within another eventfd.
        let mailboxes = Mailbox::connect_all(1).unwrap();
        watch_mailbox(mailboxes[0].signal()).unwrap();
        let signal = mailboxes[0].signal().try_clone_to_owned().unwrap();
        let sender = std::thread::spawn(move || {
            for _ in 0..20 {
                rustix::io::write(&signal, &1_u64.to_ne_bytes()).unwrap();
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        while !sender.is_finished() {
            sleep(Duration::from_millis(5)).await;
        }

        release.send(()).unwrap();
        let given_up = std::time::Instant::now() + Duration::from_secs(60);
        while !is_complete.get() {
            assert!(std::time::Instant::now() < given_up, "a busy loop has missed the completion");
            yield_if_due().await;
        }
    });
}

/// A shard must not continue after a failed assertion, even in a build whose panics unwind.
#[test]
fn panic_of_a_task_ends_the_executor_before_another_task_runs() {
    for backend in IoBackend::ALL.into_iter().filter(|backend| is_available(*backend)) {
        let (sender, polled) = std::sync::mpsc::channel();
        let test = async move || {
            for sender in [sender.clone(), sender.clone()] {
                spawn(async move {
                    sender.send(()).expect("the test waits");
                    panic!("on purpose");
                });
            }
            sleep(Duration::from_secs(20)).await;
        };
        assert!(std::thread::spawn(move || on_executor(backend, test)).join().is_err());
        assert_eq!(polled.try_iter().count(), 1, "{backend}");
    }
}
