//! Parses and formats times, sizes and text.

use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use corelog::{CleanupPolicy, Offset};

use crate::place::{Place, Time, parse_place, time_of};

const DAY_SECONDS: u64 = 24 * 3_600;

/// Retention time in ms. 0 means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Age {
    pub ms: u64,
}

/// Retention size in bytes. 0 means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bytes {
    pub bytes: u64,
}

/// Bytes given as text, with the escapes `\t`, `\n`, `\r`, `\0`, `\xFF` and `\\`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Text(pub Vec<u8>);

/// The position of a job in its topic. A parsed offset is below `u64::MAX`.
#[derive(Clone, Copy, Debug)]
pub struct JobPlace {
    pub partition: u32,
    pub offset: Offset,
}

/// A duration that may be 0.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    pub ms: u64,
}

/// A duration of at most 49 days.
#[derive(Clone, Copy, Debug)]
pub struct ShortSpan {
    pub ms: u32,
}

/// A config or a header: `NAME=VALUE`.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Pair {
    pub name: String,
    pub value: String,
}

#[derive(Clone, Copy, Debug)]
pub struct Policy(pub CleanupPolicy);

#[derive(Clone, Copy, Debug)]
pub struct ProducerNumber(pub u64);

/// Lets a value be written in JSON the same way as on the command line. Each row has a type, an example and a parser.
macro_rules! spelled_as_text {
    ($($name:ident, $example:literal, $parse:expr;)*) => {$(
        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                let parse: fn(&str) -> Result<Self, String> = $parse;
                parse(text)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse().map_err(|why| serde::de::Error::custom(format!("{text:?}: {why}")))
            }
        }

        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "examples": [$example] })
            }
        }
    )*};
}

spelled_as_text! {
    Age, "7d", parse_age;
    Bytes, "64MiB", parse_bytes;
    Place, "offset:1", parse_place;
    JobPlace, "0:1", job_place;
    Time, "-2h", |text| Ok(Self { ms: time_of(text)? });
    Span, "10s", |text| Ok(Self { ms: span(text)?.as_millis().try_into().unwrap_or(u64::MAX) });
    ShortSpan, "10s", |text| Ok(Self { ms: span(text)?.as_millis().try_into().or(Err("use at most 49 days"))? });
    Pair, "max.message.bytes=2000000", |text| header(text).map(|(name, value)| Self { name, value });
    Policy, "compact,delete", |text| text.parse().map(Self).map_err(|error| error.to_string());
    ProducerNumber, "4711", |text| text.parse().map(Self).map_err(|error| error.to_string());
}

/// Parses a duration: `500ms`, `10s`, `1h 30m`, `7d`.
pub fn span(text: &str) -> Result<Duration, String> {
    // humantime 2.4 panics if the terms add up to exactly 2^64 seconds. Limiting the number of digits rules that out.
    if text.bytes().filter(u8::is_ascii_digit).count() > 15 {
        return Err("the time has more than 15 digits".into());
    }
    // humantime reads M as months, which is 43,830 times what someone who types 10M may mean.
    if text.contains('M') {
        return Err("write units in lower case: m for minutes, or months".into());
    }
    humantime::parse_duration(text)
        .map_err(|error| format!("{error}: use a number with a unit, as in 500ms, 10s or 7d"))
}

fn parse_age(text: &str) -> Result<Age, String> {
    if text == "forever" {
        return Ok(Age { ms: 0 });
    }
    let ms = span(text)?.as_millis();
    match u64::try_from(ms) {
        Ok(0) | Err(_) => Err("use 1ms or more, or \"forever\"".into()),
        Ok(ms) => Ok(Age { ms }),
    }
}

fn parse_bytes(text: &str) -> Result<Bytes, String> {
    if text == "unlimited" {
        return Ok(Bytes { bytes: 0 });
    }
    match size(text)? {
        ByteSize(0) => Err("use 1 byte or more, or \"unlimited\"".into()),
        ByteSize(bytes) => Ok(Bytes { bytes }),
    }
}

/// Parses a size: `1048576`, `500MiB`, `1.5GB`.
pub fn size(text: &str) -> Result<ByteSize, String> {
    // The dot of 500.000 separates thousands in many countries.
    if text.contains('.') && text.parse::<f64>().is_ok() {
        return Err("write a number of bytes without a dot".into());
    }
    text.parse().map_err(|_| "use a number of bytes, as in 1048576, 500MiB or 10GiB".into())
}

