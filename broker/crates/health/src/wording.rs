//! Helpers for building problem messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use corelog_controller::State;
use corelog_protocol::ids::LaneId;

const NAMES_MAX: usize = 3;
const CACHED_MAX: usize = 256;

/// Returns `topic a`, or `topics a, b, c and 7 more`.
pub fn listed(noun: &str, mut items: impl Iterator<Item: Display>) -> String {
    let names: Vec<_> = items.by_ref().take(NAMES_MAX).map(|item| item.to_string()).collect();
    match (&names[..], items.count()) {
        ([], _) => format!("no {noun}s"),
        ([only], _) => format!("{noun} {only}"),
        (_, 0) => format!("{noun}s {}", names.join(", ")),
        (_, more) => format!("{noun}s {} and {more} more", names.join(", ")),
    }
}

pub fn duration(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Names the topics that a set of lanes stores. Finding them requires a pass over all topics, so the text is cached
/// until the metadata changes.
#[derive(Debug, Default)]
pub struct AffectedTopics {
    version: u64,
    texts: BTreeMap<BTreeSet<LaneId>, String>,
}

impl AffectedTopics {
    pub fn describe(&mut self, state: &State, lanes: &[LaneId]) -> String {
        if self.version != state.version() || self.texts.len() > CACHED_MAX {
            *self = Self { version: state.version(), ..Self::default() };
        }
        let mut lanes: BTreeSet<_> = lanes.iter().copied().collect();
        let prefix = match lanes.remove(&LaneId::METADATA) {
            true if lanes.is_empty() => return "the metadata".into(),
            true => "the metadata and ",
            false => "",
        };
        let text = self.texts.entry(lanes).or_insert_with_key(|lanes| {
            let topics = state.topics().values();
            let topics =
                topics.filter(|topic| topic.assignments.iter().any(|at| lanes.contains(&at.lane)));
            let topics = listed("topic", topics.map(|topic| &topic.name));
            match lanes.len() {
                ..=NAMES_MAX => format!("{} ({topics})", listed("lane", lanes.iter())),
                count => format!("{count} lanes ({topics})"),
            }
        });
        format!("{prefix}{text}")
    }
}
