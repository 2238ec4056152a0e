//! Interval logs for HdrHistogram tools, with one file for each kind of latency.

use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Result;
use corelog_rig::results::{Interval, Series};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::IntervalLogWriterBuilder;

/// Writes `NAME.hlog`. `began` is in seconds since the Unix epoch.
pub fn write(
    folder: &Path,
    name: &str,
    series: &Series,
    began: u64,
    pick: impl Fn(&Interval) -> &Histogram<u64>,
) -> Result<()> {
    let mut file = BufWriter::new(File::create(folder.join(format!("{name}.hlog")))?);
    let mut serializer = V2DeflateSerializer::new();
    let start = UNIX_EPOCH + Duration::from_secs(began);
    let mut writer = IntervalLogWriterBuilder::new()
        .add_comment(&format!("{name} time, ns; an interval has the records that were due in it"))
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1e6)
        .begin_log_with(&mut file, &mut serializer)?;
    let length = Duration::from_nanos(series.length());
    for (at, interval) in (0..).zip(series.intervals()) {
        let histogram = pick(interval);
        if !histogram.is_empty() {
            writer.write_histogram(histogram, length * at, length, None)?;
        }
    }
    Ok(())
}
