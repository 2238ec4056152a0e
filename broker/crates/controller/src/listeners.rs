//! Additional broker listeners, for clients in other networks.
//!
//! A listener changes only the addresses that are advertised to its clients. Node ids, leaders and replicas are the
//! same on all listeners, so every broker must be listed. If a broker lacks the client's listener, it is listed with
//! its main address, and a health check reports the missing listener.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_base::io::connection::ListenerName;
use corelog_protocol::ids::BrokerId;

use crate::nodes::{KafkaEndpoint, Node};
use crate::view::View;

/// Maximum number of additional listeners per broker and protocol.
pub const LISTENERS_MAX: usize = 8;

/// The addresses that a broker advertises for its additional listeners.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listeners {
    pub native: BTreeMap<ListenerName, SocketAddr>,
    /// The additional Kafka endpoints. Each has the same node layout as the broker's main endpoint.
    pub kafka: BTreeMap<ListenerName, KafkaEndpoint>,
}

impl View {
    /// Returns the node, with its address set to the one that this listener's clients use.
    pub fn node_through<'a>(&'a self, node: Node<'a>, listener: ListenerName) -> Node<'a> {
        let readdressed = self.broker_or_single(node.broker).and_then(|broker| {
            let endpoint = broker.options.listeners.kafka.get(&listener)?;
            let ports_above_first = node.port.checked_sub(broker.kafka.as_ref()?.port)?;
            let port = endpoint.port.checked_add(ports_above_first)?;
            Some(Node { host: &endpoint.host, port, ..node })
        });
        readdressed.unwrap_or(node)
    }

    /// Whether this broker still has to register one of its additional Kafka listeners. In a new cluster, registration
    /// takes a moment.
    pub fn awaits_own_listener(&self, listener: ListenerName) -> bool {
        let is_registered = self
            .broker_or_single(self.me())
            .is_some_and(|own| own.options.listeners.kafka.contains_key(&listener));
        listener != ListenerName::MAIN && !is_registered
    }

    /// The address at which this listener's native clients reach a broker. Returns `None` if they use the broker's main
    /// address.
    pub fn address_through(&self, broker: BrokerId, listener: ListenerName) -> Option<SocketAddr> {
        self.broker_or_single(broker)?.options.listeners.native.get(&listener).copied()
    }
}

impl Field for Listeners {
    fn write(&self, writer: &mut Writer) {
        writer.u32(self.native.len() as u32);
        for (name, address) in &self.native {
            writer.text(name.as_str());
            writer.address(*address);
        }

        writer.u32(self.kafka.len() as u32);
        for (name, endpoint) in &self.kafka {
            writer.text(name.as_str());
            KafkaEndpoint::write(Some(endpoint), writer);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            native: read_named(reader, |reader| reader.address())?,
            kafka: read_named(reader, |reader| KafkaEndpoint::read(reader)?.ok_or(DecodeError))?,
        })
    }
}

fn read_named<T>(
    reader: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<BTreeMap<ListenerName, T>, DecodeError> {
    let list = reader.list(|reader| {
        let name = ListenerName::parse(reader.text()?).ok_or(DecodeError)?;
        Ok((name, read(reader)?))
    })?;
    let is_sorted = list.is_sorted_by(|(one, _), (next, _)| one < next);
    if is_sorted && list.len() <= LISTENERS_MAX {
        Ok(list.into_iter().collect())
    } else {
        Err(DecodeError)
    }
}
