//! Handles SIGTERM, SIGINT and SIGHUP in a thread that waits for them, instead of in a signal handler.

use std::mem::MaybeUninit;
use std::process::exit;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;

const RELOAD: &str = "SIGHUP";

/// A guard that proves that the signals are blocked, both in this thread and in the threads that this thread starts.
#[derive(Debug)]
pub struct StopSignal(());

impl StopSignal {
    /// Blocks the signals. They stay pending until [`StopSignal::during`]. Must be called before any thread is started.
    pub fn block() -> Self {
        let set = set();
        // SAFETY: the set is initialized, and no old set is requested.
        let result = unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()) };
        assert_eq!(result, 0, "blocking known signals cannot fail");
        Self(())
    }

    /// Runs `start`, which may take a long time. If a stop signal arrives during this time, the process exits
    /// immediately. That is safe because a starting broker has acknowledged nothing yet, and its data must survive a
    /// crash anyway.
    pub fn during<T>(self, start: impl FnOnce() -> T) -> (T, StopRequest) {
        let (sender, receiver) = mpsc::channel();
        let is_started = Arc::new(AtomicBool::new(false));
        let started = Arc::clone(&is_started);
        thread::spawn(move || {
            loop {
                let name = self.wait();
                if name != RELOAD && !started.load(Ordering::SeqCst) {
                    tracing::info!(signal = name, "stopped during startup");
                    super::log_queue::flush();
                    exit(0);
                }
                _ = sender.send(name);
            }
        });
        let made = start();
        is_started.store(true, Ordering::SeqCst);
        (made, StopRequest(receiver))
    }

    fn wait(&self) -> &'static str {
        let set = set();
        let mut signal = 0;
        // SAFETY: the set is initialized, and `signal` is large enough for the result.
        let result = unsafe { libc::sigwait(&set, &mut signal) };
        assert_eq!(result, 0, "waiting for known signals cannot fail");
        match signal {
            libc::SIGHUP => RELOAD,
            libc::SIGINT => "SIGINT",
            _ => "SIGTERM",
        }
    }
}

/// A pending request to stop.
#[derive(Debug)]
pub struct StopRequest(Receiver<&'static str>);

impl StopRequest {
    /// Blocks until SIGTERM or SIGINT arrives, and returns its name. Calls `reload` at each SIGHUP until then.
    pub fn wait(&self, reload: impl Fn()) -> &'static str {
        loop {
            match self.0.recv().expect("the signal thread never ends") {
                RELOAD => reload(),
                name => return name,
            }
        }
    }
}

fn set() -> libc::sigset_t {
    let mut set = MaybeUninit::<libc::sigset_t>::zeroed();
    // SAFETY: `sigemptyset` initializes the set, and the signals exist.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), libc::SIGTERM);
        libc::sigaddset(set.as_mut_ptr(), libc::SIGINT);
        libc::sigaddset(set.as_mut_ptr(), libc::SIGHUP);
        set.assume_init()
    }
}
