//! Turns Ctrl-C into a flag, so that a command can remove its topics and files before it exits.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;

use crate::os;

/// The exit code that shells report for a program terminated by Ctrl-C.
pub const EXIT_INTERRUPTED: u8 = 130;

/// Whether the command should stop because of Ctrl-C, SIGTERM or a closed terminal.
#[derive(Clone, Default)]
pub struct Interrupt(Arc<AtomicBool>);

#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub struct Interrupted;

impl Interrupt {
    /// Installs handlers so that SIGINT, SIGTERM and SIGHUP set the flag. A second Ctrl-C terminates the process
    /// immediately.
    pub fn catch() -> io::Result<Self> {
        let raised = Arc::new(AtomicBool::new(false));
        // Handlers run in the order of registration, so the first signal finds the flag unset.
        flag::register_conditional_default(SIGINT, Arc::clone(&raised))?;
        flag::register(SIGINT, Arc::clone(&raised))?;
        flag::register(SIGTERM, Arc::clone(&raised))?;

        // A long run under `nohup` must outlive its terminal.
        if !is_ignored(SIGHUP) {
            flag::register(SIGHUP, Arc::clone(&raised))?;
        }
        Ok(Self(raised))
    }

    pub fn raise(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    pub fn is_raised(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    pub fn check(&self) -> Result<(), Interrupted> {
        if self.is_raised() { Err(Interrupted) } else { Ok(()) }
    }
}

fn is_ignored(signal: i32) -> bool {
    let mask = os::field("/proc/self/status", "SigIgn").unwrap_or_default();
    u64::from_str_radix(&mask, 16).is_ok_and(|mask| mask & (1 << (signal - 1)) != 0)
}
