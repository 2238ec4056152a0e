//! A running `corelogd` under signals, limits and wrong permissions, and the lines that it logs about them.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use corelog::{Client, Position, Record};
use corelog_broker::fatal::FatalReason;
use corelog_testhost::{TestProcess, skip};

use super::{corelogd, refusal, write_config};
use crate::support::{PATIENCE, eventually, real_directory};

/// A broker that is killed when dropped.
pub struct Process {
    child: TestProcess,
    pub address: String,
    log: PathBuf,
}

impl Process {
    pub fn start(config: &Path, adjust: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let log = config.with_extension("log");
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
        command.arg("--config").arg(config).env("CORELOG_LOG_SEGMENT_BYTES", "2097152");
        command.stdout(Stdio::piped()).stderr(File::create(&log).unwrap());
        let mut child = TestProcess::start(adjust(&mut command));

        let line = child.first_line();
        let Some(address) = line.split(' ').nth(3) else {
            panic!("{:?}", fs::read_to_string(&log))
        };
        Self { child, address: address.into(), log }
    }

    pub fn client(&self) -> Client {
        Client::builder().address(&self.address).connect().unwrap()
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: i32) {
        // SAFETY: the child is ours and has not been waited for.
        assert_eq!(unsafe { libc::kill(self.child.id() as i32, signal) }, 0);
    }

    /// Waits until the log contains this text, and returns the number of occurrences.
    pub fn logged(&self, text: &str) -> usize {
        eventually(PATIENCE, || {
            let log = fs::read_to_string(&self.log).unwrap();
            Some(log.matches(text).count()).filter(|count| *count > 0).ok_or(log)
        })
    }
}

#[test]
fn sighup_reloads_the_log_level_and_survives_a_broken_file() {
    let Some(directory) = real_directory() else { return };
    let mut broker =
        Process::start(&write_config(directory.path(), "log_level = \"error\""), |it| it);
    for (level, line) in
        [("loud", "configuration not reloaded"), ("info", "configuration reloaded")]
    {
        write_config(directory.path(), &format!("log_level = {level:?}"));
        broker.signal(libc::SIGHUP);
        broker.logged(line);
    }
    assert_eq!(broker.logged("INFO"), 1);

    write_config(directory.path(), "log_format = \"json\"");
    broker.signal(libc::SIGHUP);
    broker.logged("need a restart settings=\"log_format\"");
    broker.signal(libc::SIGTERM);
    assert!(broker.child.wait().unwrap().success());
}

#[test]
fn shutdown_that_aborts_its_shards_has_its_own_exit_code() {
    let Some(directory) = real_directory() else { return };
    // A graceful stop needs an fsync, which takes longer than the stop may.
    let config = write_config(directory.path(), "runtime.stop_ms_max = 100");
    let mut broker = Process::start(&config, |it| it.env("CORELOG_DELAYS", "flush=200000"));
    broker.signal(libc::SIGTERM);
    assert_eq!(broker.child.wait().unwrap().code(), Some(FatalReason::TimedOut.exit_code()));
    broker.logged("aborting them");
}

#[test]
fn start_names_an_unwritable_file_or_folder() {
    let Some(directory) = real_directory() else { return };
    let config = write_config(directory.path(), "");
    drop(Process::start(&config, |it| it));
    let data = directory.path().join("data").canonicalize().unwrap();
    let file = fs::read_dir(data.join("lanes/0")).unwrap().next().unwrap().unwrap().path();
    for path in [file, data.join("lanes/1"), data] {
        fs::set_permissions(&path, Permissions::from_mode(0o500)).unwrap();
        let mut command = corelogd(&config);
        // Drops root's CAP_DAC_OVERRIDE. For other users the call fails, and is not needed. SAFETY: between fork and
        // exec, one system call that allocates nothing.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_CAPBSET_DROP, 1, 0, 0, 0);
                Ok(())
            })
        };
        let sentence = refusal(&command.output().unwrap(), FatalReason::Directory);
        assert!(sentence.contains(path.to_str().unwrap()), "{sentence}");
        fs::set_permissions(&path, Permissions::from_mode(0o700)).unwrap();
    }
}

#[test]
fn failed_write_is_logged_with_its_file() {
    let Some(directory) = real_directory() else { return };
    // SAFETY: between fork and exec, one system call that allocates nothing.
    let broker = Process::start(&write_config(directory.path(), ""), |it| unsafe {
        it.pre_exec(|| {
            libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
            Ok(())
        })
    });
    let client = broker.client();
    client.admin().create_topic("t", 1).unwrap();
    // Writes beyond the first block of any file fail from now on.
    let limit = libc::rlimit { rlim_cur: 4096, rlim_max: 4096 };
    // SAFETY: the child is ours, and the limit outlives the call.
    let result = unsafe {
        libc::prlimit(broker.child.id() as i32, libc::RLIMIT_FSIZE, &limit, std::ptr::null_mut())
    };
    assert_eq!(result, 0);
    client.admin().timeout(Duration::from_secs(2)).create_topic("u", 1).unwrap_err();
    broker.logged("/data/lanes/");
    broker.logged("log failed");
}

