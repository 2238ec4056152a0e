//! Runs the real binary, and prepares real brokers for it.

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use corelog_broker::config::Config;
use tempfile::TempDir;

pub const PATIENCE: Duration = Duration::from_secs(60);

pub struct Ran {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Returns a directory, and the settings for a small broker in it. Prints a message and returns `None` if the file
/// system has no direct I/O.
pub fn small_broker() -> Option<(TempDir, Config)> {
    let directory = corelog_testhost::real_directory()?;
    let config = small_config(&directory);
    Some((directory, config))
}

pub fn small_config(directory: &TempDir) -> Config {
    let mut config = Config::embedded(directory.path().join("data"));
    config.shards = 1;
    config.free_bytes_min = 0;
    config.log.segment_bytes = 2 << 20;
    config
}

pub fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.args(arguments).env_remove("CORELOG_BROKER").env_remove("CORELOG_PROFILE");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub fn feed(mut command: Command, stdin: &[u8]) -> Ran {
    let mut child = command.spawn().expect("it runs");
    let mut pipe = child.stdin.take().expect("piped");
    let output = std::thread::scope(|scope| {
        // The command may exit before it has read all input.
        scope.spawn(move || _ = pipe.write_all(stdin));
        child.wait_with_output().expect("it ends")
    });
    let text = |bytes| String::from_utf8(bytes).expect("text");
    Ran { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}
