//! Applications that a test can kill and freeze. Each is a separate process of this test binary, and runs one ignored
//! test as its main function.

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::JoinHandle;

use anyhow::Result;
use corelog::{Builder, Client};
use corelog_rig::brokers::Brokers;
use corelog_rig::os;
use corelog_testhost::TestProcess;
use serde::Serialize;
use serde::de::DeserializeOwned;

const ADDRESSES: &str = "APPLICATION_ADDRESSES";
const LOG: &str = "APPLICATION_LOG";

/// Starts the ignored test with the path `main`. Waiting for the process closes its stdin, which tells it to exit.
pub fn start(main: &str, brokers: &Brokers, log: &Path) -> Result<TestProcess> {
    // The log must exist even if the process is killed immediately.
    File::create(log)?;
    let addresses: Vec<_> = brokers.addresses().iter().map(ToString::to_string).collect();

    let mut command = Command::new(env::current_exe()?);
    command.args([main, "--exact", "--ignored", "--nocapture"]);
    command.env(ADDRESSES, addresses.join(",")).env(LOG, log);
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    os::end_with_parent(&mut command);
    Ok(TestProcess::start(&mut command))
}

/// Reads an application's log, dropping the last line if a kill has truncated it.
pub fn events<T: DeserializeOwned>(log: &Path) -> Result<Vec<T>> {
    let text = fs::read_to_string(log)?;
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// The state inside an application process.
pub struct Application {
    pub client: Client,
    log: File,
    input: JoinHandle<usize>,
}

impl Application {
    /// Returns `None` unless this process was launched by [`start`].
    pub fn open() -> Result<Option<Self>> {
        let Ok(addresses) = env::var(ADDRESSES) else { return Ok(None) };
        Ok(Some(Self {
            client: addresses.split(',').fold(Client::builder(), Builder::address).connect()?,
            log: File::options().append(true).open(env::var(LOG)?)?,
            input: std::thread::spawn(|| std::io::stdin().lines().count()),
        }))
    }

    pub fn log(&self, event: impl Serialize) {
        let line = serde_json::to_string(&event).unwrap() + "\n";
        (&self.log).write_all(line.as_bytes()).unwrap();
    }

    pub fn must_end(&self) -> bool {
        self.input.is_finished()
    }
}
