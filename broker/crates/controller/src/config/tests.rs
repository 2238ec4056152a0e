use corelog_protocol::message::{CleanupChanges, RETENTION_MS_DEFAULT, TopicChanges};

use super::*;

pub fn set(name: &str, value: &str) -> ConfigEdit {
    ConfigEdit::new(name, ConfigAction::Set, value).unwrap()
}

pub fn configs(pairs: &[(&str, &str)]) -> TopicConfigs {
    let mut configs = TopicConfigs::default();
    for (name, value) in pairs {
        configs.edit(&set(name, value)).unwrap();
    }
    configs
}

fn retention(configs: &TopicConfigs) -> (Option<u64>, Option<u64>) {
    let settings = configs.settings(1);
    (settings.retention_ms, settings.retention_bytes)
}

/// Changes the policy as a native client does.
fn change_policy(configs: &mut TopicConfigs, policy: CleanupPolicy) {
    let cleanup = CleanupChanges { policy: Some(policy), ..CleanupChanges::default() };
    configs.adopt(configs.settings(1).with(TopicChanges { cleanup, ..TopicChanges::default() }));
}

#[test]
fn defaults_obey_their_rules_and_equal_the_native_defaults() {
    for key in ConfigKey::all()
        .filter(|key| ![ConfigKey::INTERNAL_SEGMENT_BYTES, ConfigKey::POOL].contains(key))
    {
        assert_eq!(key.normalize(key.default_value()).as_deref(), Ok(key.default_value()));
        assert_eq!(ConfigKey::with_name(key.name()), Some(key));
    }
    let native =
        TopicSettings { retention_ms: Some(RETENTION_MS_DEFAULT), ..TopicSettings::unlimited(1) };
    assert_eq!(TopicConfigs::default().settings(1), native);
    assert_eq!(TopicConfigs::of(native), TopicConfigs::default());
}

#[test]
fn retention_of_zero_keeps_nothing_and_a_negative_one_everything() {
    let both = |value| retention(&configs(&[("retention.ms", value), ("retention.bytes", value)]));
    assert_eq!(both("0"), (Some(1), Some(1)));
    assert_eq!(both("-1"), (None, None));
    assert_eq!(both("5"), (Some(5), Some(5)));
    assert!(configs(&[("retention.ms", "9223372036854775807")]).settings(1).is_valid());
}

#[test]
fn retention_is_kept_without_effect_while_the_policy_lacks_delete() {
    for policy in ["compact", ""] {
        let mut configs = configs(&[("cleanup.policy", policy), ("retention.ms", "5")]);
        assert_eq!(retention(&configs), (None, None));
        assert!(configs.settings(1).is_valid());
        configs
            .edit(&ConfigEdit::new("cleanup.policy", ConfigAction::Append, "delete").unwrap())
            .unwrap();
        assert_eq!(retention(&configs), (Some(5), None));
    }
}

#[test]
fn native_change_of_the_policy_never_starts_a_hidden_retention() {
    for stored in [&[][..], &[("retention.ms", "5"), ("retention.bytes", "7")]] {
        let mut configs = configs(stored);
        change_policy(&mut configs, CleanupPolicy::Compact);
        assert_eq!(configs.iter().count(), 1 + stored.len());
        change_policy(&mut configs, CleanupPolicy::Delete);
        assert_eq!(retention(&configs), (None, None));
        assert_eq!(configs.get(ConfigKey::RETENTION_MS), Some("-1"));
    }
}

#[test]
fn adopted_settings_are_in_effect_whatever_was_set_before() {
    let cleanup = Cleanup {
        policy: CleanupPolicy::CompactDelete,
        lag_ms_min: 2,
        lag_ms_max: Some(3),
        tombstone_ms: 0,
    };
    let unlimited = TopicSettings::unlimited(1);
    let limited = TopicSettings { retention_ms: Some(4), retention_bytes: Some(5), ..unlimited };
    for policy in ["", "compact", "delete", "delete,compact"] {
        for wanted in [unlimited, limited, TopicSettings { cleanup, ..limited }] {
            let mut configs = configs(&[
                ("cleanup.policy", policy),
                ("retention.bytes", "0"),
                ("max.compaction.lag.ms", "9"),
                ("segment.ms", "8"),
            ]);
            configs.adopt(wanted);
            assert_eq!(configs.settings(1), wanted, "{policy}");
            assert_eq!(configs.get(ConfigKey::SEGMENT_MS), Some("8"));
        }
    }
}

#[test]
fn values_are_stored_in_one_spelling() {
    for (name, given, stored) in [
        ("retention.ms", " +07 ", "7"),
        ("preallocate", "TRUE", "true"),
        ("min.cleanable.dirty.ratio", "1", "1.0"),
        ("cleanup.policy", "delete , compact,delete", "delete,compact"),
        ("leader.replication.throttled.replicas", "0:1, 1:2", "0:1,1:2"),
    ] {
        assert_eq!(&*set(name, given).value, stored);
    }
}

#[test]
fn unknown_names_and_invalid_values_are_refused() {
    let error = |name, action, value| ConfigEdit::new(name, action, value).unwrap_err();
    assert_eq!(error("retention", ConfigAction::Set, "1"), ConfigError::UnknownName);
    assert_eq!(error("retention.ms", ConfigAction::Append, "1"), ConfigError::NotAList);
    let long = "1".repeat(70_000);
    for (name, value) in [
        ("retention.ms", "-2"),
        ("retention.ms", ""),
        ("retention.ms", long.as_str()),
        ("max.message.bytes", "2147483648"),
        ("compression.gzip.level", "0"),
        ("min.cleanable.dirty.ratio", "NaN"),
        ("message.timestamp.type", "createtime"),
        ("cleanup.policy", "compact,"),
        ("leader.replication.throttled.replicas", "*,0:1"),
    ] {
        assert!(error(name, ConfigAction::Set, value).message().contains(name), "{name}");
    }
}

#[test]
fn append_and_subtract_start_from_the_default() {
    let mut configs = TopicConfigs::default();
    let mut edit = |action, value| {
        configs.edit(&ConfigEdit::new("cleanup.policy", action, value).unwrap()).unwrap();
        configs.get(ConfigKey::CLEANUP_POLICY).map(String::from)
    };
    assert_eq!(edit(ConfigAction::Append, "compact,delete").as_deref(), Some("delete,compact"));
    assert_eq!(edit(ConfigAction::Subtract, "delete").as_deref(), Some("compact"));
    assert_eq!(edit(ConfigAction::Subtract, "compact").as_deref(), Some(""));
    assert_eq!(edit(ConfigAction::Delete, "ignored"), None);
}
