//! The translations: one `async fn` for each API except Produce. [`TRANSLATIONS`] lists everything that the broker
//! advertises.
//!
//! A translation makes no decisions about the broker's state. It resolves names to ids, makes its calls, and converts
//! their results into the Kafka response. See `exchange.rs` for how a translation runs.

mod acls;
mod alter_configs;
mod api_versions;
mod assignments;
mod changes;
mod classic_groups;
mod commit_check;
mod consumer_groups;
mod coordinator;
mod delete_records;
mod describe_configs;
mod elections;
mod fetch;
mod fetch_answer;
mod group_lists;
mod group_offsets;
mod incremental_fetch;
mod leader_epochs;
mod leaders;
mod list_offsets;
mod log_dirs;
mod metadata;
mod partitions;
mod placement;
mod producer_id;
mod quorum;
mod quotas;
mod reassignments;
mod repeats;
mod share;
mod start_offsets;
mod sub_fetches;
mod topic_list;
mod topics;
mod transaction_tools;
mod transactions;
mod users;

use std::ops::RangeInclusive;

use corelog_api::Cost;
pub(crate) use topic_list::EncodedTopics;
pub use topic_list::TopicList;

use crate::Broker;
use crate::codec::{DecodeError, Field, Reader};
use crate::exchange::Translating;
use crate::message::{self, Api, encode_answer};

