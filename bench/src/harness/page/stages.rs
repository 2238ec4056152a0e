//! Draws the stages of service time as one bar per core. A bar's length is the mean.

use std::fmt::Write;

use corelog_rig::latency::show;
use corelog_rig::report::thousands;

use super::chart::{WIDTH, figure, key_of, label};
use crate::harness::outcome::Stages;
use crate::harness::text::OUTSIDE;

const ROW: f64 = 40.0;

pub fn render(stages: &[Stages]) -> String {
    let longest = stages.iter().map(|of| of.service_mean_ns).fold(1.0, f64::max);
    let height = ROW * stages.len() as f64;
    let mut svg = String::new();
    for (row, of) in stages.iter().enumerate() {
        let top = row as f64 * ROW;
        let (mean, count) = (show(of.service_mean_ns as u64), thousands(of.records as f64));
        let text = format!("{}: mean {mean} of {count} records", of.core);
        svg += &label(0.0, top + 12.0, "start", &text);
        let mut at = 0.0;
        for (color, stage) in of.stages.iter().enumerate() {
            let width = stage.mean_ns / longest * WIDTH;
            if width >= 0.2 {
                let _ = write!(
                    svg,
                    "<rect x=\"{at:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"16\" \
                     fill=\"var(--c{color})\"><title>{}: {}</title></rect>",
                    top + 17.0,
                    stage.name,
                    show(stage.mean_ns as u64)
                );
            }
            at += width;
        }
    }
    let used = |color: usize| {
        stages.iter().any(|of| of.stages.get(color).is_some_and(|stage| stage.mean_ns > 0.0))
    };
    let names = stages.first().map_or(&[][..], |of| &of.stages);
    let key = names.iter().enumerate().filter(|(color, _)| used(*color));
    let key = key_of(key.map(|(color, stage)| (color, &*stage.name)));
    let note = format!("Reported by the broker with each acknowledgment. {OUTSIDE}");
    figure("Stages of service time, by core", &note, height, &svg, &key)
}
