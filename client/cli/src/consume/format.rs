//! Formats records as text or JSON.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use corelog::{FetchedBatch, FetchedRecord};
use corelog_admin::units::time;
use serde_json::{Value, json};

use crate::arguments::{Consume, Field, Format};
use crate::failure::Result;
use crate::output::Output;

pub struct Printer<'a> {
    is_json: bool,
    with: &'a [Field],
    delimiter: &'a [u8],
    /// Printed in place of a null key or value.
    null: &'a [u8],
}

impl<'a> Printer<'a> {
    pub fn new(is_json: bool, command: &'a Consume) -> Self {
        let is_json = is_json || command.format == Format::Json;
        let delimiter: &[u8] = match &command.delimiter {
            Some(text) => &text.0,
            None if command.format == Format::Raw && !is_json => b"",
            None => b"\n",
        };
        let null = command.null_value.as_ref().map_or(&[][..], |text| &text.0);
        Self { is_json, with: &command.with, delimiter, null }
    }

    pub fn print(
        &self,
        output: &mut Output,
        batch: &FetchedBatch,
        record: &FetchedRecord<'_>,
    ) -> Result<()> {
        if self.is_json {
            output.bytes(object(batch, record).to_string().as_bytes())?;
            return output.bytes(self.delimiter);
        }
        let mut line = Vec::new();
        for field in self.with {
            match field {
                Field::Partition => line.extend(batch.partition.to_string().bytes()),
                Field::Offset => line.extend(record.offset.0.to_string().bytes()),
                Field::Timestamp => line.extend(time(record.timestamp_ms).bytes()),
                Field::Key => line.extend(record.key.unwrap_or(self.null)),
                Field::Headers => {
                    for (at, header) in record.headers.enumerate() {
                        line.extend((at > 0).then_some(b','));
                        line.extend(header.name.bytes());
                        line.push(b'=');
                        line.extend(header.value.unwrap_or(self.null));
                    }
                }
            }
            line.push(b'\t');
        }
        line.extend(record.value.unwrap_or(self.null));
        line.extend(self.delimiter);
        output.bytes(&line)
    }
}

pub fn object(batch: &FetchedBatch, record: &FetchedRecord<'_>) -> Value {
    let headers = record.headers.map(|header| header_object(header.name, header.value));
    let mut object = json!({
        "topic": *batch.topic,
        "partition": batch.partition,
        "offset": record.offset.0,
        "timestamp_ms": record.timestamp_ms,
        "append_time_ms": batch.append_time_ms,
        "headers": headers.collect::<Value>(),
    });
    insert(&mut object, "key", record.key);
    insert(&mut object, "value", record.value);
    object
}

pub fn header_object(name: &str, value: Option<&[u8]>) -> Value {
    let mut object = json!({ "name": name });
    insert(&mut object, "value", value);
    object
}

/// Inserts bytes as text if they are UTF-8. Otherwise inserts them as base64 under a different name, so that a reader
/// can distinguish the two.
pub fn insert(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    match bytes.map(str::from_utf8).transpose() {
        Ok(text) => object[name] = json!(text),
        Err(_) => {
            let text = BASE64_STANDARD.encode(bytes.unwrap_or_default());
            object[format!("{name}_base64")] = json!(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_utf8_bytes_are_printed_as_base64() {
        let mut object = json!({});
        insert(&mut object, "a", Some(b"text"));
        insert(&mut object, "b", Some(&[0xff, 0]));
        insert(&mut object, "c", None);
        insert(&mut object, "d", Some(b""));
        let expected = json!({ "a": "text", "b_base64": "/wA=", "c": null, "d": "" });
        assert_eq!(object, expected);
    }

    #[test]
    fn extreme_timestamps_are_printed() {
        assert_eq!(time(1_700_000_000_001), "2023-11-14T22:13:20.001Z");
        assert_eq!(time(-1), "-1");
        assert_eq!(time(i64::MAX), i64::MAX.to_string());
        assert_eq!(time(i64::MIN), i64::MIN.to_string());
    }
}
