//! `check neighbours` and `check full-size` at a small size, without bounds on speed.

use crate::machine;
use crate::support::{bench, succeeds};

#[test]
fn victim_has_no_error_and_no_duplicate_beside_a_flood_of_groups() {
    let Some(_machine) = machine::shared() else { return };
    let line =
        "check neighbours --topics 20 --seconds 2 --loads groups --shard-mib 256 --no-speed-bounds";
    let printed = succeeds(&mut bench(&line.split(' ').collect::<Vec<_>>()));

    for expected in ["native job", "kafka job", "groups: errors and duplicates", "groups: memory"] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
}

#[test]
fn groups_have_their_members_and_offsets_after_a_kill() {
    let Some(_machine) = machine::shared() else { return };
    let line = "check full-size --topics 40 --groups 20 --group-topics 10 --wide-groups 2";
    let printed = succeeds(&mut bench(&line.split(' ').collect::<Vec<_>>()));
    assert!(printed.contains("after a kill: 22 groups have read and committed"), "{printed}");
}
