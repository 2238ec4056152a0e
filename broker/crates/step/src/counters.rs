//! A shard's counters. Their names are part of the public interface, because they appear on the wire in the status
//! reply.

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counts since shard startup. Values never decrease, except the last three.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct ShardCounters {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl ShardCounters {
            /// Visits all counters with their names, in a fixed order.
            pub fn each(&self, mut visit: impl FnMut(&'static str, u64)) {
                $(visit(stringify!($name), self.$name);)*
            }
        }
    };
}

counters! {
    /// Calls of `Shard::step`.
    steps,
    connections_opened,
    connections_closed,
    /// Connections closed immediately because of a connection limit.
    connections_refused,
    /// Connections closed because a hello or the rest of a frame was late.
    connections_timed_out,
    /// Connections closed because the client did not read its replies.
    connections_stalled,
    /// Idle connections closed because their account had used up its share of the connections.
    connections_idle_closed,
    /// Connections closed because their user's password was changed or deleted.
    connections_revoked,
    /// Connections closed because their token, certificate or previous password has expired.
    connections_expired,
    /// Successful logins, including reauthentications on an open connection.
    logins,
    /// Logins with wrong credentials, or without any.
    logins_failed,
    /// Logins that were asked to retry because the broker was recovering or busy, or because too many logins from the
    /// same address had failed.
    logins_postponed,
    /// Logins that had to wait because many logins from the same address had failed.
    logins_delayed,
    /// Connections closed because the bytes received were not a valid frame.
    frames_garbled,
    frames_too_large,
    frames_unsupported,
    frames_malformed,
    /// Requests from Kafka clients.
    kafka_requests,
    /// Kafka client connections that the broker closed instead of sending a response. The reasons are in the log.
    kafka_disconnects,
    /// Slices that were encoded for lists of all topics, and responses that used such a list.
    kafka_topic_list_slices,
    kafka_topic_lists_sent,
    frames_in,
    frames_out,
    bytes_in,
    bytes_out,
    sends,
    /// Batches appended to a log.
    batches_in,
    records_in,
    batch_bytes_in,
    /// Write groups that became durable while producers' batches were waiting. Excludes padding and a follower's
    /// replicated writes.
    commits_led,
    /// Redo journals that were found at startup, because the broker had not stopped cleanly.
    journals_replayed,
    /// Write groups that the replay has copied from those journals into their segments.
    write_groups_restored,
    /// Times that small writes were held back, because the disk's IOPS budget was used up.
    writes_paced,
    batches_invalid,
    batches_duplicate,
    /// Batches with an unknown outcome that were resolved as never stored.
    batches_fenced,
    /// Bytes of batches appended for partitions that are moving to a lane on this shard.
    move_bytes_in,
    /// Seals of moves that this controller has ended after their timeout.
    move_seals_timed_out,
    /// Conditional batches that did not get their expected offset.
    batches_offset_mismatch,
    batches_out_of_sequence,
    /// Batches from Kafka clients that were appended although the lane may have forgotten their producer. Each may be a
    /// duplicate.
    batches_unknown_producer,
    /// Batches that were checked against the rules of their topic or of the Kafka protocol just before the append.
    batches_inspected,
    /// Batches that were too costly for a step, and went to the helper thread.
    batches_offloaded,
    /// Times that a bulk producer's batch was held back until an fsync, in order to protect a quiet producer.
    bulk_waits,
    acks_out,
    errors_out,
    /// Requests for which a quorum failed to confirm this broker's leadership or metadata.
    requests_unconfirmed,
    /// Requests that the ACL rules denied in whole or in part.
    requests_denied,
    /// Connections closed because an ACL change revoked a permission while requests were waiting.
    connections_rights_lost,
    /// Times that a connection was paused because its principal exceeded a quota.
    quota_pauses,
    /// Requests that got `QuotaExceeded`.
    quota_refusals,
    /// Batches that were refused because a disk space quota was full.
    quota_disk_refusals,
    /// Connections refused or closed because their principal had too many connections.
    quota_connections_refused,
    group_heartbeats,
    group_commits,
    /// Topic names that were matched against the pattern of a subscription.
    group_pattern_matches,
    /// Times that the target assignment of a group's members was computed.
    group_assignments,
    /// Turns in which groups continued work that did not fit into one step.
    group_slices,
    /// Snapshots of transactional ids that were committed.
    transaction_snapshots,
    /// Transactions within one lane that were committed without a coordinator.
    atomic_writes,
    /// Group coordinator partitions that were replayed after a startup or an election.
    group_loads,
    /// Times that a group coordinator partition's replay skipped records because no replica could read them.
    group_losses,
    group_snapshots,
    /// Records that queues sent to workers, and how many of those were redeliveries.
    queue_deliveries,
    queue_redeliveries,
    /// Acknowledgments from workers whose lease had ended.
    queue_acks_refused,
    queue_dead_letters,
    /// Partitions whose queues were replayed.
    queue_loads,
    /// Times that a queue skipped unreadable records or state.
    queue_losses,
    queue_snapshots,
    fetches,
    fetch_waits,
    /// Requests that watch partitions. Each fetch that continues a Kafka fetch session issues one such request.
    watches,
    /// Partitions that watch requests have reported as changed.
    watch_changes,
    /// Times that all watches of a connection were canceled, for lack of memory or because the ACL rules had changed.
    watch_resets,
    /// Reads of a partition that this broker served as a follower.
    follower_reads,
    fetch_bytes_out,
    requests_forwarded,
    /// Requests that other shards forwarded to this one.
    requests_adopted,
    /// Produce requests that other shards forwarded to this one.
    produces_adopted,
    requests_overloaded,
    /// Times that reading from a connection was paused until there was memory for its next request.
    memory_waits,
    /// Times that a connection had to give up its long polls, watches and fetch session.
    memory_recalls,
    requests_expired,
    /// Times that a connection waited for space in a lane's log.
    lane_busy,
    turns,
    /// Dial attempts to other brokers, links established, and established links lost.
    peer_dials,
    peer_links_made,
    peer_links_lost,
    /// Handshakes that this shard rejected, regardless of which broker dialed.
    peer_hellos_refused,
    peer_frames_in,
    peer_frames_out,
    /// Frames to other brokers that were not sent: there was no link, or its send queue was full.
    peer_frames_lost,
    /// Frames from other brokers that were ignored as outdated or invalid.
    peer_frames_dropped,
    /// Error replies from other brokers.
    peer_errors,
    /// Times that a replica here became leader, and times that one stepped down.
    lanes_begun,
    lanes_yielded,
    /// Lane replicas added to this broker while it ran, and replicas removed.
    lanes_adopted,
    lanes_parted,
    /// Replicas whose files were deleted because they moved to another broker or disk.
    replicas_freed,
    /// Replica logs that resumed after startup, and logs that truncated uncommitted entries.
    lane_resumes,
    lane_truncations,
    /// Replica logs rebuilt from a snapshot, because the leader had already deleted the entries that the replica
    /// needed.
    lane_rebuilds,
    /// Times that a running replica started to repair a damaged log.
    repairs,
    /// Bytes of entries sent to followers, and received from leaders.
    copy_bytes_out,
    copy_bytes_in,
    /// Entries from a leader that failed validation.
    copies_refused,
    /// Replicas that are excluded from replication because their vote file cannot be read.
    votes_lost,
    metadata_commands,
    /// Leadership transfers started to balance the load.
    leaders_balanced,
    /// Lane copies, transfers and additions started by self-healing.
    healing_steps,
    /// Deleted topics that were purged before their grace period ended, for lack of disk space or room in the metadata.
    topics_purged_early,
    /// Restore point attempts that the controller started, and restore points that resulted from them.
    restore_point_attempts,
    restore_points,
    views_applied,
    /// 1 on shard 0 while this broker has never had metadata, and while all other brokers agree that none of them has.
    is_empty,
    are_all_empty,
    /// The age of the data directories, as recorded in the metadata. Set only on shard 0 in a cluster.
    age_registered,
}
