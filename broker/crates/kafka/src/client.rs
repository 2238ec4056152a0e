//! [`ClientFamily`]: the library that a connection's client is built on.
//!
//! The protocol often allows several true answers, and the libraries survive different ones. Each translation that asks
//! for the family says which reaction it avoids.

use corelog_controller::nodes::NO_LEADER_EPOCH;
use corelog_controller::view::View;
use corelog_protocol::ids::LaneId;

/// The first release of librdkafka that accepts the leader epoch -1 after a real one.
const NO_EPOCH_FROM: (u32, u32) = (2, 8);

/// Taken from the name and version of the software in the connection's ApiVersions request (KIP-511).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ClientFamily {
    /// The client has sent no name: kafka-go, kafkajs, and all clients from before Kafka 2.4.
    #[default]
    Unnamed,
    Java,
    /// librdkafka from release 2.8 on, or one of its wrappers.
    Librdkafka,
    /// An earlier release, or a wrapper that does not tell its release.
    OldLibrdkafka,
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
            _ if !is_librdkafka => Self::Other,
            _ if librdkafka_release(software_name, software_version) >= Some(NO_EPOCH_FROM) => {
                Self::Librdkafka
            }
            _ => Self::OldLibrdkafka,
        }
    }

    pub(crate) fn is_librdkafka(self) -> bool {
        matches!(self, Self::Librdkafka | Self::OldLibrdkafka)
    }

    /// The leader epoch that Metadata tells this client for the partitions of a lane.
    ///
    /// No client needs epochs: a quorum confirms each response, and no record that a consumer has seen is truncated.
    /// They harm Java and librdkafka. Both ignore leaders whose epoch has fallen, as it may for a topic that is created again.
    /// If it has risen instead, they move a consumer to the new topic's end.
    pub(crate) fn leader_epoch(self, view: &View, lane: LaneId) -> i32 {
        match self {
            Self::Unnamed | Self::Java | Self::Librdkafka => NO_LEADER_EPOCH,
            // franz-go and older librdkafka never accept -1 after an epoch, and librdkafka 2.6 follows only an epoch that rises.
            Self::OldLibrdkafka | Self::Other => view.kafka_leader_epoch(lane),
        }
    }
}

/// Major and minor number. Confluent's wrappers have those of their librdkafka, or lower ones.
fn librdkafka_release(software_name: &str, software_version: &str) -> Option<(u32, u32)> {
    let release = match software_version.rsplit_once("rdkafka-") {
        Some((_, release)) => release,
        None if software_name == "librdkafka" || software_name.starts_with("confluent-kafka") => {
            software_version
        }
        None => return None,
    };
    let mut numbers = release.trim_start_matches('v').split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrappers_of_librdkafka_are_recognized_by_name_or_version() {
        for (name, version, family) in [
            ("librdkafka", "2.8.0", ClientFamily::Librdkafka),
            ("librdkafka", "2.6.1", ClientFamily::OldLibrdkafka),
            ("confluent-kafka-python", "2.16.2-rdkafka-2.16.2", ClientFamily::Librdkafka),
            ("confluent-kafka-dotnet", "2.6.0", ClientFamily::OldLibrdkafka),
            ("node-rdkafka", "3.0.1", ClientFamily::OldLibrdkafka),
            ("karafka", "v2.9.0-librdkafka-v2.5.0", ClientFamily::OldLibrdkafka),
            ("apache-kafka-java", "4.4.0", ClientFamily::Java),
            ("kgo", "1.22.3", ClientFamily::Other),
            ("", "", ClientFamily::Unnamed),
        ] {
            assert_eq!(ClientFamily::of(name, version), family, "{name}");
        }
    }
}
