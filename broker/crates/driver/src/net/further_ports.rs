//! Binds the ports in `listeners` and `kafka.listeners`, and determines which of them a connection arrived on.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;

use corelog_base::io::connection::ListenerName;
use corelog_controller::listeners::Listeners;
use corelog_controller::nodes::KafkaEndpoint;
use corelog_data_directory::StartError;
use corelog_data_directory::fatal::FatalReason;
use socket2::{SockRef, Socket};

use super::accept::Protocol;
use super::{name_resolution, port};
use crate::config::{Config, ConfigError, Listener};

/// The bound ports of a broker's additional listeners. They are not listening yet.
#[derive(Debug, Default)]
pub struct FurtherPorts {
    ports: Vec<BoundPort>,
    advertised: Listeners,
}

#[derive(Debug)]
struct BoundPort {
    name: ListenerName,
    protocol: Protocol,
    address: SocketAddr,
    /// One socket for each shard that accepts on this port, starting with `first_shard`.
    sockets: Vec<Socket>,
    first_shard: usize,
}

/// Maps each address to the name of its additional listener.
#[derive(Debug, Default)]
pub struct ListenerNames(Vec<(SocketAddr, ListenerName)>);

impl FurtherPorts {
    /// # Errors
    /// If a port is taken, or no port is left for a node.
    pub fn bind(config: &Config, shards: usize) -> Result<Self, StartError> {
        let mut further = Self::default();
        for listener in &config.listeners {
            // Resolve the advertised name now, because the native protocol carries only IP addresses.
            let advertised = listener.advertised();
            let address = name_resolution::await_address("listeners", &advertised, listener.listen);
            further.advertised.native.insert(listener.name, address);
            further.bind_nodes(listener, Protocol::Native, 1, config.ordinary_shards(shards))?;
        }

        let layout = config.kafka.nodes;
        for listener in &config.kafka.listeners {
            let node_count = layout.node_count(shards as u16);
            if listener.port.max(listener.listen.port()).checked_add(node_count - 1).is_none() {
                return Err(ConfigError(format!(
                    "The listener {:?} leaves no port for each Kafka node: lower its ports in `kafka.listeners`.",
                    listener.name
                ))
                .into());
            }
            let endpoint =
                KafkaEndpoint { host: listener.host.as_str().into(), port: listener.port, layout };
            further.advertised.kafka.insert(listener.name, endpoint);
            let listening = if node_count == 1 { config.ordinary_shards(shards) } else { shards };
            further.bind_nodes(listener, Protocol::Kafka, node_count, listening)?;
        }
        Ok(further)
    }

    /// Binds consecutive ports, one per node. Either a single node represents all shards, or there is one node per
    /// shard.
    fn bind_nodes(
        &mut self,
        listener: &Listener,
        protocol: Protocol,
        node_count: u16,
        shards: usize,
    ) -> Result<(), StartError> {
        let name = listener.name;
        for node in 0..node_count {
            let address = SocketAddr::new(listener.listen.ip(), listener.listen.port() + node);
            let (sockets, _) = port::bind_with_retry(address, shards / usize::from(node_count))
                .map_err(|error| failed(name, address, &error))?;
            self.ports.push(BoundPort {
                name,
                protocol,
                address,
                sockets,
                first_shard: node.into(),
            });
        }
        Ok(())
    }

    pub fn advertised(&self) -> &Listeners {
        &self.advertised
    }

    pub fn names(&self) -> ListenerNames {
        ListenerNames(self.ports.iter().map(|port| (port.address, port.name)).collect())
    }

    /// Starts listening, and hands over each socket together with its shard. The main ports must already be listening.
    ///
    /// # Errors
    /// If another listener is using one of the ports, even if that listener belongs to this broker. See
    /// [`port::check`].
    pub fn listen(
        self,
        mut serve: impl FnMut(usize, TcpListener, Protocol),
    ) -> Result<(), StartError> {
        for BoundPort { name, protocol, address, sockets, first_shard } in self.ports {
            let failed = |error| failed(name, address, &error);
            port::check(address).map_err(failed)?;
            for (shard, socket) in (first_shard..).zip(sockets) {
                serve(shard, port::listen(socket).map_err(failed)?, protocol);
            }
            tracing::info!(listener = name.as_str(), ?protocol, %address, "listening");
        }
        Ok(())
    }
}

impl ListenerNames {
    /// The listener that a connection was accepted on. This is read from the socket, so the handshake thread and other
    /// shards need not pass it along.
    pub fn of_socket(&self, socket: &OwnedFd) -> ListenerName {
        if self.0.is_empty() {
            return ListenerName::MAIN;
        }
        let local = SockRef::from(socket).local_addr().ok().and_then(|local| local.as_socket());
        let Some(local) = local else { return ListenerName::MAIN };

        let has_accepted = |bound: &SocketAddr| {
            let is_same_host = bound.ip().to_canonical() == local.ip().to_canonical();
            bound.port() == local.port() && (bound.ip().is_unspecified() || is_same_host)
        };
        let found = self.0.iter().find(|(bound, _)| has_accepted(bound));
        found.map_or(ListenerName::MAIN, |(_, name)| *name)
    }
}

fn failed(name: ListenerName, address: SocketAddr, error: &io::Error) -> StartError {
    let sentence = format!(
        "Cannot listen on {address} ({error}): give the listener {name:?} a free port of this \
         host, in `listeners` or `kafka.listeners`."
    );
    StartError::Host { reason: FatalReason::Listen, sentence }
}
