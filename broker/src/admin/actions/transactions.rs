//! The action on a transaction: abort.

use serde::Deserialize;

use super::{Action, CommandLine, Context, Preview};
use crate::admin::clients::OpenClient;
use crate::admin::http::HttpError;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AbortTransaction {
    id: String,
}

impl Action for AbortTransaction {
    fn preview(&self, _: &Context<'_>) -> Result<Preview, HttpError> {
        let mut preview = Preview::from(CommandLine::new("transaction abort", &[&self.id]));
        preview.destroys.push("Discards the records, offsets and accepted jobs of the transaction that this id has open.".into());
        preview
            .notes
            .push("Its producer gets an error, which is final for some of Kafka's clients.".into());
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        Ok(match admin.abort_transaction(&self.id)? {
            true => format!("Aborted the transaction of {}.", self.id),
            false => format!("No transaction of {} was open any more.", self.id),
        })
    }
}
