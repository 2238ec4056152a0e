//! Settings from environment variables: `CORELOG_LISTEN` for `listen`, `CORELOG_LOG_SEGMENT_BYTES` for
//! `log.segment_bytes`. They override the file. The caller passes the variables; this module does not read the
//! environment.
//!
//! If an unknown variable looks like a setting, it causes an error, and the message suggests the closest known
//! variable. Other variables with the prefix are ignored: the command line client uses one such variable, and container
//! platforms derive others (`CORELOG_PORT`, `CORELOG_SERVICE_HOST`) from a service's name.

use strsim::levenshtein;
use toml::{Table, Value};

use super::suggest::is_near;
use super::{Config, ConfigError, fail, security, sizes};

/// Prefix of all variables.
pub const PREFIX: &str = "CORELOG_";

/// A short alias for `CORELOG_LOG_LEVEL`. The long name wins if both are set.
const LOG: &str = "CORELOG_LOG";

struct Setting<'a> {
    variable: String,
    section: Option<&'a str>,
    key: &'a str,
    default: &'a Value,
}

/// Writes the settings from `variables` into the table of a configuration file.
pub fn overlay(
    table: &mut Table,
    known: &Table,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<(), ConfigError> {
    let settings = settings(known);
    let mut variables: Vec<_> = variables.into_iter().collect();
    variables.sort_by_key(|(variable, _)| variable != LOG);
    for (variable, text) in variables {
        if !variable.starts_with(PREFIX) {
            continue;
        }
        let name = if variable == LOG { "CORELOG_LOG_LEVEL" } else { &variable };
        let Some(setting) = settings.iter().find(|setting| setting.variable == name) else {
            refuse_near(&variable, &text, known, &settings)?;
            continue;
        };
        // A variable that a script accidentally left empty must not disable a feature that is configured in the file.
        if text.is_empty() && setting.section.is_some_and(|it| security::SECTIONS.contains(&it)) {
            return fail(format!(
                "The variable `{variable}` is empty: give it a value, or unset it."
            ));
        }
        let value = read(setting.key, setting.default, &text).and_then(|value| {
            // Parse the value on its own, so that an error can name this setting.
            let mut alone = Table::new();
            insert(&mut alone, setting, value.clone());
            match Value::Table(alone).try_into::<Config>() {
                Ok(_) => Ok(value),
                Err(error) => Err(error.message().to_owned()),
            }
        });
        let value = value.map_err(|why| {
            ConfigError(format!("The variable `{variable}` is \"{text}\": {why}."))
        })?;
        insert(table, setting, value);
    }
    Ok(())
}

fn settings(known: &Table) -> Vec<Setting<'_>> {
    let mut settings = Vec::new();
    for (name, value) in known {
        let Value::Table(section) = value else {
            let variable = format!("{PREFIX}{}", name.to_uppercase());
            settings.push(Setting { variable, section: None, key: name, default: value });
            continue;
        };
        for (key, default) in section {
            let variable = format!("{PREFIX}{}_{}", name.to_uppercase(), key.to_uppercase());
            settings.push(Setting { variable, section: Some(name), key, default });
        }
    }
    settings
}

fn insert(table: &mut Table, setting: &Setting<'_>, value: Value) {
    let Some(section) = setting.section else {
        table.insert(setting.key.into(), value);
        return;
    };
    let inner = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
    // If the file sets this section to something other than a table, a later check reports the invalid value.
    if let Value::Table(inner) = inner {
        inner.insert(setting.key.into(), value);
    }
}

/// The settings that are lists of numbers. Their defaults are empty, so the element type cannot be inferred from them.
const NUMBERS: [&str; 2] = ["cores", "housekeeping_cores"];

fn texts<'a>(parts: impl Iterator<Item = &'a str>) -> Value {
    Value::Array(parts.map(|part| Value::String(part.into())).collect())
}

