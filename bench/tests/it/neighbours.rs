//! Runs `neighbours` at a small scale.

use crate::machine;
use crate::support::{bench, succeeds};

#[test]
fn victim_has_no_error_and_no_duplicate_beside_a_flood_of_groups() {
    let Some(_machine) = machine::shared() else { return };
    let line = "neighbours --topics 20 --seconds 2 --loads groups --shard-mib 256";
    let printed = succeeds(&mut bench(&line.split(' ').collect::<Vec<_>>()));

    for expected in ["native job", "kafka job", "groups: errors and duplicates", "groups: memory"] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
}
