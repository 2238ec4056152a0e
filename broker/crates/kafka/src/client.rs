//! [`ClientFamily`]: the library that a connection's client is built on.
//!
//! The protocol often allows several correct responses, and libraries differ in which ones they handle. Wherever a
//! translation checks the family, a comment describes the client behavior that it works around.

use corelog_controller::LaneAssignment;
use corelog_controller::nodes::NO_LEADER_EPOCH;
use corelog_controller::view::View;

/// The first release of librdkafka that accepts the leader epoch -1 after a real epoch.
const NO_EPOCH_FROM: (u32, u32) = (2, 8);

/// The client's library, derived from the software name and version in the connection's ApiVersions request (KIP-511).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ClientFamily {
    /// The client sent no name. This covers kafka-go, kafkajs, and all clients older than Kafka 2.4.
    #[default]
    Unnamed,
    Java,
    /// librdkafka 2.8 or later, or one of its wrappers.
    Librdkafka,
    /// A release of librdkafka before 2.8, or a wrapper that does not report the release.
    OldLibrdkafka,
    /// Any other library, such as franz-go or Sarama. Applications often replace these libraries' names with their own.
    Other,
}

impl ClientFamily {
    pub(crate) fn of(software_name: &str, software_version: &str) -> Self {
        // A wrapper sends its own name, and mentions librdkafka in either the name or the version.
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

    /// The leader epoch that Metadata reports to this client for a partition.
    ///
    /// No client needs epochs, because a quorum confirms each response and a record that a consumer has seen is never
    /// truncated. Epochs even harm Java and librdkafka. Both clients ignore a leader whose epoch has decreased, which
    /// can happen when a topic is recreated. If the recreated topic has a higher epoch instead, they move the consumer
    /// to the end of the new topic.
    pub(crate) fn leader_epoch(self, view: &View, assignment: LaneAssignment) -> i32 {
        match self {
            Self::Unnamed | Self::Java | Self::Librdkafka => NO_LEADER_EPOCH,
            // franz-go and older librdkafka never accept -1 after a real epoch, and librdkafka 2.6 follows a change
            // only if the epoch increases.
            Self::OldLibrdkafka | Self::Other => view.kafka_leader_epoch(assignment),
        }
    }
}

/// Returns the major and minor version. Confluent's wrappers have the same version as their librdkafka, or a lower one.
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
