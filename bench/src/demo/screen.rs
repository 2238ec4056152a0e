//! The demo's terminal output: finished lines, with a progress line below them. On Ctrl-C or after the time limit, a
//! watchdog removes the demo's files and exits.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};
use std::{fs, process, thread};

use corelog_rig::interrupt::{EXIT_INTERRUPTED, Interrupt};
use indicatif::{ProgressBar, ProgressStyle};

/// How often a waiting thread checks for an interrupt.
pub const LOOK_INTERVAL: Duration = Duration::from_millis(100);

pub struct Screen {
    /// The progress bar, which is hidden unless stderr is a terminal.
    bar: ProgressBar,
    folder: PathBuf,
    interrupt: Interrupt,
    /// Dropping this stops the watchdog.
    _watchdog: Sender<()>,
}

impl Screen {
    /// Starts the watchdog, which runs until the screen is dropped. On an interrupt or after `time_max`, it removes
    /// `folder` and exits the process.
    pub fn open(folder: &Path, time_max: Duration, interrupt: &Interrupt) -> Self {
        let style = ProgressStyle::with_template("   {bar:20} {wide_msg}");
        let bar = ProgressBar::new(1).with_style(style.expect("the template is valid"));
        let (watchdog, dropped) = channel();
        let (folder, watched, interrupt) = (folder.to_owned(), bar.clone(), interrupt.clone());
        let screen =
            Self { bar, folder: folder.clone(), interrupt: interrupt.clone(), _watchdog: watchdog };
        let limit = Instant::now() + time_max;
        thread::spawn(move || {
            while dropped.recv_timeout(LOOK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if interrupt.is_raised() {
                    watched.finish_and_clear();
                    exit(&folder, EXIT_INTERRUPTED);
                }
                if Instant::now() > limit {
                    let (seconds, step) = (time_max.as_secs(), watched.message());
                    watched.finish_and_clear();
                    println!("FAILED: not done after {seconds} s, during: {step}.");
                    exit(&folder, 1);
                }
            }
        });
        screen
    }

    /// Prints permanent lines above the progress bar.
    pub fn say(&self, text: &str) {
        self.bar.suspend(|| println!("{text}"));
    }

    /// Resets the progress bar for a new part. The part's length may be in any unit.
    pub fn begin_part(&self, length: u64) {
        self.bar.set_position(0);
        self.bar.set_length(length);
    }

    /// Replaces the text next to the progress bar.
    pub fn show(&self, text: &str) {
        self.bar.set_message(text.to_owned());
    }

    pub fn advance(&self, length: u64) {
        self.bar.inc(length);
    }

    /// Advances the bar by one step. Use this if the part's length is measured in steps.
    pub fn step(&self, text: &str) {
        self.advance(1);
        self.show(text);
    }

    pub fn end_progress(&self) {
        self.bar.finish_and_clear();
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.end_progress();
        // After an interrupt, the watchdog removes the demo's files, which makes the demo fail. Exit here, so that the
        // exit code reports the interrupt rather than that failure.
        if self.interrupt.is_raised() {
            exit(&self.folder, EXIT_INTERRUPTED);
        }
    }
}

/// Removes the folder and exits, which also kills the brokers.
fn exit(folder: &Path, code: u8) -> ! {
    // Retry, because the brokers are still running and may create a file in a folder that was just emptied.
    for _ in 0..10 {
        if fs::remove_dir_all(folder).is_ok() {
            break;
        }
    }
    process::exit(code.into())
}
