//! `corelog group reset` in a topic where the group has committed in only some partitions.

use serde_json::{Value, json};

use super::Host;

#[test]
fn partition_without_a_commit_is_counted_in_the_preview_and_not_moved_by_a_shift_of_0() {
    let Some(host) = Host::start() else { return };
    let ok = |line: &str, input: &str| host.ok(&line.split(' ').collect::<Vec<_>>(), input);
    ok("topic create t --partitions 2", "");
    ok("produce t --partition 0", "a\n");
    ok("produce t --partition 1", "b\nc\n");
    ok("group reset g t --to end --partition 0", "");

    let preview = ok("group reset g t --to end --partition 1 --dry-run --json", "");
    assert!(preview.contains("The group skips 2 records"), "{preview}");
    let shifted: Value =
        serde_json::from_str(&ok("group reset g t --shift 0 --yes --json", "")).unwrap();
    assert_eq!(shifted, json!([{ "partition": 0, "from": 1, "to": 1 }]));
}
