//! The network between the brokers: either loopback, or one network namespace per broker, connected by a bridge. With
//! namespaces, packets between two brokers can be dropped in one direction or both.
//!
//! A routing rule drops the packets at the receiver, so the sender sees no error, as with a cut cable. The namespaces
//! use addresses from 198.18.0.0/15, which is reserved for benchmarks.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::NeedsRoot;

const PORT: u16 = 7420;

pub enum Network {
    Loopback { ports: Vec<ReservedPort> },
    Namespaces(Namespaces),
}

/// A loopback TCP port that no other bench run will use, even while the broker on that port is down.
pub struct ReservedPort {
    number: u16,
    /// The UDP port with the same number serves as the lock. The kernel releases it no matter how the process exits.
    _lock: UdpSocket,
}

impl ReservedPort {
    fn take(number: u16) -> Option<Self> {
        let address = (Ipv4Addr::LOCALHOST, number);
        let lock = UdpSocket::bind(address).ok()?;
        TcpListener::bind(address).is_ok().then_some(Self { number, _lock: lock })
    }
}

/// The brokers' network namespaces, which are removed on drop.
pub struct Namespaces {
    /// Prefix of all names, different in each run.
    tag: String,
    subnet: u8,
    /// Number of namespaces created so far.
    count: usize,
}

impl Network {
    pub fn loopback(count: usize) -> Result<Self> {
        // Choose ports below the ephemeral range, so that no outgoing connection takes the port of a broker that is
        // down.
        let first = 20_000 + (std::process::id() % 10_000) as u16;
        let ports: Vec<_> = (first..32_768).filter_map(ReservedPort::take).take(count).collect();
        ensure!(ports.len() >= count, "every port from 20000 to 32767 is taken");
        Ok(Self::Loopback { ports })
    }

    /// # Errors
    /// If namespaces, a bridge or routing rules are not permitted here.
    pub fn namespaces(count: usize) -> Result<Self> {
        let own = std::process::id();
        let mut spaces =
            Namespaces { tag: format!("cl{own}"), subnet: (own % 250) as u8 + 1, count: 0 };
        spaces.create(count).context(NeedsRoot("network namespaces and the program `ip`"))?;
        Ok(Self::Namespaces(spaces))
    }

    /// Number of addresses.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Loopback { ports } => ports.len(),
            Self::Namespaces(spaces) => spaces.count,
        }
    }

    pub fn address(&self, broker: usize) -> SocketAddr {
        match self {
            Self::Loopback { ports } => {
                SocketAddr::from((Ipv4Addr::LOCALHOST, ports[broker].number))
            }
            Self::Namespaces(spaces) => SocketAddr::new(spaces.host(broker), PORT),
        }
    }

    /// Runs a program in the broker's namespace.
    pub fn command(&self, broker: usize, program: &std::path::Path) -> Command {
        match self {
            Self::Loopback { .. } => Command::new(program),
            Self::Namespaces(spaces) => {
                // `ip` execs the program, so the process id stays the same.
                let mut command = Command::new("ip");
                command.args(["netns", "exec", &spaces.name(broker)]).arg(program);
                command
            }
        }
    }

    /// Starts or stops dropping all packets from broker `from` to broker `to`.
    pub fn cut(&self, from: usize, to: usize, is_cut: bool) -> Result<()> {
        let Self::Namespaces(spaces) = self else {
            bail!("loopback cannot be cut");
        };
        let what = if is_cut { "add" } else { "del" };
        let source = spaces.host(from).to_string();
        let name = spaces.name(to);
        ip(&["-n", &name, "rule", what, "pref", "10", "from", &source, "blackhole"])
    }
}

impl Namespaces {
    fn name(&self, broker: usize) -> String {
        format!("{}n{}", self.tag, broker + 1)
    }

    fn host(&self, broker: usize) -> IpAddr {
        IpAddr::from([198, 18, self.subnet, broker as u8 + 1])
    }

    fn create(&mut self, count: usize) -> Result<()> {
        let bridge = format!("{}br", self.tag);
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("198.18.{}.254/24", self.subnet), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for broker in 0..count {
            let name = self.name(broker);
            let cable = format!("{}v{}", self.tag, broker + 1);
            let address = format!("{}/24", self.host(broker));
            ip(&["netns", "add", &name])?;
            self.count = broker + 1;
            ip(&["link", "add", &cable, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
            ip(&["link", "set", &cable, "master", &bridge, "up"])?;
            ip(&["-n", &name, "addr", "add", &address, "dev", "eth0"])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            // The rule that accepts packets for this host must come after the rules that drop them.
            ip(&["-n", &name, "rule", "add", "pref", "100", "lookup", "local"])?;
            ip(&["-n", &name, "rule", "del", "pref", "0"])?;
        }
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for broker in 0..self.count {
            let _ = ip(&["netns", "del", &self.name(broker)]);
        }
        let _ = ip(&["link", "del", &format!("{}br", self.tag)]);
    }
}

fn ip(arguments: &[&str]) -> Result<()> {
    crate::os::run(Command::new("ip").args(arguments))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_share_no_port_while_their_brokers_are_down() {
        let [one, other] = [3, 1].map(|count| Network::loopback(count).unwrap());
        assert!((0..3).all(|broker| one.address(broker) != other.address(0)));
    }
}