/// Parses `text` as a value of the same type as the default.
fn read(key: &str, default: &Value, text: &str) -> Result<Value, String> {
    let integer = |text: &str| {
        let number = text.trim().parse().map_err(|_| "write a whole number".to_owned())?;
        Ok(Value::Integer(number))
    };
    match default {
        Value::Integer(_) if sizes::is_size(key) => {
            sizes::parse(text).ok_or_else(|| sizes::ADVICE.to_owned())
        }
        Value::Integer(_) => integer(text),
        Value::Boolean(_) => text
            .trim()
            .to_lowercase()
            .parse()
            .map(Value::Boolean)
            .map_err(|_| "write true or false".to_owned()),
        Value::Array(_) if key == "pools" && !text.is_empty() => {
            let table = format!("{key} = {text}").parse::<Table>().ok();
            let advice = r#"write a list as in the file, like [{ name = "fast", shards = 1 }]"#;
            table.and_then(|mut table| table.remove(key)).ok_or_else(|| advice.to_owned())
        }
        Value::Array(elements) => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            match elements.first() {
                None if !NUMBERS.contains(&key) => Ok(texts(parts)),
                Some(Value::String(_)) => Ok(texts(parts)),
                _ => parts
                    .map(integer)
                    .collect::<Result<_, _>>()
                    .map(Value::Array)
                    .map_err(|_| "write a comma-separated list of integers".to_owned()),
            }
        }
        _ => Ok(Value::String(text.into())),
    }
}