/// An API that the broker implements.
pub struct Translation {
    pub key: i16,
    /// The name of the request's type.
    pub name: &'static str,
    pub versions: RangeInclusive<i16>,
    /// The request's cost, which is charged once, before the request is decoded. The translation's calls are not
    /// charged again.
    pub cost: Cost,
    start: fn(&Broker, &mut Reader<'_>) -> Result<Translating, DecodeError>,
}

macro_rules! translations {
    ($($request:ident => $answer:path, $cost:expr;)*) => {
        &[$(Translation {
            key: message::$request::KEY,
            name: message::$request::NAME,
            versions: message::$request::VERSIONS,
            cost: $cost,
            start: |broker, reader| start_with::<message::$request, _>(broker, reader, $answer),
        },)*]
    };
}

const TRANSLATIONS: &[Translation] = translations! {
    // Records.
    FetchRequest => fetch::fetch, Cost::Read;
    InitProducerIdRequest => producer_id::init_producer_id, Cost::Request;

    // Partition offsets and files.
    ListOffsetsRequest => list_offsets::list_offsets, Cost::Request;
    OffsetForLeaderEpochRequest => leader_epochs::offset_for_leader_epoch, Cost::Request;
    DeleteRecordsRequest => delete_records::delete_records, Cost::Request;
    DescribeLogDirsRequest => log_dirs::describe_log_dirs, Cost::Request;

    // The cluster.
    ApiVersionsRequest => api_versions::api_versions, Cost::Request;
    MetadataRequest => metadata::metadata, Cost::Request;
    DescribeClusterRequest => metadata::describe_cluster, Cost::Request;
    DescribeTopicPartitionsRequest => metadata::describe_topic_partitions, Cost::Request;

    // Leaders and replicas.
    ElectLeadersRequest => elections::elect_leaders, Cost::Request;
    AlterPartitionReassignmentsRequest => reassignments::alter_reassignments, Cost::Request;
    ListPartitionReassignmentsRequest => reassignments::list_reassignments, Cost::Request;
    DescribeQuorumRequest => quorum::describe_quorum, Cost::Request;

    // Topics and configs.
    CreateTopicsRequest => topics::create_topics, Cost::Request;
    DeleteTopicsRequest => topics::delete_topics, Cost::Request;
    CreatePartitionsRequest => topics::create_partitions, Cost::Request;
    DescribeConfigsRequest => describe_configs::describe_configs, Cost::Request;
    ListConfigResourcesRequest => describe_configs::list_config_resources, Cost::Request;
    AlterConfigsRequest => alter_configs::alter_configs, Cost::Request;
    IncrementalAlterConfigsRequest => alter_configs::incremental_alter_configs, Cost::Request;

    // Users, ACLs and quotas.
    DescribeAclsRequest => acls::describe_acls, Cost::Request;
    CreateAclsRequest => acls::create_acls, Cost::Request;
    DeleteAclsRequest => acls::delete_acls, Cost::Request;
    DescribeUserScramCredentialsRequest => users::describe_user_scram_credentials, Cost::Request;
    AlterUserScramCredentialsRequest => users::alter_user_scram_credentials, Cost::Request;
    DescribeClientQuotasRequest => quotas::describe_client_quotas, Cost::Request;
    AlterClientQuotasRequest => quotas::alter_client_quotas, Cost::Request;

    // Classic groups.
    JoinGroupRequest => classic_groups::join_group, Cost::Free;
    SyncGroupRequest => classic_groups::sync_group, Cost::Free;
    HeartbeatRequest => classic_groups::heartbeat, Cost::Free;
    LeaveGroupRequest => classic_groups::leave_group, Cost::Free;
    DescribeGroupsRequest => group_lists::describe_groups, Cost::Request;
    ListGroupsRequest => group_lists::list_groups, Cost::Request;

    // Group offsets, and KIP-848 groups.
    FindCoordinatorRequest => coordinator::find_coordinator, Cost::Request;
    DeleteGroupsRequest => coordinator::delete_groups, Cost::Request;
    OffsetCommitRequest => group_offsets::offset_commit, Cost::Free;
    OffsetFetchRequest => group_offsets::offset_fetch, Cost::Request;
    OffsetDeleteRequest => group_offsets::offset_delete, Cost::Request;
    ConsumerGroupHeartbeatRequest => consumer_groups::consumer_group_heartbeat, Cost::Free;
    ConsumerGroupDescribeRequest => consumer_groups::consumer_group_describe, Cost::Request;

    // Transactions.
    AddPartitionsToTxnRequest => transactions::add_partitions, Cost::Request;
    AddOffsetsToTxnRequest => transactions::add_offsets, Cost::Request;
    TxnOffsetCommitRequest => transactions::commit_offsets, Cost::Request;
    EndTxnRequest => transactions::end, Cost::Request;
    ListTransactionsRequest => transaction_tools::list_transactions, Cost::Request;
    DescribeTransactionsRequest => transaction_tools::describe_transactions, Cost::Request;
    DescribeProducersRequest => transaction_tools::describe_producers, Cost::Request;
    WriteTxnMarkersRequest => transaction_tools::write_markers, Cost::Request;
    // Share groups.
    ShareGroupHeartbeatRequest => share::share_group_heartbeat, Cost::Free;
    ShareGroupDescribeRequest => share::share_group_describe, Cost::Request;
    ShareFetchRequest => share::share_fetch, Cost::Read;
    ShareAcknowledgeRequest => share::share_acknowledge, Cost::Free;
    DescribeShareGroupOffsetsRequest => share::describe_share_group_offsets, Cost::Request;
    AlterShareGroupOffsetsRequest => share::alter_share_group_offsets, Cost::Request;
    DeleteShareGroupOffsetsRequest => share::delete_share_group_offsets, Cost::Request;
};

/// All APIs that the broker advertises, except Produce.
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

fn start_with<R: Api, A: Field + From<R::Response>>(
    broker: &Broker,
    reader: &mut Reader<'_>,
    answer: impl AsyncFnOnce(&Broker, R) -> A + 'static,
) -> Result<Translating, DecodeError> {
    broker.header().begin_body::<R>(reader)?;
    let request = reader.read::<R>()?;
    let broker = broker.clone();
    Ok(Box::pin(async move {
        let response = answer(&broker, request).await;
        encode_answer::<R>(broker.version(), broker.header().correlation, |writer| {
            writer.write(&response)
        })
    }))
}

/// Truncates a string to at most `bytes_max` bytes, at a character boundary.
fn shortened(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}