/// Parses a number that may have a fraction, but refuses one whose dot may separate thousands, as in `10.000`.
pub fn decimal(text: &str) -> Result<f64, String> {
    if text.split_once('.').is_some_and(|(whole, fraction)| {
        fraction.len() == 3
            && fraction.parse::<u16>().is_ok()
            && whole.starts_with(|first| ('1'..='9').contains(&first))
    }) {
        return Err(
            "write thousands without a dot, and a fraction with more or fewer than three digits"
                .into(),
        );
    }
    text.parse().map_err(|_| "use a number, as in 10000 or 0.5".into())
}

impl FromStr for Text {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let mut rest = text.bytes();
        while let Some(byte) = rest.next() {
            bytes.push(match byte {
                b'\\' => match rest.next() {
                    Some(b't') => b'\t',
                    Some(b'\\') => b'\\',
                    Some(b'n') => b'\n',
                    Some(b'r') => b'\r',
                    Some(b'0') => 0,
                    Some(b'x') => {
                        let mut digit = || char::from(rest.next()?).to_digit(16);
                        let (high, low) =
                            digit().zip(digit()).ok_or(r"\x needs two hexadecimal digits")?;
                        (high * 16 + low) as u8
                    }
                    _ => return Err(r"use \t, \n, \r, \0, \xFF, or \\ for a backslash".into()),
                },
                byte => byte,
            });
        }
        Ok(Self(bytes))
    }
}

/// Parses a [`Text`] that is used as an input separator, and therefore must not be empty.
pub fn separator(text: &str) -> Result<Text, String> {
    if text.is_empty() { Err("the text is empty".into()) } else { text.parse() }
}

/// Parses a duration that is not zero.
pub fn objective(text: &str) -> Result<Duration, String> {
    match span(text) {
        Ok(time) if time.is_zero() => Err("the latency goal must be more than 0".into()),
        other => other,
    }
}

/// Parses `NAME=VALUE`.
pub fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => Err("use NAME=VALUE".into()),
    }
}

/// Parses `TOPIC/NUMBER`.
pub fn partition(text: &str) -> Result<(String, u32), String> {
    let parts = text.rsplit_once('/').filter(|(topic, _)| !topic.is_empty());
    let parts = parts.and_then(|(topic, number)| Some((topic.to_owned(), number.parse().ok()?)));
    parts.ok_or_else(|| "use TOPIC/NUMBER, as in orders/0".into())
}

/// Parses `PARTITION:OFFSET`. Also reads a job's receipt, which has the lease as a third part.
fn job_place(text: &str) -> Result<JobPlace, String> {
    let mut parts = text.split(':');
    let mut parse = || {
        let partition = parts.next()?.parse().ok()?;
        let offset = parts.next()?.parse().ok().filter(|offset| *offset < u64::MAX)?;
        Some(JobPlace { partition, offset: Offset(offset) })
    };
    parse().ok_or_else(|| "use PARTITION:OFFSET, as in 0:17".into())
}

/// Parses `BROKER/DISK`.
pub fn disk(text: &str) -> Result<(u32, u16), String> {
    let numbers =
        text.split_once('/').and_then(|(broker, disk)| broker.parse().ok().zip(disk.parse().ok()));
    numbers.ok_or_else(|| "write the numbers of the broker and of its disk, as in 2/1".into())
}

/// Formats a duration so that [`span`] can parse it back: `500ms`, `1h 30m`, `90 days`, `1 day 12h`.
///
/// Days are the largest unit. Months and years would leave odd remainders, because they are not a whole number of days.
pub fn duration(time: Duration) -> String {
    let days = time.as_secs() / DAY_SECONDS;
    let rest = time - Duration::from_secs(days * DAY_SECONDS);
    let (rest_text, unit) =
        (humantime::format_duration(rest), if days == 1 { "day" } else { "days" });
    match days {
        0 => rest_text.to_string(),
        _ if rest.is_zero() => format!("{days} {unit}"),
        _ => format!("{days} {unit} {rest_text}"),
    }
}