/// Returns an error if the variable was probably meant as a setting.
fn refuse_near(
    variable: &str,
    text: &str,
    known: &Table,
    settings: &[Setting<'_>],
) -> Result<(), ConfigError> {
    let name = variable.strip_prefix(PREFIX).unwrap_or(variable);
    // Container platforms create variables with such names for their services.
    if ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
        || name.ends_with("_PORT") && text.contains("://")
    {
        return Ok(());
    }
    // The variable starts with the name of a section or setting: `CORELOG_LOG_SIZE`, `CORELOG_DATA_DIR`.
    let begins_so = known.keys().any(|key| {
        let rest = name.strip_prefix(&key.to_uppercase());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
    });
    let nearest = settings
        .iter()
        .map(|setting| (levenshtein(variable, &setting.variable), &setting.variable))
        .min();
    // If the variable consists of a full setting name plus a suffix, assume that it refers to that setting, even if
    // another setting's name is a closer match.
    let with_suffix =
        settings.iter().find(|setting| variable.starts_with(&format!("{}_", setting.variable)));
    let nearest = with_suffix.map(|setting| (0, &setting.variable)).or(nearest);
    let nearest = nearest.filter(|(letters, _)| begins_so || is_near(*letters, name));
    // The variable names a setting but omits the section. `CORELOG_BROKER` is exempt, because it belongs to the command
    // line client.
    let section_lost = settings.iter().find(|it| name != "BROKER" && it.key.to_uppercase() == name);
    let meant = section_lost.map(|it| &it.variable).or(nearest.map(|(_, variable)| variable));
    meant.map_or(Ok(()), |meant| {
        fail(format!("Unknown variable `{variable}`: did you mean `{meant}`?"))
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    fn load(text: &str, variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let owned = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        Config::load(text, owned)
    }

    #[test]
    fn every_setting_has_a_unique_variable() {
        let known = super::super::known_keys();
        let settings = settings(&known);
        let names: std::collections::BTreeSet<_> =
            settings.iter().map(|setting| &setting.variable).collect();
        assert_eq!(names.len(), settings.len());
        assert!(names.contains(&"CORELOG_LOG_SEGMENT_BYTES".to_owned()));
        assert!(settings.len() > 15, "all of them were seen");
    }

    #[test]
    fn variables_override_the_file_and_keep_other_settings() {
        let file = "listen = \"127.0.0.1:1\"\n[log]\nsegment_bytes = 65536\nlanes_per_shard = 3\n";
        let config = load(
            file,
            &[
                ("CORELOG_LISTEN", "127.0.0.1:9"),
                ("CORELOG_LOG_SEGMENT_BYTES", "131072"),
                ("CORELOG_MEMORY_SHARD_BYTES", "536870912"),
                ("CORELOG_DATA", "/a, /b"),
                ("CORELOG_CORES", "0,1"),
                ("CORELOG_CLUSTER_ID", "0123456789abcdef0123456789abcdef"),
                ("CORELOG_CLUSTER_BROKER", "2"),
                ("CORELOG_CLUSTER_JOIN", "true"),
                ("CORELOG_CLUSTER_BALANCE_LEADERS", "false"),
                ("CORELOG_CLUSTER_BROKERS", "1@a:7420, 2@b:7420"),
            ],
        )
        .expect("good");
        assert_eq!(config.listen.port(), 9);
        assert_eq!((config.log.segment_bytes, config.log.lanes_per_shard), (131_072, 3));
        assert_eq!(config.memory.shard_bytes, 512 << 20);
        assert_eq!(config.data, [PathBuf::from("/a"), PathBuf::from("/b")]);
        assert_eq!(config.cores, [0, 1]);
        assert_eq!((config.cluster.id.len(), config.cluster.broker), (32, 2));
        assert_eq!(config.cluster.brokers, ["1@a:7420", "2@b:7420"]);
        assert!(config.cluster.join && !config.cluster.balance_leaders);
    }

    #[test]
    fn misspelled_variable_is_rejected_with_a_suggestion() {
        for (variable, meant) in [
            ("CORELOG_LISEN", "CORELOG_LISTEN"),
            ("CORELOG_SEGMENT_BYTES", "CORELOG_LOG_SEGMENT_BYTES"),
            ("CORELOG_LOG_SEGMENT_BYTE", "CORELOG_LOG_SEGMENT_BYTES"),
            ("CORELOG_CLUSTER", "CORELOG_CLUSTER_ID"),
            ("CORELOG_REPLICAS", "CORELOG_CLUSTER_REPLICAS"),
            ("CORELOG_LISTEN_ADDR", "CORELOG_LISTEN"),
            ("CORELOG_LISTEN_PORT", "CORELOG_LISTEN"),
            ("CORELOG_DATA_DIR", "CORELOG_DATA"),
            ("CORELOG_NETWORK_FRAME_MAX", "CORELOG_NETWORK_FRAME_BYTES_MAX"),
        ] {
            let error = load("", &[(variable, "1")]).expect_err(variable);
            let expected = format!("Unknown variable `{variable}`: did you mean `{meant}`?");
            assert_eq!(error.0, expected);
        }
    }

    #[test]
    fn short_variable_sets_the_log_level_unless_the_long_one_does() {
        let level = |variables| load("log_level = 'warn'", variables).expect("valid").log_level;
        assert_eq!(level(&[("CORELOG_LOG", "debug")]), "debug");
        assert_eq!(level(&[("CORELOG_LOG_LEVEL", "error"), ("CORELOG_LOG", "debug")]), "error");
    }

    #[test]
    fn unrelated_variables_are_ignored() {
        let others = [
            ("CORELOG_BROKER", "127.0.0.1:7420"),
            ("CORELOG_LAYOUT", "/etc/corelog/layout.toml"),
            ("CORELOG_PORT", "tcp://10.0.0.1:7420"),
            ("CORELOG_PORT_7420_TCP", "tcp://10.0.0.1:7420"),
            ("CORELOG_SERVICE_HOST", "10.0.0.1"),
            ("CORELOG_CLUSTER_SERVICE_HOST", "10.0.0.1"),
            ("CORELOG_DATA_PORT", "tcp://10.0.0.1:7420"),
            ("PATH", "/bin"),
        ];
        assert_eq!(load("", &others), Ok(Config::default()));
    }

    #[test]
    fn wrong_value_error_names_the_variable() {
        for (variable, text, part) in [
            ("CORELOG_SHARDS", "two", "`CORELOG_SHARDS` is \"two\": write a whole number."),
            ("CORELOG_SHARDS", "-1", "`CORELOG_SHARDS` is \"-1\": "),
            ("CORELOG_CORES", "0,x", "`CORELOG_CORES` is \"0,x\": write a comma-separated list"),
            (
                "CORELOG_CLUSTER_JOIN",
                "yes",
                "`CORELOG_CLUSTER_JOIN` is \"yes\": write true or false.",
            ),
            ("CORELOG_LISTEN", "nowhere", "`CORELOG_LISTEN` is \"nowhere\": "),
            ("CORELOG_LOG_SEGMENT_BYTES", "1", "`log.segment_bytes` is 1: choose a value from"),
        ] {
            let error = load("", &[(variable, text)]).expect_err(variable);
            assert!(error.0.contains(part), "{error}");
        }
    }
}
