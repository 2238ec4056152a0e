//! Tests that `WIRE.md` matches the code: its frame kinds, durability levels and entry kinds, and its example.

use corelog_protocol::Durability;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::entry::EntryKind;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{NameTag, PartitionId};
use corelog_protocol::produce::Produce;

use crate::support;

const PAGE: &str = include_str!("../../WIRE.md");

fn section(title: &str) -> &'static str {
    let start = PAGE.find(&format!("\n## {title}")).unwrap_or_else(|| panic!("no section {title}"));
    let rest = &PAGE[start + 4..];
    &rest[..rest.find("\n## ").unwrap_or(rest.len())]
}

/// Returns the cells of the table rows that start with a number.
fn numbered_rows(section: &'static str) -> Vec<(u16, Vec<&'static str>)> {
    let cells = |line: &'static str| line.split('|').map(str::trim).skip(1).collect::<Vec<_>>();
    let rows = section.lines().filter(|line| line.starts_with('|')).map(cells);
    rows.filter_map(|cells| Some((cells[0].parse().ok()?, cells))).collect()
}

#[test]
fn wire_page_lists_all_frame_kinds() {
    let text = [section("Kinds"), section("Between brokers")].concat();
    let words: Vec<&str> = text.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
    for kind in FrameKind::ALL {
        let number = kind.to_wire().to_string();
        let is_listed = words.windows(2).any(|pair| pair[0] == number && pair[1] == kind.name());
        assert!(is_listed, "WIRE.md lacks `{number} {}`", kind.name());
    }
}

#[test]
fn wire_page_lists_durability_levels_and_entry_kinds() {
    let rows = numbered_rows(section("Produce"));
    for level in Durability::ALL {
        let number = u16::from(level.to_wire());
        assert!(rows.iter().any(|(at, cells)| *at == number && cells[1] == level.name()));
    }
    let entry = section("Entry").replace('\n', " ");
    for kind in EntryKind::ALL {
        assert!(entry.contains(&format!("{} {kind:?}", kind.to_wire())), "{kind:?}");
    }
}

#[test]
fn wire_page_example_equals_the_encoded_frame() {
    let mut builder = BatchBuilder::new(1000, 1);
    let record = NewRecord {
        timestamp: 1_800_000_000_000,
        key: Some(b"k"),
        value: Some(b"hello"),
        headers: &[],
    };
    builder.push(&record).unwrap();
    let batch = builder.finish();
    let produce = Produce {
        partition: PartitionId(7),
        name_tag: NameTag::UNSTATED,
        timeout_ms: 0,
        durability: Durability::QuorumDurable,
        want_stages: false,
        check_delays: false,
        sent_before: false,
        former: None,
    };
    let mut frame = produce.encode_head(1, batch.len()).to_vec();
    frame.extend_from_slice(batch);
    let page = section("Example").split("```").nth(1).unwrap().trim_start();
    assert_eq!(page, support::to_hex(&frame));
}
