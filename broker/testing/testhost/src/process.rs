//! A child process that cannot outlive its test.

use std::io::{BufRead, BufReader};
use std::ops::{Deref, DerefMut};
use std::process::{Child, Command};

/// A [`Child`] that is killed when it is dropped, including when its test panics.
#[derive(Debug)]
pub struct TestProcess(Child);

impl TestProcess {
    /// Starts the command.
    ///
    /// # Panics
    /// If the program cannot be started.
    pub fn start(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    /// Waits for the first line of output, in which a broker prints its address. Returns an empty string if the process
    /// exits first.
    ///
    /// # Panics
    /// If stdout is not a pipe.
    pub fn first_line(&mut self) -> String {
        let output = self.0.stdout.as_mut().expect("the output is a pipe");
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line).expect("the output is text");
        line
    }
}

impl Deref for TestProcess {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for TestProcess {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}
