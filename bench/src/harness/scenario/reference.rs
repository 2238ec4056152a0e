//! Generates the book's reference page for the scenario keys.

use corelog_manual::reference::{assert_part, key_table};
use corelog_rig::scenario::Scenario;
use corelog_rig::schedule::Plan;

const PAGE: &str = "scenario-keys.md";
const SCENARIO: &str = include_str!("../../../rig/src/scenario.rs");
const SCHEDULE: &str = include_str!("../../../rig/src/schedule.rs");

#[test]
fn reference_of_scenario_keys_is_current() {
    for type_name in ["Scenario", "Neighbour", "Fault", "FaultKind"] {
        assert_part(PAGE, type_name, &key_table(SCENARIO, type_name, |_| None));
    }
    assert_part(PAGE, "Plan", &key_table(SCHEDULE, "Plan", |_| None));

    let scenario = Scenario::new(Plan::Constant { per_second: 1.0 }, 1.0);
    let defaults = serde_json::to_value(scenario).unwrap();
    for (type_name, section) in [
        ("Records", "records"),
        ("Topics", "topics"),
        ("Readers", "readers"),
        ("Brokers", "broker"),
        ("Bounds", "bounds"),
    ] {
        let default_of = |key: &str| {
            let value = defaults[section].get(key).filter(|value| !value.is_object())?;
            Some(format!("`{value}`"))
        };
        assert_part(PAGE, type_name, &key_table(SCENARIO, type_name, default_of));
    }
}

#[test]
fn reference_of_workload_keys_is_current() {
    let source = include_str!("open_messaging.rs");
    let comment = source.lines().filter_map(|line| line.strip_prefix("//! "));
    let rows: Vec<&str> = comment.filter(|line| line.starts_with('|')).collect();
    assert_part(PAGE, "OpenMessaging", &rows.join("\n"));
}
