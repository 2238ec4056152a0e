//! `corelog transaction`: lists, describes and aborts transactions, and shows the producers of a partition.

use clap::Subcommand;
use corelog_admin::transaction::{
    AbortTransaction, Aborted, DescribeTransaction, ListProducers, ListTransactions,
};

use crate::failure::{Failure, Result, of_topic};
use crate::operation::{Guarded, Runner};
use crate::output::table_of;

const STATUS_FIELDS: &str = "id state open_seconds timeout_ms lanes producer epoch";

#[derive(Subcommand, Debug)]
pub enum TransactionCommand {
    List(ListTransactions),
    Describe(DescribeTransaction),
    Abort(Guarded<AbortTransaction>),
    Producers(ListProducers),
}

pub fn run(runner: Runner<'_>, command: &TransactionCommand) -> Result<()> {
    let mut progress = runner.output.progress();
    match command {
        TransactionCommand::List(list) => runner.report(list, Failure::from, |all| {
            if all.is_empty() {
                let text =
                    if list.all { "no transactional id exists" } else { "no transaction is open" };
                progress.say(text.into());
            }
            table_of(STATUS_FIELDS, all)
        }),
        TransactionCommand::Describe(describe) => {
            runner.report(describe, Failure::from, |status| table_of(STATUS_FIELDS, &[status]))
        }
        TransactionCommand::Abort(abort) => runner.change(abort, Failure::from, aborted_text),
        TransactionCommand::Producers(list) => {
            runner.report(list, of_topic(&list.topic), |producers| {
                table_of("producer epoch last_sequence idle_seconds open_from_offset", producers)
            })
        }
    }
}

fn aborted_text(aborted: &Aborted) -> String {
    match aborted {
        Aborted::ById { id, aborted: true } => format!("aborted the transaction of {id}"),
        Aborted::ById { id, .. } => format!("{id} has no open transaction"),
        Aborted::ByProducer { topic, partition, producer, ended: true } => {
            format!(
                "the transaction of producer {producer} in {topic} partition {partition} has ended"
            )
        }
        Aborted::ByProducer { topic, partition, producer, .. } => {
            format!("producer {producer} has no open transaction in {topic} partition {partition}")
        }
    }
}
