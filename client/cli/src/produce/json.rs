//! Reads the objects that `consume --format json` writes.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};

use crate::failure::{Exit, Failure, Result};

type Object = Map<String, Value>;

/// A key or a value. `None` stands for null, which differs from empty.
type Bytes = Option<Vec<u8>>;

/// Fields that describe where a record was stored. The copied record gets new values for them.
const IGNORED: [&str; 3] = ["topic", "offset", "append_time_ms"];

#[derive(Debug)]
pub struct JsonRecord {
    pub partition: Option<u32>,
    pub timestamp_ms: Option<i64>,
    pub key: Bytes,
    pub value: Bytes,
    pub headers: Vec<(String, Bytes)>,
}

impl JsonRecord {
    /// Parses the line with this number. The partition is required if `keeps_partition`, and dropped otherwise.
    pub fn parse(line: &[u8], number: u64, keeps_partition: bool) -> Result<Self> {
        Self::read(line, keeps_partition).map_err(|why| {
            Failure::new(Exit::Input, format!("line {number} is not a record: {why}"))
                .fix(r#"write one object per line, as in {"key":"k","value":"v"}; any earlier lines were sent"#)
        })
    }

    fn read(line: &[u8], keeps_partition: bool) -> Result<Self, String> {
        let mut object: Object = serde_json::from_slice(line).map_err(|error| error.to_string())?;
        // A null value is a tombstone that deletes its key. Require the field, so that omitting it by mistake cannot
        // delete a key.
        if !object.contains_key("value") && !object.contains_key("value_base64") {
            return Err("`value` is missing".into());
        }
        let partition = take(&mut object, "partition")?.filter(|_| keeps_partition);
        if keeps_partition && partition.is_none() {
            return Err("`partition` is missing".into());
        }
        let headers: Vec<Object> = take(&mut object, "headers")?.unwrap_or_default();
        // Only an export has offsets, and it keeps whatever timestamps its records had.
        let timestamp_ms = take(&mut object, "timestamp_ms")?;
        let has_other_unit =
            matches!(timestamp_ms, Some(1_000_000_000..10_000_000_000 | 10_000_000_000_000_i64..));
        if has_other_unit && !object.contains_key("offset") {
            return Err(
                "`timestamp_ms` must be in milliseconds since 1970, which have 13 digits".into()
            );
        }
        let record = Self {
            partition,
            timestamp_ms,
            key: take_bytes(&mut object, "key")?,
            value: take_bytes(&mut object, "value")?,
            headers: headers.into_iter().map(header).collect::<Result<_, _>>()?,
        };
        refuse_unknown(&object).map(|()| record)
    }
}

fn header(mut object: Object) -> Result<(String, Bytes), String> {
    let name = take(&mut object, "name")?.ok_or("a header has no `name`")?;
    let value = take_bytes(&mut object, "value")?;
    refuse_unknown(&object).map(|()| (name, value))
}

/// Removes a field. Returns None if it is missing or null.
fn take<T: serde::de::DeserializeOwned>(
    object: &mut Object,
    name: &str,
) -> Result<Option<T>, String> {
    let value = object.remove(name).unwrap_or_default();
    serde_json::from_value(value).map_err(|error| format!("`{name}`: {error}"))
}

/// Removes bytes that are given as text or as base64.
fn take_bytes(object: &mut Object, name: &str) -> Result<Bytes, String> {
    let encoded = format!("{name}_base64");
    match (take::<String>(object, name)?, take::<String>(object, &encoded)?) {
        (text, None) => Ok(text.map(String::into_bytes)),
        (None, Some(text)) => {
            BASE64_STANDARD.decode(text).map(Some).map_err(|error| format!("`{encoded}`: {error}"))
        }
        (Some(_), Some(_)) => Err(format!("it has both `{name}` and `{encoded}`")),
    }
}

fn refuse_unknown(rest: &Object) -> Result<(), String> {
    let unknown = rest.keys().find(|name| !IGNORED.contains(&name.as_str()));
    unknown.map_or(Ok(()), |name| Err(format!("`{name}` is not a field of a record")))
}
