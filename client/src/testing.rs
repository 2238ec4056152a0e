//! A real broker for an application's own tests.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::{Builder, Client};

/// Reads the broker's process ids, and cleans up when its input ends. The kernel closes that pipe however the test ends,
/// even on SIGKILL, where no destructor runs.
const JANITOR: &str = r#"while read -r line; do pid=$line; done; [ -z "$pid" ] || { kill -KILL "$pid"; sleep 1; }; rm -rf -- "$0""#;

/// A `corelogd` process with free ports on loopback, and a temporary directory in memory. It starts within a second.
///
/// The process and its data are removed when this value is dropped, and also if the test is aborted or killed.
///
/// ```no_run
/// use corelog::Record;
/// use corelog::testing::TestBroker;
///
/// let mut broker = TestBroker::start()?;
/// let client = broker.client().connect()?;
/// client.admin().create_topic("orders", 4)?;
///
/// broker.kill()?;
/// let delivery = client.producer().send(&Record::to("orders").value("3 apples"))?;
/// broker.restart()?;
/// delivery.wait()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct TestBroker {
    command: Command,
    directory: PathBuf,
    janitor: Child,
    process: Option<Child>,
    address: SocketAddr,
    kafka_address: SocketAddr,
}

impl TestBroker {
    /// Starts a broker, and returns when it accepts connections. The program is the one named by the environment variable
    /// `CORELOGD`, or else the `corelogd` in Cargo's target directory or on the `PATH`.
    ///
    /// # Errors
    /// If the program is missing or does not start. The error includes the broker's log.
    pub fn start() -> io::Result<Self> {
        Self::start_with(&[])
    }

    /// Like [`start`](Self::start), with settings given as their environment variables, such as
    /// `("CORELOG_KAFKA_AUTO_CREATE_TOPICS", "false")`.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub fn start_with(settings: &[(&str, &str)]) -> io::Result<Self> {
        let memory = Path::new("/dev/shm");
        let parent = if memory.is_dir() { memory.into() } else { std::env::temp_dir() };
        let directory = parent.join(format!("corelog-test-{:016x}", crate::seed::fresh()));

        // The janitor has a process group of its own, so that it survives Ctrl-C.
        let mut janitor = Command::new("sh");
        janitor.args(["-c", JANITOR]).arg(&directory).process_group(0);
        let janitor =
            janitor.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;

        // The variables of the test's environment are meant for its clients, or for another broker.
        let mut command = Command::new(find_program());
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"CORELOG_") {
                command.env_remove(name);
            }
        }
        command
            .env("CORELOG_ADMIN_LISTEN", "off")
            .env("CORELOG_GROUPS_FIRST_REBALANCE_DELAY_MS", "0");
        command
            .envs(settings.iter().copied())
            .arg("--volatile")
            .arg("--data")
            .arg(directory.join("data"));

        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut broker = Self {
            command,
            directory,
            janitor,
            process: None,
            address: any_port,
            kafka_address: any_port,
        };
        fs::create_dir(&broker.directory)?;
        broker.restart()?;
        Ok(broker)
    }

    /// A builder for a client of this broker.
    #[must_use]
    pub fn client(&self) -> Builder {
        Client::builder().address(self.address)
    }

    /// The address for Corelog clients. It stays the same across restarts.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The bootstrap address for Kafka clients. It stays the same across restarts.
    #[must_use]
    pub fn kafka_address(&self) -> SocketAddr {
        self.kafka_address
    }

    /// Everything that the broker has logged so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    /// Kills the broker, as a crash would. Its data stays for a [`restart`](Self::restart).
    ///
    /// # Errors
    /// If the operating system refuses.
    pub fn kill(&mut self) -> io::Result<()> {
        let Some(mut process) = self.process.take() else { return Ok(()) };
        // Until the process has been waited for, no other process can have its id.
        let killed = process.kill().and(self.tell_janitor(""));
        process.wait().and(killed)
    }

    /// Starts the broker again with its data and addresses. Kills it first if it is running.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill()?;
        let log = File::options().create(true).append(true).open(self.directory.join("log"))?;
        self.command.env("CORELOG_LISTEN", self.address.to_string());
        self.command.env("CORELOG_KAFKA_LISTEN", self.kafka_address.to_string());
        let spawned = self.command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn();
        let process = self.process.insert(spawned.map_err(|error| {
            let advice = "install corelogd on the PATH, or set CORELOGD to its path";
            io::Error::new(error.kind(), format!("cannot start a test broker ({error}): {advice}"))
        })?);
        let (id, output) = (process.id(), process.stdout.take());
        self.tell_janitor(&id.to_string())?;

        // Once it is ready, the broker prints one line for each of its two addresses.
        let lines = output
            .into_iter()
            .flat_map(|output| BufReader::new(output).lines().map_while(Result::ok));
        let address_in =
            |line: String| line.split(' ').find_map(|word| word.trim_end_matches('.').parse().ok());
        let mut addresses = lines.take(2).filter_map(address_in);
        let Some((address, kafka_address)) = addresses.next().zip(addresses.next()) else {
            return Err(io::Error::other(format!(
                "the test broker did not start:\n{}",
                self.log()
            )));
        };
        (self.address, self.kafka_address) = (address, kafka_address);
        Ok(())
    }

    /// Freezes the broker with SIGSTOP. Its connections stay open, so records that are sent now get an
    /// [unknown outcome](crate::Error::OutcomeUnknown) at their deadline.
    ///
    /// # Errors
    /// If the broker is not running.
    pub fn pause(&self) -> io::Result<()> {
        self.signal("-STOP")?;
        // The threads stop one by one, and a shard could still answer a request in the meantime.
        while self.has_running_thread() {
            std::thread::yield_now();
        }
        Ok(())
    }

    fn has_running_thread(&self) -> bool {
        let tasks = self
            .process
            .iter()
            .flat_map(|process| fs::read_dir(format!("/proc/{}/task", process.id())));
        let mut states = tasks
            .flatten()
            .flatten()
            .flat_map(|task| fs::read_to_string(task.path().join("status")));
        states.any(|status| {
            ["State:\tR", "State:\tS"].iter().any(|state| status.contains(state))
                && !status.contains("\tiou-")
        })
    }

    /// Ends a [`pause`](Self::pause).
    ///
    /// # Errors
    /// If the broker is not running.
    pub fn resume(&self) -> io::Result<()> {
        self.signal("-CONT")
    }

    fn signal(&self, signal: &str) -> io::Result<()> {
        let not_running = || io::Error::other("the test broker is not running");
        let id = self.process.as_ref().ok_or_else(not_running)?.id();
        let status = Command::new("sh").arg("-c").arg(format!("kill {signal} {id}")).status()?;
        status.success().then_some(()).ok_or_else(not_running)
    }

    fn tell_janitor(&mut self, process_id: &str) -> io::Result<()> {
        self.janitor.stdin.iter_mut().try_for_each(|input| writeln!(input, "{process_id}"))
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        _ = self.kill();
        // Waiting closes the janitor's input.
        _ = self.janitor.wait();
    }
}

fn find_program() -> PathBuf {
    // Test binaries are below `target/debug/build`, and Cargo puts programs next to that directory.
    let test = std::env::current_exe().unwrap_or_default();
    let build = test.ancestors().find(|directory| directory.ends_with("build"));
    let built = build.map(|build| build.with_file_name("corelogd"));

    let named = std::env::var_os("CORELOGD").map(PathBuf::from);
    named.or(built.filter(|path| path.is_file())).unwrap_or_else(|| "corelogd".into())
}
