//! Sends one record, for the console and for scripts. `corelog produce` streams records, and is implemented separately.

use corelog::{Header, Record, Report};
use serde_json::json;

use crate::units::Pair;
use crate::{Change, Operation, Preview, Result, Session, input, results};

input! {
    /// Send one record, and wait until it is stored.
    pub struct Produce {
        /// Topic to send to. It must exist.
        topic: String,
        /// Partition to send to. By default, it is chosen by hashing the key.
        #[arg(long)]
        partition: Option<u32>,
        #[arg(skip)]
        key: Option<String>,
        /// The record's value. Null is a tombstone.
        #[arg(skip)]
        // The field is required, so that omitting the value by mistake cannot delete a key.
        #[serde(deserialize_with = "Option::deserialize")]
        #[schemars(with = "String", extend("type" = ["string", "null"]))]
        value: Option<String>,
        #[arg(skip)]
        #[serde(default)]
        headers: Vec<Pair>,
    }
}

results! {
    struct Stored(report: &Report) {
        partition: u32 = report.partition,
        offset: Option<u64> = report.offset.map(|offset| offset.0),
    }
}

impl Operation for Produce {
    type Output = Stored;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let headers = self
            .headers
            .iter()
            .map(|Pair { name, value }| Header { name, value: Some(value.as_bytes()) });
        let headers: Vec<_> = headers.collect();
        let mut record = Record::to(&self.topic).headers(&headers);
        record.partition = self.partition;
        record.key = self.key.as_deref().map(str::as_bytes);
        record.value = self.value.as_deref().map(str::as_bytes);
        Ok(Stored::of(&session.client.producer().send(&record)?.wait()?))
    }
}

impl Change for Produce {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let mut preview = Preview::default();
        if session.admin.describe_topic(&self.topic)?.settings.cleanup.policy.compacts() {
            preview = preview
                .note("The topic is compacted: the earlier records with this key will be removed.");
        }
        Ok(preview)
    }

    fn standard_input(&self) -> Option<String> {
        Some(json!({ "key": self.key, "value": self.value, "headers": self.headers }).to_string())
    }
}
