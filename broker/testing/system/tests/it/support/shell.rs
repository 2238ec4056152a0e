//! An operator's terminal: runs command lines with the programs under test.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use corelog_rig::brokers::{Brokers, withhold_variables};
use corelog_rig::{eventually, os};
use corelog_testhost::TestProcess;
use serde_json::Value;

use super::program;

/// Time limit for a hung command line, as an argument to `timeout`.
const LINE_TIME_MAX: &str = "15m";

#[derive(Clone)]
pub struct Shell {
    folder: PathBuf,
    variables: BTreeMap<String, String>,
    /// The command that starts bash, possibly in a network namespace.
    bash: Vec<OsString>,
}

impl Shell {
    /// A terminal in the brokers' folder, whose `corelog` talks to them.
    pub fn new(brokers: &Brokers) -> Self {
        let folder = brokers.folder.clone();
        let mut shell = Self { folder, variables: BTreeMap::new(), bash: vec!["bash".into()] };
        shell.set("CORELOG_BROKER", &joined(&brokers.addresses()));
        shell.set("KAFKA", &joined(&brokers.kafka_addresses()));
        shell.set("PATH", &env::var("PATH").unwrap_or_default());
        shell.with_programs(&program("examples")).with_programs(&program("."))
    }

    /// The same terminal, with this folder at the front of its `PATH`.
    pub fn with_programs(&self, folder: &Path) -> Self {
        let mut shell = self.clone();
        shell.set("PATH", &format!("{}:{}", folder.display(), self.variables["PATH"]));
        shell
    }

    /// A terminal on a broker's host, in that broker's folder. It knows no addresses and no profile.
    pub fn on_host(brokers: &Brokers, at: usize) -> Self {
        let mut shell = Self::new(brokers);
        shell.variables.remove("CORELOG_BROKER");
        shell.folder = brokers.folder(at);

        let bash = brokers.network.command(at, Path::new("bash"));
        shell.bash = vec![bash.get_program().to_owned()];
        shell.bash.extend(bash.get_args().map(OsString::from));
        shell
    }

    pub fn set(&mut self, variable: &str, value: &str) {
        self.variables.insert(variable.into(), value.into());
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.folder.join(file)
    }

    /// Runs a command line that must succeed, and returns its output.
    pub fn run(&self, line: &str) -> Result<String> {
        self.feed(line, "")
    }

    /// Like [`Self::run`], with `input` as stdin.
    pub fn feed(&self, line: &str, input: &str) -> Result<String> {
        let output = self.attempt(line, input)?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.success(),
            "`{line}` has failed ({}):\n{text:.4000}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(text)
    }

    /// Runs a command line that may fail.
    pub fn attempt(&self, line: &str, input: &str) -> Result<Output> {
        // Unlike a pipe, a file cannot block this thread while the command's output is waiting to be read.
        let mut file = tempfile::tempfile()?;
        file.write_all(input.as_bytes())?;
        file.rewind()?;

        let mut command = self.command(&["timeout", LINE_TIME_MAX], line);
        command.stdin(file).output().with_context(|| format!("cannot start `{line}`"))
    }

    /// Retries a command line until it succeeds.
    pub fn retry(&self, line: &str) -> Result<String> {
        eventually(|| self.run(line))
    }

    /// Runs a command line that must fail, with `text` in its error.
    pub fn expect_refusal(&self, line: &str, text: &str) -> Result<()> {
        let output = self.attempt(line, "")?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(!output.status.success(), "`{line}` was not refused");
        ensure!(error.contains(text), "the refusal of `{line}` lacks `{text}`: {error}");
        Ok(())
    }

    /// Returns a command's result as JSON. Ignores the exit code, which `cluster status` uses to report warnings.
    pub fn json(&self, line: &str) -> Result<Value> {
        let output = self.attempt(&format!("{line} --json"), "")?;
        serde_json::from_slice(&output.stdout)
            .with_context(|| format!("`{line}`: {}", String::from_utf8_lossy(&output.stderr)))
    }

    /// Repeats a command until its result meets a condition.
    pub fn await_json(&self, line: &str, is_reached: impl Fn(&Value) -> bool) -> Result<()> {
        eventually(|| {
            let result = self.json(line)?;
            ensure!(is_reached(&result), "`{line}` still says {result}");
            Ok(())
        })
    }

