//! Exports the shards' status counters under Prometheus's conventions: base units, and `_total` for counters.

use super::exposition::{Exposition, Labels};
use super::families::{self, Family};

/// Status counter, metric name and help text. Counters in µs are converted to seconds.
#[rustfmt::skip]
pub const METRICS: &[(&str, &str, &str)] = &[
    ("busy_us", "shard_busy_seconds_total", "CPU time of the shard's thread."),
    ("stolen_us", "shard_stolen_seconds_total", "Time that the shard spent waiting for its core."),
    ("memory_used_bytes", "memory_used_bytes", "Memory that counts against the shard's budget."),
    ("memory_budget_bytes", "memory_budget_bytes", "Memory budget of the shard."),
    ("tail_cache_bytes", "tail_cache_bytes", "Part of the used memory that caches recent write groups."),
    ("tail_cache_spare_bytes", "tail_cache_spare_bytes", "Spare memory of the host that caches recent write groups, \
        in addition to the budget."),
    ("tail_cache_us", "tail_cache_seconds", "How far a consumer can be behind and still be served from memory."),
    ("connections", "connections", "Open connections of clients and brokers."),
    ("connections_opened", "connections_opened_total", "Accepted connections."),
    ("connections_refused", "connections_refused_total", "Connections closed because of a limit."),
    ("watches", "watches_total", "Requests that wait for watched partitions, also in Kafka's fetch sessions."),
    ("watch_changes", "watch_changes_total", "Watched partitions that were reported as changed."),
    ("watch_resets", "watch_resets_total", "Times that a connection lost its watches: for lack of memory, \
        or because the rules had changed."),
    ("kafka_requests", "kafka_requests_total", "Requests of Kafka clients."),
    ("kafka_topic_list_slices", "kafka_topic_list_slices_total", "Slices encoded for shared lists of all topics."),
    ("kafka_topic_lists_sent", "kafka_topic_lists_sent_total", "Metadata responses with a shared list of all topics."),
    ("kafka_disconnects", "kafka_disconnects_total", "Connections of Kafka clients that were \
        closed instead of sending a response."),
    ("group_pattern_matches", "group_pattern_matches_total", "Topic names matched against patterns of groups."),
    ("group_assignments", "group_assignments_total", "Times that the assignment of a group was computed."),
    ("group_slices", "group_slices_total", "Turns in which groups continued work that was too much for one step."),
    ("connections_stalled", "connections_stalled_total", "Connections closed because the client did not read."),
    ("connections_revoked", "connections_revoked_total", "Connections closed because their \
        password was changed or deleted."),
    ("connections_expired", "connections_expired_total", "Connections closed because their token, \
        certificate or previous password has expired."),
    ("logins", "logins_total", "Successful logins."),
    ("logins_failed", "logins_failed_total", "Logins with wrong credentials, or without any."),
    ("logins_postponed", "logins_postponed_total", "Logins that were told to try again later."),
    ("logins_delayed", "logins_delayed_total", "Logins that had to wait because their address had failed often."),
    ("quota_pauses", "quota_pauses_total", "Times that a connection was paused because its client exceeded a quota."),
    ("quota_refusals", "quota_refusals_total", "Requests that were told to try again later \
        because their client exceeded a quota."),
    ("quota_disk_refusals", "quota_disk_refusals_total", "Batches refused because a disk quota was full."),
    ("quota_connections_refused", "quota_connections_refused_total", "Connections refused because their user had too many."),
    ("bytes_in", "network_received_bytes_total", "Bytes received from clients and brokers."),
    ("bytes_out", "network_sent_bytes_total", "Bytes sent to clients and brokers."),
    ("batches_in", "produced_batches_total", "Batches appended as leader."),
    ("records_in", "produced_records_total", "Records appended as leader."),
    ("batch_bytes_in", "produced_bytes_total", "Bytes of batches appended as leader."),
    ("batches_duplicate", "duplicate_batches_total", "Retries that were recognized, and not stored again."),
    ("batches_fenced", "fenced_batches_total", "Batches with an unknown outcome that were resolved as never stored."),
    ("move_bytes_in", "moved_bytes_total", "Bytes of batches appended for partitions that are moving to another lane."),
    ("move_seals_timed_out", "move_seal_timeouts_total", "Times that a moving partition resumed its writes because it had \
        not switched lanes in time."),
    ("batches_offset_mismatch", "offset_mismatches_total", "Conditional appends that did not get their expected offset."),
    ("batches_unknown_producer", "unknown_producer_batches_total", "Batches of Kafka clients that \
        were stored although their producer was forgotten. Each may be a duplicate."),
    ("batches_invalid", "invalid_batches_total", "Batches that failed validation."),
    ("batches_pending", "pending_batches", "Batches that are appended and not committed."),
    ("batches_waiting", "waiting_batches", "Batches waiting for space in a log."),
    ("fetches", "fetches_total", "Fetch requests."),
    ("fetches_open", "open_fetches", "Fetch requests in progress, including long polls."),
    ("fetch_bytes_out", "fetched_bytes_total", "Bytes of batches served to consumers."),
    ("errors_out", "request_errors_total", "Error replies, including redirections to a leader."),
    ("requests_overloaded", "requests_overloaded_total", "Requests refused because of overload."),
    ("requests_expired", "requests_expired_total", "Requests whose deadline passed in the broker."),
    ("requests_forwarded", "requests_forwarded_total", "Requests forwarded to another shard."),
    ("lanes", "lane_replicas", "Lanes with a log on the shard."),
    ("lanes_led", "lanes_led", "Lanes that the shard leads."),
    ("lanes_begun", "leaderships_total", "Times that a replica became leader."),
    ("topics_purged_early", "topics_purged_early_total", "Deleted topics that were purged before their grace period \
        ended, because a disk was low on space or the cluster reached a limit."),
    ("healing_steps", "healing_steps_total", "Replica copies, leadership transfers and lane additions started \
        by self-healing."),
    ("partitions", "partition_replicas", "Partitions with a replica on the shard."),
    ("producers", "remembered_producers", "Producer-partition pairs that the shard's lanes remember."),
    ("producers_max", "remembered_producers_max", "Maximum number of producer-partition pairs that the shard's \
        lanes can remember."),
    ("producers_evicted", "evicted_producers_total", "Producer-partition pairs evicted early because a lane \
        was at its limit."),
    ("copy_bytes_in", "replication_received_bytes_total", "Bytes of entries received from leaders."),
    ("copy_bytes_out", "replication_sent_bytes_total", "Bytes of entries sent to followers."),
    ("peer_links_lost", "peer_links_lost_total", "Losses of established links to other brokers."),
    ("cpu_delay_us", "cpu_delay_seconds", "How late the timers of the broker's slowest shard fire, averaged over \
        10 s. Reported by shard 0 of a cluster."),
    ("disk_delay_us", "disk_delay_seconds", "Time that the broker's slowest disk takes per durable write, averaged \
        over 10 s. Reported by shard 0 of a cluster."),
    ("network_delay_us", "network_delay_seconds", "Jitter of the broker's best link to another broker, averaged \
        over 10 s. Reported by shard 0 of a cluster."),
    ("round_trip_us", "round_trip_seconds", "Round-trip time to the farthest other broker. Reported by shard 0 of \
        a cluster."),
    ("groups", "coordinated_groups", "Consumer groups that the shard coordinates."),
    ("group_commits", "group_commits_total", "Requests to commit offsets."),
    ("transactional_ids", "transactional_ids", "Transactional ids that the shard coordinates."),
    ("transactions_unfinished", "unfinished_transactions", "Transactional ids whose transaction is open or ending."),
    ("transactions_oldest_us", "oldest_transaction_age_seconds", "Age of the oldest unfinished transaction, \
        or 0. It holds back the consumers of its partitions."),
    ("transactions_committed", "committed_transactions_total", "Transactions that a coordinator has decided to commit."),
    ("transactions_aborted", "aborted_transactions_total", "Transactions that a coordinator has \
        decided to abort, for any reason."),
    ("transactions_timed_out", "timed_out_transactions_total", "Transactions that were aborted after their timeout."),
    ("atomic_writes", "atomic_writes_total", "Transactions within one lane that were committed without a coordinator."),
    ("aborted_ranges", "aborted_ranges", "Aborted transactions that the shard's lanes remember, \
        counted once per partition."),
    ("queue_deliveries", "queue_deliveries_total", "Records sent to workers."),
    ("queue_redeliveries", "queue_redeliveries_total", "Records redelivered to workers."),
    ("queue_dead_letters", "queue_dead_letters_total", "Records copied to dead-letter topics."),
    ("queues_stalled", "stalled_queues", "Queues whose dead-letter topic accepts no records, \
        counted once per partition."),
    ("queue_records_held_back", "queue_held_back_records", "Newest records that their queues \
        have not read, because delays, retries and keys fill their memory."),
    ("log_commits", "log_commits_total", "Write groups written to disk."),
    ("log_flushes", "log_flushes_total", "Number of fsyncs of segments."),
    ("log_fragments", "journal_fragments_total", "Times that a lane has added entries to a \
        write of the redo journal."),
    ("journal_writes", "journal_writes_total", "Durable writes to the redo journals. Each is \
        shared by all lanes of the shard."),
    ("journal_bytes", "journal_written_bytes_total", "Bytes written to the redo journals, \
        including padding."),
    ("journals_ready", "journals_ready", "Redo journals in use. Without one, each lane fsyncs \
        its own segment."),
    ("writes_paced", "writes_paced_total", "Times that small writes were held back to stay below \
        the disk's IOPS limit."),
    ("write_groups_restored", "journal_restored_write_groups_total", "Write groups that were \
        restored from the redo journals at startup."),
    ("log_rolls", "log_rolls_total", "Rollovers to a new segment."),
    ("log_bytes_data", "log_written_bytes_total", "Bytes of entries written to the disk."),
    ("log_bytes_padding", "log_padding_bytes_total", "Bytes written to pad the last block of a write group."),
    ("log_bytes_rewritten", "log_rewritten_bytes_total", "Bytes that the cleaner has copied."),
    ("log_bytes_reclaimed", "log_reclaimed_bytes_total", "Written bytes that the cleaner has reclaimed."),
    ("log_reads_cached", "log_cached_reads_total", "Reads served from memory."),
    ("log_reads_cold", "log_disk_reads_total", "Reads served from the disk."),
    ("log_reads_cold_bytes", "log_disk_read_bytes_total", "Bytes that consumers, followers, uploads and the cleaner have read from the disk."),
    ("log_scrub_bytes", "log_scrub_read_bytes_total", "Bytes that the scrub has read from the disk."),
    ("log_scrub_passes", "log_scrub_passes_total", "Scrub passes, counted once per lane."),
    ("log_scrub_corrupt_entries", "log_scrub_corrupt_entries_total", "Corrupt entries that the scrub has found."),
    ("log_reads_walked", "log_walked_reads_total", "Reads that an old or damaged index has slowed down."),
    ("log_index_pages_read", "log_index_pages_read_total", "Pages of segment indexes read from the disk."),
    ("log_entries_repaired", "log_repaired_entries_total", "Corrupt entries replaced with another replica's copy."),
    ("log_entries_lost", "log_lost_entries_total", "Corrupt entries that no replica could read."),
    ("log_reads_bucket", "log_bucket_reads_total", "Reads served from the bucket."),
    ("log_uploads", "log_uploads_total", "Uploads to the bucket that a lane has completed."),
    ("log_uploads_failed", "log_failed_uploads_total", "Uploads that a lane has abandoned and will retry."),
    ("restore_points", "restore_points_total", "Restore points that this broker has stored as the controller."),
    ("restore_point_attempts", "restore_point_attempts_total", "Attempts to take a restore point, including \
        unsuccessful ones."),
    ("log_clock_steps", "clock_steps_total", "Jumps of the wall clock, counted once per lane."),
    ("driver_io_threads", "driver_io_threads", "1 if the shard runs on epoll and threads, 0 on io_uring."),
    ("driver_step_longest_us", "step_longest_seconds", "CPU time of the longest step in the last 30 to 60 s."),
    ("driver_steps_long", "long_steps_total", "Steps that took more than 5 ms of CPU time."),
    ("batches_offloaded", "offloaded_batches_total", "Batches that were too costly to open within a step."),
    ("bulk_waits", "bulk_waits_total", "Times that a bulk producer was delayed in favour of a low-volume producer."),
    ("driver_receives", "driver_receives_total", "Reads from sockets."),
    ("driver_send_calls", "driver_send_calls_total", "Writes to sockets."),
    ("driver_sends_blocked", "driver_sends_blocked_total", "Writes to sockets that had to wait for buffer space."),
    ("driver_disk_writes", "driver_disk_writes_total", "Writes to the disk."),
    ("driver_disk_flushes", "driver_disk_flushes_total", "Number of fsyncs."),
    ("driver_disk_reads", "driver_disk_reads_total", "Reads from the disk."),
    ("driver_disk_others", "driver_disk_others_total", "Other disk I/O requests, such as opening or removing a file."),
    ("driver_loop_passes", "driver_loop_passes_total", "Passes of the shard's event loop."),
    ("driver_loop_waits", "driver_loop_waits_total", "Event loop passes after which the shard had nothing left to do."),
    ("driver_shard_messages", "driver_shard_messages_total", "Messages to other shards of the broker. One message can carry many forwarded batches."),
    ("driver_shard_wakeups", "driver_shard_wakeups_total", "Signals that woke another shard for such messages."),
    ("driver_sockets_handed_over", "driver_sockets_handed_over_total", "Connections handed over to the shard \
        that the client named."),
    ("driver_preambles_refused", "driver_preambles_refused_total", "Connections closed because \
        their first bytes or their TLS handshake were invalid or late."),
    ("driver_tls_connections", "driver_tls_connections_total", "Connections with TLS, accepted or dialed."),
    ("driver_tls_distrusted", "driver_tls_distrusted_total", "Connections closed because their \
        certificate is no longer trusted."),
    ("driver_tls_timed_out", "driver_tls_timed_out_total", "Connections closed because a TLS \
        record made no progress for 30 s."),
];

