//! Requests that write, read and delete the records of partitions.

use corelog_base::limits::KAFKA_FETCH_PARTITIONS_MAX;
use corelog_protocol::access::Operation::{Delete, Describe, Read, Write};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{DeleteRecords, FETCH_PARTITIONS_MAX, Fetch, OffsetsQuery, Watch};

use super::{Cost, Invalid};
use crate::{Batch, ChangeDescription, FetchDialect, ProduceRequest};

declare!(ProduceRequest {
    rights: |produce, check| check.partitions(Write, [produce.header.partition]),
    cost: |produce| match produce.batch {
        Batch::Received { piece, .. } => Cost::Write { bytes: piece.len.into() },
        // The client's shard has already charged for a forwarded batch.
        Batch::Forwarded(_) => Cost::Free,
    },
    // The batch is not validated here, because a batch that has to wait is dispatched many times. The handler validates
    // it just before accepting it.
    validate: |_| Ok(()),
    audit: |_, _| None,
});

declare!(Fetch {
    rights: |fetch, check| check
        .partitions(Read, fetch.partitions.iter().map(|wanted| wanted.partition)),
    cost: |_| Cost::Read,
    validate: |fetch| validate_distinct_partitions(fetch),
    audit: |_, _| None,
});

declare!(Watch {
    rights: |watch, check| check
        .partitions(Read, watch.partitions.iter().map(|watched| watched.partition)),
    cost: |_| Cost::Request,
    // The decoder or the fetch session limits the length of the list, and a repeated partition does no harm.
    validate: |_| Ok(()),
    audit: |_, _| None,
});

type Offsets = Vec<OffsetsQuery>;

declare!(Offsets {
    rights: |queries, check| check
        .partitions(Describe, queries.iter().map(|query| query.partition)),
    cost: |_| Cost::Request,
    validate: |queries| validate_partition_count(queries.len()),
    audit: |_, _| None,
});

declare!(DeleteRecords {
    rights: |deletion, check| check.partitions(Delete, [deletion.partition]),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |deletion, view| {
        Some(
            ChangeDescription::of_partition("trim topic", view, deletion.partition)
                .with("before", deletion.before),
        )
    },
});

pub(super) fn validate_partition_count(count: usize) -> Result<(), Invalid> {
    match count {
        1..=FETCH_PARTITIONS_MAX => Ok(()),
        _ => Err(Invalid::Malformed("a request names 1 to 1,024 partitions")),
    }
}

/// Checks the number of partitions in a fetch. This is the only validation that depends on the client's protocol. Kafka
/// consumers have a higher limit, because they name all their partitions in one fetch.
pub(super) fn validate_fetch_size(fetch: &Fetch, dialect: &FetchDialect) -> Result<(), Invalid> {
    match (dialect, fetch.partitions.len()) {
        (FetchDialect::Kafka { .. }, 1..=KAFKA_FETCH_PARTITIONS_MAX) => Ok(()),
        (_, count) => validate_partition_count(count),
    }
}

fn validate_distinct_partitions(fetch: &Fetch) -> Result<(), Invalid> {
    let ids = || fetch.partitions.iter().map(|wanted| wanted.partition);
    // Most clients send the partitions in order. In that case, there is no need to copy and sort the list.
    if ids().is_sorted_by(|one, next| one < next) {
        return Ok(());
    }
    let mut sorted: Vec<PartitionId> = ids().collect();
    sorted.sort_unstable();
    match sorted.windows(2).any(|pair| pair[0] == pair[1]) {
        true => Err(Invalid::Malformed("duplicate partition")),
        false => Ok(()),
    }
}
