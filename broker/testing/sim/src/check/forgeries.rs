//! I34: the contents of a record never become an entry.
//!
//! The forger (`workload/forger.rs`) gives its entries an append time that no broker's clock shows. Brokers never
//! validate that field, so the mark does not help them, but it lets this checker recognize forged entries.

use corelog_protocol::entry::EntryHeader;

use super::entries::entries;
use crate::trace::{Checked, Violation};

pub const FORGED_APPEND_TIME: i64 = 0x0f02_6ed0;

/// No run has this many elections or restarts. Half of the forger's entries claim an epoch at or above this value.
pub const FORGED_EPOCH_MIN: u64 = 1 << 40;

pub fn is_forged(header: &EntryHeader) -> bool {
    header.append_time == FORGED_APPEND_TIME
}

/// Checks consecutive entries that a broker has stored or sent. `action` completes the sentence "The entry was".
pub fn check(bytes: &[u8], action: &str) -> Checked {
    for (header, _) in entries(bytes) {
        if is_forged(&header) {
            return Err(Violation::new("I34", format!("a forged entry was {action}: {header:?}")));
        }
        if header.epoch.0 >= FORGED_EPOCH_MIN {
            let text = format!("an entry with a forged epoch was {action}: {header:?}");
            return Err(Violation::new("I34", text));
        }
    }
    Ok(())
}
