//! Positions in a partition, as given to `--from` and `--until`.

use std::time::{SystemTime, UNIX_EPOCH};

use corelog::{Offset, Position};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::units::span;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    Beginning,
    End,
    Offset(u64),
    /// Milliseconds since the Unix epoch.
    Time(i64),
}

/// A point in time, in ms since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Time {
    pub ms: i64,
}

impl Place {
    pub fn position(self) -> Position {
        match self {
            Self::Beginning => Position::Beginning,
            Self::End => Position::End,
            Self::Offset(offset) => Position::Offset(Offset(offset)),
            Self::Time(ms) => Position::Time(ms),
        }
    }
}

/// Current time, ms since the Unix epoch.
pub fn wall_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

pub(crate) fn parse_place(text: &str) -> Result<Place, String> {
    match text {
        "beginning" => return Ok(Place::Beginning),
        "end" => return Ok(Place::End),
        _ => {}
    }
    if let Some(offset) = text.strip_prefix("offset:") {
        let offset = offset.parse().map_err(|_| "an offset is a number, 0 or more")?;
        return Ok(Place::Offset(offset));
    }
    if let Some(time) = text.strip_prefix("time:") {
        return time_of(time).map(Place::Time);
    }
    // A bare number is parsed as an offset, since that is what users try first.
    match text.parse() {
        Ok(offset) => Ok(Place::Offset(offset)),
        Err(_) => Err("use beginning, end, offset:42, time:2026-01-31T12:00:00Z or \
                           time:-10m (ten minutes ago)"
            .into()),
    }
}

pub fn time_of(text: &str) -> Result<i64, String> {
    if let Some(ms_ago) = text.strip_prefix('-') {
        let ms_ago = i64::try_from(span(ms_ago)?.as_millis()).unwrap_or(i64::MAX);
        return Ok(wall_ms().saturating_sub(ms_ago).max(0));
    }
    if let Ok(ms) = text.parse::<i64>() {
        // Seconds, microseconds and dates such as 20270109 fall outside the years 2001 to 2286.
        let unit = "a number means milliseconds since 1970, which have 13 digits: convert it, or write \
            a date as 2026-01-31 or 2026-01-31T12:00:00Z";
        return if ms == 0 || (10_i64.pow(12)..10_i64.pow(13)).contains(&ms) {
            Ok(ms)
        } else {
            Err(unit.into())
        };
    }
    // Only a time with a UTC offset parses as a `Timestamp`. A local time may occur twice or never, when the clocks change.
    let local =
        |_| TimeZone::system().to_ambiguous_timestamp(text.parse::<DateTime>()?).unambiguous();
    let time = text.parse::<Timestamp>().or_else(local).map_err(|error: jiff::Error| {
        format!(
            "{error}: use 2026-01-31T12:00:00+01:00, -10m for ten minutes ago, or ms since 1970"
        )
    })?;
    Ok(time.as_millisecond().max(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_parsed() {
        for (text, place) in [
            ("beginning", Place::Beginning),
            ("end", Place::End),
            ("42", Place::Offset(42)),
            ("offset:42", Place::Offset(42)),
            ("time:1700000000000", Place::Time(1_700_000_000_000)),
            ("time:2023-11-14T22:13:20Z", Place::Time(1_700_000_000_000)),
            ("time:2023-11-15T03:43:20+05:30", Place::Time(1_700_000_000_000)),
            ("time:2023-11-14t14:13:20-08:00", Place::Time(1_700_000_000_000)),
            ("time:2023-11-14 22:13:20.5z", Place::Time(1_700_000_000_500)),
        ] {
            assert_eq!(text.parse(), Ok(place), "{text}");
        }
        let ms_ago = wall_ms() - 600_000;
        let Ok(Place::Time(ms)) = "time:-10m".parse() else { panic!("no time") };
        assert!((ms_ago..=ms_ago + 60_000).contains(&ms));
        for text in ["", "offset:", "offset:-1", "time:", "time:noon", "-5", "start"] {
            assert!(text.parse::<Place>().is_err(), "{text}");
        }
    }

    #[test]
    fn number_in_another_unit_is_refused() {
        for text in
            ["1700000000", "20270109", "202701091200", "20270109120000", "2027", "1700000000000000"]
        {
            assert!(time_of(text).unwrap_err().contains("milliseconds"), "{text}");
        }
        assert_eq!(time_of("0"), Ok(0));
        assert!(time_of("-10M").unwrap_err().contains("minutes"));
        assert!(span("1month").is_ok());
        assert!("500.000".parse::<crate::units::Bytes>().is_err());
    }
}