/// `shards` holds the status counters of each shard.
pub fn write(page: &mut Exposition, shards: &[Vec<(String, u64)>]) {
    let all = || {
        (0u16..)
            .zip(shards)
            .flat_map(|(shard, it)| it.iter().map(move |(name, value)| (shard, name, *value)))
    };
    for (counter, name, help) in METRICS {
        page.family(Family::of_shards(name, help));
        for (shard, _, value) in all().filter(|(_, name, _)| name == counter) {
            page.sample(
                &[("shard", &shard)],
                if counter.ends_with("_us") { seconds(value) } else { value as f64 },
            );
        }
    }
    let stages = || {
        all().filter_map(|(shard, name, value)| {
            Some((shard, name.strip_prefix("stage_")?.split_once('_')?, value))
        })
    };
    // The total is a separate family, so that a sum over all stages counts nothing twice.
    page.family(families::PRODUCE_DURATION_SECONDS);
    for (shard, (_, part), value) in stages().filter(|(_, (stage, _), _)| *stage == "total") {
        write_histogram_part(page, &[("shard", &shard)], part, value);
    }
    page.family(families::PRODUCE_STAGE_DURATION_SECONDS);
    for (shard, (stage, part), value) in stages().filter(|(_, (stage, _), _)| *stage != "total") {
        write_histogram_part(page, &[("shard", &shard), ("stage", &stage)], part, value);
    }
}

/// `part` is `le_N` with a bound in µs, `count` or `sum_us`.
fn write_histogram_part(page: &mut Exposition, labels: &Labels<'_>, part: &str, value: u64) {
    if let Some(bound_us) = part.strip_prefix("le_").and_then(|it| it.parse().ok()) {
        page.part("_bucket", &[labels, &[("le", &seconds(bound_us))]].concat(), value);
    } else if part == "count" {
        page.part("_bucket", &[labels, &[("le", &"+Inf")]].concat(), value);
        page.part("_count", labels, value);
    } else if part == "sum_us" {
        page.part("_sum", labels, seconds(value));
    }
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}
