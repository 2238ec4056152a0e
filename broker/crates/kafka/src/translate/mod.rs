//! The translations: one `async fn` for each API but Produce. [`TRANSLATIONS`] is all that the broker announces.
//!
//! A translation decides nothing about the broker's state. It turns names into ids, makes its calls, and turns their
//! results into Kafka's response. `exchange.rs` says how it runs.

mod acls;
mod alter_configs;
mod api_versions;
mod changes;
mod classic_groups;
mod consumer_groups;
mod coordinator;
mod delete_records;
mod describe_configs;
mod fetch;
mod group_lists;
mod group_offsets;
mod leader_epochs;
mod list_offsets;
mod log_dirs;
mod metadata;
mod partitions;
mod placement;
mod producer_id;
mod quotas;
mod repeats;
mod share;
mod topics;
mod transaction_tools;
mod transactions;
mod users;

use std::ops::RangeInclusive;

use crate::Broker;
use crate::codec::{DecodeError, Reader};
use crate::exchange::Translating;
use crate::message::{self, Api, encode_response};

/// An API that the broker answers.
pub struct Translation {
    pub key: i16,
    /// The name of the request's type.
    pub name: &'static str,
    pub versions: RangeInclusive<i16>,
    start: fn(&Broker, &mut Reader<'_>) -> Result<Translating, DecodeError>,
}

macro_rules! translations {
    ($($request:ident => $answer:path,)*) => {
        &[$(Translation {
            key: message::$request::KEY,
            name: message::$request::NAME,
            versions: message::$request::VERSIONS,
            start: |broker, reader| start_with::<message::$request>(broker, reader, $answer),
        },)*]
    };
}

const TRANSLATIONS: &[Translation] = translations! {
    // Records.
    FetchRequest => fetch::fetch,
    InitProducerIdRequest => producer_id::init_producer_id,

    // Offsets of partitions, and their files.
    ListOffsetsRequest => list_offsets::list_offsets,
    OffsetForLeaderEpochRequest => leader_epochs::offset_for_leader_epoch,
    DeleteRecordsRequest => delete_records::delete_records,
    DescribeLogDirsRequest => log_dirs::describe_log_dirs,

    // The cluster.
    ApiVersionsRequest => api_versions::api_versions,
    MetadataRequest => metadata::metadata,
    DescribeClusterRequest => metadata::describe_cluster,
    DescribeTopicPartitionsRequest => metadata::describe_topic_partitions,

    // Topics and configs.
    CreateTopicsRequest => topics::create_topics,
    DeleteTopicsRequest => topics::delete_topics,
    CreatePartitionsRequest => topics::create_partitions,
    DescribeConfigsRequest => describe_configs::describe_configs,
    ListConfigResourcesRequest => describe_configs::list_config_resources,
    AlterConfigsRequest => alter_configs::alter_configs,
    IncrementalAlterConfigsRequest => alter_configs::incremental_alter_configs,

    // Users, rules and quotas.
    DescribeAclsRequest => acls::describe_acls,
    CreateAclsRequest => acls::create_acls,
    DeleteAclsRequest => acls::delete_acls,
    DescribeUserScramCredentialsRequest => users::describe_user_scram_credentials,
    AlterUserScramCredentialsRequest => users::alter_user_scram_credentials,
    DescribeClientQuotasRequest => quotas::describe_client_quotas,
    AlterClientQuotasRequest => quotas::alter_client_quotas,

    // Classic groups.
    JoinGroupRequest => classic_groups::join_group,
    SyncGroupRequest => classic_groups::sync_group,
    HeartbeatRequest => classic_groups::heartbeat,
    LeaveGroupRequest => classic_groups::leave_group,
    DescribeGroupsRequest => group_lists::describe_groups,
    ListGroupsRequest => group_lists::list_groups,

    // Offsets of groups, and groups of KIP-848.
    FindCoordinatorRequest => coordinator::find_coordinator,
    DeleteGroupsRequest => coordinator::delete_groups,
    OffsetCommitRequest => group_offsets::offset_commit,
    OffsetFetchRequest => group_offsets::offset_fetch,
    OffsetDeleteRequest => group_offsets::offset_delete,
    ConsumerGroupHeartbeatRequest => consumer_groups::consumer_group_heartbeat,
    ConsumerGroupDescribeRequest => consumer_groups::consumer_group_describe,

    // Transactions.
    AddPartitionsToTxnRequest => transactions::add_partitions,
    AddOffsetsToTxnRequest => transactions::add_offsets,
    TxnOffsetCommitRequest => transactions::commit_offsets,
    EndTxnRequest => transactions::end,
    ListTransactionsRequest => transaction_tools::list_transactions,
    DescribeTransactionsRequest => transaction_tools::describe_transactions,
    DescribeProducersRequest => transaction_tools::describe_producers,
    WriteTxnMarkersRequest => transaction_tools::write_markers,
    // Share groups.
    ShareGroupHeartbeatRequest => share::share_group_heartbeat,
    ShareGroupDescribeRequest => share::share_group_describe,
    ShareFetchRequest => share::share_fetch,
    ShareAcknowledgeRequest => share::share_acknowledge,
    DescribeShareGroupOffsetsRequest => share::describe_share_group_offsets,
    AlterShareGroupOffsetsRequest => share::alter_share_group_offsets,
    DeleteShareGroupOffsetsRequest => share::delete_share_group_offsets,
};

/// All APIs that the broker announces, but for Produce.
pub fn translations() -> &'static [Translation] {
    TRANSLATIONS
}

/// Decodes the body of the broker's current request, and returns its translation.
pub(crate) fn start(broker: &Broker, reader: &mut Reader<'_>) -> Result<Translating, DecodeError> {
    let (key, version) = (broker.header().key, broker.version());
    match TRANSLATIONS.iter().find(|translation| translation.key == key) {
        Some(translation) if translation.versions.contains(&version) => {
            (translation.start)(broker, reader)
        }
        _ if key == message::ApiVersionsRequest::KEY => {
            let response = api_versions::unsupported_version(broker.header().correlation);
            Ok(Box::pin(std::future::ready(response)))
        }
        _ => Err(DecodeError::Unsupported { key, version }),
    }
}

fn start_with<R: Api>(
    broker: &Broker,
    reader: &mut Reader<'_>,
    answer: impl AsyncFnOnce(&Broker, R) -> R::Response + 'static,
) -> Result<Translating, DecodeError> {
    broker.header().begin_body::<R>(reader)?;
    let request = reader.read::<R>()?;
    let broker = broker.clone();
    Ok(Box::pin(async move {
        let response = answer(&broker, request).await;
        encode_response::<R>(&response, broker.version(), broker.header().correlation)
    }))
}

/// Cuts a text to at most `bytes_max`, between two characters.
fn shortened(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}
