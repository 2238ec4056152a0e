//! A thread that repeats a task, for work that would block an executor.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A handle to the thread. Dropping the handle stops the thread after its current run, without waiting for the thread
/// to exit.
#[derive(Debug)]
pub struct PeriodicThread {
    /// Nothing is ever sent on this channel. The thread exits when the sender is dropped.
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl PeriodicThread {
    /// Starts the thread. The thread waits for `pause` and then runs `work`, which returns the time to wait before its
    /// next run.
    pub fn start(
        name: &str,
        mut pause: Duration,
        mut work: impl FnMut() -> Duration + Send + 'static,
    ) -> std::io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let run = move || {
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause = work();
            }
        };
        let thread = std::thread::Builder::new().name(name.into()).spawn(run)?;
        Ok(Self { stop, thread })
    }

    /// Stops the thread and waits for it to exit. Returns false if it has not exited by `deadline`.
    pub fn end(self, deadline: Instant) -> bool {
        drop(self.stop);
        wait_finished(&self.thread, deadline)
    }
}

/// Waits for the thread to exit. Returns false if it has not exited by `deadline`.
pub fn wait_finished(thread: &JoinHandle<()>, deadline: Instant) -> bool {
    while !thread.is_finished() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    thread.is_finished()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_repeated_until_the_thread_is_stopped() {
        let (sender, receiver) = mpsc::channel();
        let pause = Duration::from_millis(1);
        let work = move || {
            _ = sender.send(());
            pause
        };
        let repeat = PeriodicThread::start("again", pause, work).expect("a thread");
        assert_eq!((receiver.recv(), receiver.recv()), (Ok(()), Ok(())));
        assert!(repeat.end(Instant::now() + Duration::from_secs(60)));
        while receiver.try_recv().is_ok() {}
        assert!(receiver.recv().is_err(), "the thread is gone, and what it worked with");
    }
}
