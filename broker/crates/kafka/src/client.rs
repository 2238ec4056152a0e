//! [`ClientFamily`]: the library that a connection's client is built on.
//!
//! The protocol often allows several true answers, and the libraries survive different ones. Each translation that asks
//! for the family says which reaction it avoids.

use corelog_base::planted::{Bug, is_planted};
use corelog_controller::nodes::NO_LEADER_EPOCH;
use corelog_controller::view::View;
use corelog_protocol::ids::LaneId;

/// A leader epoch above that of any lane. It neither falls nor rises.
const CONSTANT_EPOCH: i32 = 1_000_000_000;

/// Taken from the name and version of the software in the connection's ApiVersions request (KIP-511).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ClientFamily {
    /// The client has sent no name: kafka-go, kafkajs, and all clients from before Kafka 2.4.
    #[default]
    Unnamed,
    Java,
    /// librdkafka, or one of its wrappers.
    Librdkafka,
    /// franz-go and Sarama, for example. Applications often replace the names of these libraries by their own.
    Other,
}

impl ClientFamily {
    pub(crate) fn of(software_name: &str, software_version: &str) -> Self {
        // A wrapper has a name of its own, and mentions librdkafka there or in its version.
        let is_librdkafka = software_name.starts_with("confluent-kafka")
            || software_name.contains("rdkafka")
            || software_version.contains("rdkafka");

        match software_name {
            "" => Self::Unnamed,
            "apache-kafka-java" => Self::Java,
            _ if is_librdkafka => Self::Librdkafka,
            _ => Self::Other,
        }
    }

    /// The leader epoch that Metadata tells this client for the partitions of a lane.
    ///
    /// No client needs epochs: a quorum confirms each response, and no record that a consumer has seen is truncated.
    /// They harm Java and librdkafka. Both ignore leaders whose epoch has fallen, as it may for a topic that is created again.
    /// If it has risen instead, they move a consumer to the new topic's end.
    pub(crate) fn leader_epoch(self, view: &View, lane: LaneId) -> i32 {
        let epoch = view.kafka_leader_epoch(lane);
        match self {
            _ if epoch == NO_LEADER_EPOCH || is_planted(Bug::KafkaEpochOfLoneBroker) => epoch,
            Self::Unnamed | Self::Java => NO_LEADER_EPOCH,
            // Like franz-go, librdkafka before 2.8 never accepts -1 after an epoch, and it takes epochs from hints too.
            Self::Librdkafka if view.ignores_requested_epochs() => CONSTANT_EPOCH,
            Self::Librdkafka | Self::Other => epoch,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrappers_of_librdkafka_are_recognized_by_name_or_version() {
        for (name, version, family) in [
            ("librdkafka", "2.0.2", ClientFamily::Librdkafka),
            ("confluent-kafka-dotnet", "2.6.0", ClientFamily::Librdkafka),
            ("rust-rdkafka", "0.37.0", ClientFamily::Librdkafka),
            ("karafka", "v2.4.0-librdkafka-v2.5.0", ClientFamily::Librdkafka),
            ("apache-kafka-java", "4.4.0", ClientFamily::Java),
            ("kgo", "1.22.3", ClientFamily::Other),
            ("", "", ClientFamily::Unnamed),
        ] {
            assert_eq!(ClientFamily::of(name, version), family, "{name}");
        }
    }
}
