//! Tests that no message pastes a name into a command. `corelog_protocol::command!` quotes it instead.

use std::fs;
use std::path::Path;

use crate::purity::sources;

/// Placeholders that hold a number, or that have been quoted already.
const HARMLESS: [&str; 12] = [
    "",
    "broker",
    "count",
    "directory",
    "filter",
    "id",
    "number",
    "option",
    "partition",
    "separator",
    "skipped",
    "target",
];

#[test]
fn commands_in_messages_capture_only_numbers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let mut files = Vec::new();
    for folder in [
        "broker/src",
        "broker/crates",
        "client/src",
        "client/admin/src",
        "client/cli/src",
        "bench/src",
        "tuning",
    ] {
        sources(&root.join(folder), &mut files);
    }

    let (mut commands, mut found) = (0, Vec::new());
    for file in files.iter().filter(|file| !file.iter().any(|part| part == "tests")) {
        let text = fs::read_to_string(file).unwrap();
        for command in
            text.split("`corelog").skip(1).filter_map(|rest| Some(rest.split_once('`')?.0))
        {
            commands += 1;
            let mut names =
                command.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
            if names.any(|name| !HARMLESS.contains(&name)) {
                found.push(format!("{}: corelog{command}", file.display()));
            }
        }
    }
    assert!(
        commands > 100 && found.is_empty(),
        "{commands} commands, of which these need `command!`: {found:#?}"
    );
}