#[test]
fn connection_limit_is_named_to_the_client_and_logged_once() {
    let Some(directory) = real_directory() else { return };
    let broker = Process::start(
        &write_config(directory.path(), "[network]\nconnections_per_address_max = 1"),
        |it| it,
    );
    let first = broker.client();
    first.admin().list_topics().unwrap();
    let reason = "too many connections from 127.0.0.1 (1: `network.connections_per_address_max`)";
    for _ in 0..2 {
        let admin = broker.client().admin().timeout(Duration::from_millis(200));
        eventually(PATIENCE, || {
            let error = admin.list_topics().unwrap_err().to_string();
            error.contains(reason).then_some(()).ok_or(error)
        });
    }
    assert_eq!(broker.logged(reason), 1);
}

#[test]
fn more_connections_than_descriptors_stop_no_producer_and_flood_no_log() {
    let Some(directory) = real_directory() else { return };
    let limit = libc::rlimit { rlim_cur: 256, rlim_max: 256 };
    // SAFETY: between fork and exec, one system call that allocates nothing.
    let broker = Process::start(&write_config(directory.path(), ""), |it| unsafe {
        it.pre_exec(move || {
            libc::setrlimit(libc::RLIMIT_NOFILE, &limit);
            Ok(())
        })
    });
    let client = broker.client();
    client.admin().create_topic("t", 1).unwrap();
    let mut crowd: Vec<_> =
        (0..400).map(|_| TcpStream::connect(&broker.address).unwrap()).collect();
    client.producer().send(&Record::to("t").value("a")).unwrap().wait().unwrap();
    crowd.iter_mut().for_each(|it| _ = it.write_all(b"GET / HTTP/1.1\r\n\r\n"));
    client.producer().send(&Record::to("t").value("b")).unwrap().wait().unwrap();
    assert!(broker.logged("connection rejected") < 100);
}

#[test]
fn listener_takes_a_host_name_and_an_ipv6_address() {
    let Some(directory) = real_directory() else { return };
    for listen in ["localhost:0", "[::1]:0"] {
        if std::net::TcpListener::bind(listen).is_err() {
            skip(format!("this host has no {listen}"));
            continue;
        }
        let broker =
            Process::start(&write_config(directory.path(), ""), |it| it.args(["--listen", listen]));
        broker.client().admin().list_topics().unwrap();
        assert!(!fs::read_to_string(&broker.log).unwrap().contains("beyond loopback"));
    }
}

#[test]
fn each_insecure_listener_warns_once() {
    let Some(directory) = real_directory() else { return };
    // The broker gets its own network namespace, which no other host can reach.
    if !Command::new("unshare").args(["--net", "true"]).status().is_ok_and(|it| it.success()) {
        return skip("no network namespace");
    }
    // SAFETY: between fork and exec, one system call that allocates nothing.
    let broker = Process::start(
        &write_config(directory.path(), "listen = \"0.0.0.0:0\"\nkafka.listen = \"0.0.0.0:0\""),
        |it| unsafe {
            it.args(["--insecure", "--volatile"]).pre_exec(|| {
                match libc::unshare(libc::CLONE_NEWNET) {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                }
            })
        },
    );
    assert_eq!(broker.logged("listening beyond loopback without authentication"), 2);
    assert_eq!(broker.logged("setting=\"kafka.listen\""), 1);
}

#[test]
fn records_are_stored_once_while_the_broker_is_throttled_suspended_stopped_and_killed() {
    let Some(directory) = real_directory() else { return };
    let config = write_config(directory.path(), "");
    let mut broker = Process::start(&config, |it| it);
    let (client, address) = (broker.client(), broker.address.clone());
    client.admin().create_topic("t", 1).unwrap();
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Beginning);
    let mut deliveries = Vec::new();
    let mut send = || {
        for _ in 0..100 {
            let value = deliveries.len().to_string();
            deliveries.push(client.producer().send(&Record::to("t").value(&value)).unwrap());
        }
    };
    // The broker runs a tenth of the time, as under a CPU quota. The last pause is long enough for a second connection.
    for pause_ms in [90, 90, 90, 90, 1_500] {
        broker.signal(libc::SIGSTOP);
        send();
        std::thread::sleep(Duration::from_millis(pause_ms));
        broker.signal(libc::SIGCONT);
        std::thread::sleep(Duration::from_millis(10));
    }
    for signal in [libc::SIGKILL, libc::SIGTERM, libc::SIGKILL] {
        send();
        broker.signal(signal);
        assert_eq!(broker.child.wait().unwrap().success(), signal == libc::SIGTERM);
        broker = Process::start(&config, |it| {
            it.args(["--listen", &address]).env("CORELOG_ADMIN_LISTEN", "off")
        });
        client.producer().flush().expect("flushed");
    }
    for (number, delivery) in deliveries.into_iter().enumerate() {
        let (report, record) =
            (delivery.wait().unwrap(), consumer.next_record(PATIENCE).unwrap().unwrap());
        assert_eq!(
            (report.offset, record.value()),
            (Some(record.offset()), Some(number.to_string().as_bytes()))
        );
    }
}