    /// Starts one program in the background. Its output is appended to the file `log`.
    pub fn spawn(&self, line: &str, log: &str) -> Result<TestProcess> {
        let log = File::options().append(true).create(true).open(self.path(log))?;
        let mut command = self.command(&[], &format!("exec {line}"));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        os::end_with_parent(&mut command);
        Ok(TestProcess::start(&mut command))
    }

    /// Runs a `corelog cluster restart` command line, whose `ssh` asks this thread to restart a broker.
    pub fn rolling_restart(&self, line: &str, brokers: &mut Brokers) -> Result<()> {
        let ssh = "#!/bin/sh\ntouch restart-$BROKER_NUMBER\n\
            while [ -e restart-$BROKER_NUMBER ]; do sleep 0.05; done";
        self.feed("mkdir -p bin; cat >bin/ssh; chmod +x bin/ssh", ssh)?;
        let shell = self.with_programs(&self.path("bin"));

        thread::scope(|scope| {
            let command = scope.spawn(|| shell.run(line));
            while !command.is_finished() {
                for at in brokers.members() {
                    let request = self.path(&format!("restart-{}", brokers.id(at)));
                    if request.exists() {
                        let restarted = brokers.stop(at).and_then(|()| brokers.launch(at));
                        fs::remove_file(request)?;
                        restarted?;
                    }
                }
                thread::sleep(Duration::from_millis(20));
            }
            os::join(command).map(drop)
        })
    }

    /// Processes the queue `jobs` until no job is waiting or leased. Returns the jobs as printed by the command
    /// `filter`.
    pub fn accept_all_jobs(&self, filter: &str) -> Result<String> {
        let receive =
            format!("corelog queue receive jobs --accept --count 1000000 --wait 1s | {filter}");
        let mut jobs = String::new();
        eventually(|| {
            jobs += &self.run(&receive)?;
            let counts = &self.json("corelog queue describe jobs")?["partitions"][0];
            let is_empty = ["waiting", "leased", "retrying"].iter().all(|name| counts[name] == 0);
            ensure!(is_empty, "the queue still has jobs: {counts}");
            Ok(())
        })?;
        Ok(jobs)
    }

    /// Disk space of the files that match a pattern. The cleaner may delete files meanwhile.
    pub fn megabytes(&self, pattern: &str) -> Result<u64> {
        let line = format!("du --total --block-size 1MB {pattern} | tail -n 1 | cut -f 1 || true");
        Ok(self.run(&line)?.trim().parse()?)
    }

    /// Waits until the files that match a pattern have shrunk.
    pub fn await_megabytes(&self, pattern: &str, megabytes_max: u64) -> Result<()> {
        eventually(|| {
            let megabytes = self.megabytes(pattern)?;
            ensure!(megabytes <= megabytes_max, "{pattern} still takes {megabytes} MB");
            Ok(())
        })
    }

    /// Fails if a file that matches the pattern, or is under a matching folder, contains the text.
    pub fn expect_nowhere(&self, text: &str, pattern: &str) -> Result<()> {
        self.run(&format!("ls -d {pattern}"))?;
        let files = self.run(&format!("grep -rlF -e '{text}' {pattern} || true"))?;
        ensure!(files.is_empty(), "these files contain `{text}`:\n{files}");
        Ok(())
    }

    fn command(&self, wrapper: &[&str], line: &str) -> Command {
        let mut words = wrapper.iter().map(OsString::from).chain(self.bash.iter().cloned());
        let mut command = Command::new(words.next().expect("bash is among the words"));
        command.args(words).args(["-euo", "pipefail", "-c", line]).current_dir(&self.folder);
        withhold_variables(&mut command);
        command.envs(&self.variables);
        command
    }
}

/// The elements of a JSON array. Any other value has none.
pub fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// The replicas of all lanes, in the result of `corelog cluster status`.
pub fn replicas(status: &Value) -> impl Iterator<Item = &Value> {
    elements(&status["lanes"]).flat_map(|lane| elements(&lane["replicas"]))
}

/// Whether no replica lags. Unlike the command's exit code, this ignores the warnings that faults leave behind.
pub fn is_caught_up(status: &Value) -> bool {
    replicas(status).count() > 0 && replicas(status).all(|replica| replica["caught_up"] == true)
}

pub fn joined(addresses: &[SocketAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
