//! Requests about transactions. The native decoder has already checked the length of their lists, and the Kafka
//! translation layer splits long lists.

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{self, Alter, Describe, Read};
use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::{
    TRANSACTION_TIMEOUT_MS_MAX, TransactionList, TransactionProducers, is_transactional_id,
};

use super::{Cost, Invalid};
use crate::transaction::{Action, Coordination, Write};
use crate::{ChangeDescription, Refusal};

const INVALID_TIMEOUT: Refusal =
    Refusal::new(ErrorCode::InvalidConfig, "the timeout of a transaction is 1 ms to one hour");

declare!(Coordination {
    rights: |Coordination { id, action, .. }, check| match action {
        // An operator may end a transaction, whatever its transactional id.
        Action::Abort if check.cluster(Alter).is_ok() => Ok(()),
        Action::Init { .. } | Action::Add { .. } | Action::End { .. } | Action::Abort => {
            check.transactional_id(Operation::Write, id)
        }
    },
    cost: |_| Cost::Request,
    validate: |Coordination { id, action, .. }| {
        if !is_transactional_id(id) {
            return Err(Invalid::Malformed("a transactional id has 1 to 1,024 bytes"));
        }
        if let Action::Init { timeout_ms, .. } = action
            && !(1..=TRANSACTION_TIMEOUT_MS_MAX).contains(timeout_ms)
        {
            return Err(INVALID_TIMEOUT.into());
        }
        Ok(())
    },
    audit: |Coordination { id, action, .. }, _| match action {
        Action::Abort =>
            Some(ChangeDescription::new("abort transaction", format!("TransactionalId:{id}"))),
        Action::Init { .. } | Action::Add { .. } | Action::End { .. } => None,
    },
});

declare!(Write {
    // A write request carries no transactional id, so Write permission on that id cannot be checked here. The
    // coordinator checks that permission when a lane joins the transaction.
    rights: |write, check| {
        check.partitions(Operation::Write, write.batches.iter().map(|batch| batch.partition))?;
        for acceptance in &write.acceptances {
            check.membership(&acceptance.queue)?;
            check.partitions(Read, [acceptance.partition])?;
        }

        let Some(staged) = &write.offsets else { return Ok(()) };
        check.membership(&staged.group)?;
        let partitions = staged.offsets.iter().map(|offset| offset.partition);
        check.partitions_unless_deleted(Read, partitions)
    },
    cost: |write| Cost::Write { bytes: write.batch_bytes() as u64 },
    validate: |_| Ok(()),
    audit: |_, _| None,
});

declare!(TransactionList {
    // An empty id lists all transactional ids. That needs no permission, because the coordinator filters the ids and
    // their partitions.
    rights: |list, check| match list.id.as_str() {
        "" => Ok(()),
        id => check.transactional_id(Describe, id),
    },
    cost: |_| Cost::Request,
    validate: |list| Ok(list.check()?),
    audit: |_, _| None,
});

declare!(TransactionProducers {
    rights: |producers, check| {
        if producers.abort != ProducerId::NONE {
            check.cluster(Alter)?;
        }
        check.partitions(Read, [producers.partition])
    },
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |&TransactionProducers { partition, abort }, view| {
        let change = || {
            ChangeDescription::of_partition("abort transaction", view, partition)
                .with("producer", abort)
        };
        (abort != ProducerId::NONE).then(change)
    },
});
