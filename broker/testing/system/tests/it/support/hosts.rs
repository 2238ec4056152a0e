//! Six hosts on which an operator follows the book. Needs root.
//!
//! Host N is a network namespace with the folder `N`. It stands for the book's address 10.0.0.N.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};
use corelog::Profile;
use corelog_rig::brokers::network::Network;
use corelog_rig::brokers::{Brokers, base_config};

use super::shell::{Shell, joined};
use super::{corelogd, repository};

const HOSTS: usize = 6;
const KAFKA_PORT: u16 = 9092;

pub struct Hosts {
    /// The broker of host N has the index N - 1.
    pub brokers: Brokers,
    /// A terminal on an additional host.
    pub operator: Shell,
}

impl Hosts {
    /// Does not start any broker. `variables` are settings for all brokers.
    pub fn new(folder: &Path, variables: &[(&str, &str)]) -> Result<Self> {
        let network = Network::namespaces(HOSTS)?;
        let mut brokers = Brokers::in_network(corelogd(), folder, HOSTS, &base_config(1), network)?;
        let variables: Vec<_> =
            variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        for at in 0..HOSTS {
            fs::create_dir_all(brokers.folder(at))?;
            brokers.set_variables(at, &variables);
        }

        let mut operator = Shell::new(&brokers);
        let kafka_port = |address: &SocketAddr| SocketAddr::new(address.ip(), KAFKA_PORT);
        let kafka: Vec<_> = brokers.addresses().iter().map(kafka_port).collect();
        operator.set("KAFKA", &joined(&kafka));
        Ok(Self { brokers, operator })
    }

    /// Lets the operator and the rig log in with the profile that `corelogd init` has written.
    pub fn log_in(&mut self, profile: &str) -> Result<()> {
        log_in(&mut self.brokers, &mut self.operator, profile)
    }

    /// Replaces the book's addresses and data directory with those of the test.
    pub fn localize(&self, text: &str) -> String {
        let first = self.brokers.network.address(0).ip().to_string();
        let subnet = first.trim_end_matches('1');
        text.replace("10.0.0.", subnet).replace("/var/lib/corelog/data", "data")
    }

    pub fn run_on(&self, host: usize, line: &str) -> Result<String> {
        Shell::on_host(&self.brokers, host - 1).run(&self.localize(line))
    }

    /// Runs a block of the operator's manual in the operator's terminal.
    pub fn follow(&self, heading: &str, block: usize) -> Result<String> {
        self.operator.run(&self.localize(&manual(heading, block)?))
    }

    /// Stops the host's broker if it runs, and starts it with this command line. Does not wait for it.
    pub fn launch(&mut self, host: usize, line: &str) -> Result<()> {
        self.brokers.stop(host - 1)?;
        self.brokers.set_command_line(host - 1, line);
        self.brokers.launch(host - 1)
    }

    /// Restarts a broker with its last command line, and waits for it.
    pub fn restart(&mut self, host: usize) -> Result<()> {
        self.brokers.stop(host - 1)?;
        self.brokers.launch(host - 1)?;
        self.await_service(host)
    }

    pub fn kill(&mut self, host: usize) -> Result<()> {
        self.brokers.kill(host - 1)
    }

    pub fn await_service(&mut self, host: usize) -> Result<()> {
        self.brokers.wait_for_answer(host - 1)?;
        let address = self.brokers.network.address(host - 1);
        self.operator.retry(&format!("corelog --broker {address} topic list")).map(drop)
    }
}

/// Gives a terminal and the rig the admin's profile, a file in the terminal's folder.
pub fn log_in(brokers: &mut Brokers, shell: &mut Shell, profile: &str) -> Result<()> {
    let path = shell.path(profile);
    shell.set("CORELOG_PROFILE", &path.to_string_lossy());
    brokers.set_admin_profile(Profile::from_toml(&fs::read_to_string(path)?)?);
    Ok(())
}

/// Returns a block of commands from the README or from `broker/docs/`. Blocks are numbered from 1 under each heading,
/// which must be unique among these pages.
pub fn manual(heading: &str, block: usize) -> Result<String> {
    let mut pages = fs::read_to_string(repository().join("README.md"))?;
    for entry in fs::read_dir(repository().join("broker/docs"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "md") {
            pages += &fs::read_to_string(path)?;
        }
    }

    let section = pages.split("\n## ").find(|section| section.lines().next() == Some(heading));
    let fenced = section.and_then(|section| section.split("\n```").nth(2 * block - 1));
    let (_language, commands) = fenced
        .and_then(|fenced| fenced.split_once('\n'))
        .with_context(|| format!("the manual has no block {block} below `{heading}`"))?;
    Ok(commands.to_owned())
}
