//! The operations of the command line, the console and the HTTP API. Each operation is declared here once, so all three
//! front ends accept the same input, ask for the same confirmation before they destroy data, and return the same JSON.
//!
//! An [`Operation`] is a struct. Its fields are the arguments of a command and the fields of an HTTP request, and its
//! comments are the help texts of both. A [`Change`] also has a [`Preview`]. The front ends only parse and render.
//!
//! Read `operation.rs` and `destruction.rs` first, and then [`transaction`] as an example.

#![forbid(unsafe_code)]

pub mod access;
pub mod bucket;
pub mod causes;
pub mod clients;
pub mod cluster;
mod destruction;
pub mod figures;
pub mod group;
pub mod http;
mod operation;
pub mod place;
pub mod produce;
pub mod queue;
pub mod quota;
mod session;
pub mod topic;
pub mod transaction;
pub mod units;

pub use destruction::{Consent, DryRun, Loss, Preview, ask_at_terminal};
use http::Route;
use operation::input;
pub use operation::{Change, Deleted, Error, ErrorKind, Operation, Result};
pub use session::{Answers, Session};

/// All operations, each listed under its command name. The HTTP routes and the OpenAPI file are derived from this list.
pub const OPERATIONS: &[Route] = &[
    Route::report::<topic::ListTopics>("topic/list"),
    Route::report::<topic::DescribeTopic>("topic/describe"),
    Route::change::<topic::CreateTopic>("topic/create"),
    Route::change::<topic::AlterTopic>("topic/alter"),
    Route::change::<topic::TrimTopic>("topic/trim"),
    Route::change::<topic::ProtectTopic>("topic/protect"),
    Route::change::<topic::UnprotectTopic>("topic/unprotect"),
    Route::change::<topic::DeleteTopic>("topic/delete"),
    Route::change::<topic::UndeleteTopic>("topic/undelete"),
    Route::change::<produce::Produce>("produce"),
    Route::report::<group::ListGroups>("group/list"),
    Route::report::<group::DescribeGroup>("group/describe"),
    Route::report::<group::ShowLag>("group/lag"),
    Route::change::<group::ResetGroup>("group/reset"),
    Route::change::<group::RemoveMember>("group/remove-member"),
    Route::change::<group::DeleteGroup>("group/delete"),
    Route::change::<group::PruneGroups>("group/prune"),
    Route::report::<queue::ListQueues>("queue/list"),
    Route::report::<queue::DescribeQueue>("queue/describe"),
    Route::change::<queue::AlterQueue>("queue/alter"),
    Route::change::<queue::ReleaseJobs>("queue/release"),
    Route::change::<queue::CancelJobs>("queue/cancel"),
    Route::change::<queue::PurgeQueue>("queue/purge"),
    Route::change::<queue::RedriveJobs>("queue/redrive"),
    Route::change::<queue::DeleteQueue>("queue/delete"),
    Route::report::<transaction::ListTransactions>("transaction/list"),
    Route::report::<transaction::DescribeTransaction>("transaction/describe"),
    Route::report::<transaction::ListProducers>("transaction/producers"),
    Route::change::<transaction::AbortTransaction>("transaction/abort"),
    Route::report::<clients::ListClients>("clients/list"),
    Route::report::<clients::ListAccounts>("clients/accounts"),
    Route::report::<cluster::ShowStatus>("cluster/status"),
    Route::report::<cluster::ListPools>("cluster/pools"),
    Route::report::<cluster::ShowHealing>("cluster/healing/status"),
    Route::change::<cluster::PauseHealing>("cluster/healing/pause"),
    Route::change::<cluster::ResumeHealing>("cluster/healing/resume"),
    Route::report::<bucket::ShowBucket>("bucket/status"),
    Route::report::<bucket::ListBucketTopics>("bucket/topics"),
    Route::change::<bucket::AttachBucket>("bucket/attach"),
    Route::change::<bucket::DetachBucket>("bucket/detach"),
    Route::change::<bucket::TakePoint>("bucket/checkpoint"),
    Route::change::<bucket::HoldBucket>("bucket/hold"),
    Route::change::<bucket::VerifyBucket>("bucket/verify"),
    Route::report::<access::ListUsers>("user/list"),
    Route::report::<access::ListRules>("acl/list"),
    Route::report::<quota::ListQuotas>("quota/list"),
    Route::change::<quota::SetQuotas>("quota/set"),
    Route::change::<quota::RemoveQuotas>("quota/remove"),
];
