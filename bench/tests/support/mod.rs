//! Runs the bench as a program.

#![allow(dead_code, reason = "each test uses a part")]

use std::path::Path;
use std::process::Command;

use serde_json::Value;

pub const BENCH: &str = env!("CARGO_BIN_EXE_corelog-bench");

/// Suffix for a scenario, with bounds so wide that no machine counts as noisy.
pub const NO_BOUNDS: &str =
    "[bounds]\nsteal_percent = 1e6\nothers_percent = 1e6\njitter_us = 1_000_000_000\n";

pub fn bench(arguments: &[&str]) -> Command {
    let mut command = Command::new(BENCH);
    command.args(arguments);
    command
}

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command that must exit with `code`, and returns its output.
pub fn exits(code: i32, command: &mut Command) -> String {
    let output = command.output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{command:?}: {printed}\n{errors}");
    printed
}

/// Builds a command that measures the baseline only briefly, and writes its result to `out`.
pub fn measuring(arguments: &[&str], out: &Path) -> Command {
    bench(&[arguments, &["--baseline-seconds", "0.1", "--out", out.to_str().unwrap()]].concat())
}

/// Runs a command that must succeed, and returns its output.
pub fn succeeds(command: &mut Command) -> String {
    exits(0, command)
}

/// Runs a command that must fail with this message.
pub fn fails(mut command: Command, message: &str) {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains(message), "{command:?}: {errors}");
}

/// Reads the result stored in a directory.
pub fn result(folder: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(folder.join("result.json")).unwrap()).unwrap()
}