/// Formats an estimated duration in its largest unit: `3 days`, `5h`.
pub fn rough_duration(seconds: u64) -> String {
    let unit = [DAY_SECONDS, 3_600, 60].into_iter().find(|unit| seconds >= *unit).unwrap_or(1);
    duration(Duration::from_secs(seconds - seconds % unit))
}

/// Like [`duration`], for a number of ms.
pub fn millis(ms: u64) -> String {
    duration(Duration::from_millis(ms))
}

/// Formats a retention time: `7 days`, or "forever".
pub fn age(ms: Option<u64>) -> String {
    ms.map_or("forever".into(), millis)
}

/// Formats a size: `10.0 GiB`.
pub fn bytes(size: u64) -> String {
    ByteSize(size).display().iec().to_string()
}

/// Formats a rate: `1.5 MiB/s`.
pub fn rate(size: u64) -> String {
    format!("{}/s", bytes(size))
}

/// Formats a number with separators: `1,234,567`.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a timestamp: `2026-01-31T12:00:00.000Z`; before 1970, as milliseconds.
pub fn time(ms: i64) -> String {
    let at =
        u64::try_from(ms).ok().and_then(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms)));
    // The format only goes up to the year 9999.
    match at.filter(|_| ms < 253_402_300_800_000) {
        Some(at) => humantime::format_rfc3339_millis(at).to_string(),
        None => ms.to_string(),
    }
}

/// Formats a count with its noun: `1 record`, `1,200 records`.
pub fn counted(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// Formats a list of ids with their noun: `lane 1`, or `lanes 1, 2`.
pub fn listed(noun: &str, ids: impl IntoIterator<Item: ToString>) -> String {
    let ids: Vec<String> = ids.into_iter().map(|id| id.to_string()).collect();
    format!("{noun}{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_at_the_end_of_the_range_is_an_error_and_no_panic() {
        assert!(span("18446744073709551615s 1000000000ns").is_err());
    }

    #[test]
    fn times_sizes_texts_and_headers_are_parsed() {
        assert_eq!("7d".parse(), Ok(Age { ms: 7 * 86_400_000 }));
        assert_eq!("forever".parse(), Ok(Age { ms: 0 }));
        assert!("0s".parse::<Age>().is_err());
        assert!("7".parse::<Age>().is_err());
        assert_eq!("10GiB".parse(), Ok(Bytes { bytes: 10 << 30 }));
        assert_eq!("1024".parse(), Ok(Bytes { bytes: 1024 }));
        assert_eq!("unlimited".parse(), Ok(Bytes { bytes: 0 }));
        assert!("0".parse::<Bytes>().is_err());
        assert!("many".parse::<Bytes>().is_err());
        assert!(size("100.5").is_err() && decimal("10.000").is_err());
        assert_eq!(["10000", "0.125", "2.5e3"].map(decimal), [10_000.0, 0.125, 2_500.0].map(Ok));
        assert_eq!(r"\t".parse(), Ok(Text(b"\t".to_vec())));
        assert_eq!(r"\\:".parse(), Ok(Text(b"\\:".to_vec())));
        assert_eq!(r"\r\n\0\xfE".parse(), Ok(Text(b"\r\n\0\xfe".to_vec())));
        assert!(r"\xf".parse::<Text>().is_err());
        assert!(r"\q".parse::<Text>().is_err());
        assert!(separator("").is_err());
        assert_eq!(header("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(header("a").is_err());
    }

    #[test]
    fn durations_are_formatted_in_days_at_most_and_can_be_read_back() {
        for text in ["0s", "500ms", "1h 30m", "1 day 12h", "90 days", "400 days"] {
            assert_eq!(span(text).map(duration).as_deref(), Ok(text));
        }
        assert_eq!(
            [59, 3_599, 100 * DAY_SECONDS - 1].map(rough_duration),
            ["59s", "59m", "99 days"]
        );
    }

    #[test]
    fn rates_are_formatted_with_units() {
        assert_eq!(rate(0), "0 B/s");
        assert_eq!(rate(3 << 19), "1.5 MiB/s");
    }

    #[test]
    fn numbers_are_formatted_with_separators() {
        for (number, text) in [(0, "0"), (999, "999"), (1_000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(count(number), text);
        }
    }
}
