//! A layout is a second settings file, usually written by `corelog-tune plan`. It overrides the configuration file.
//! Its tables `[host]` and `[sizing]` belong to `corelog-tune`, and the broker skips them.

use toml::{Table, Value};

use super::{ConfigError, suggest};

/// Writes the settings of a layout into the table of a configuration file.
pub fn overlay(table: &mut Table, known: &Table, text: &str) -> Result<(), ConfigError> {
    let mut layout: Table = toml::from_str(text)
        .map_err(|error| ConfigError(format!("The layout is not valid TOML: {error}")))?;
    layout.remove("host");
    layout.remove("sizing");
    if let Some(unknown) = suggest::unknown_key(&layout, known) {
        return Err(ConfigError(format!("In the layout: {unknown}")));
    }
    if layout.contains_key("cores") {
        // Drop the configuration file's shard count, because keeping it could leave some of the layout's cores unused.
        table.remove("shards");
    }
    for (key, value) in layout {
        let merged = match (table.remove(&key), value) {
            (Some(Value::Table(mut section)), Value::Table(overrides)) => {
                section.extend(overrides);
                Value::Table(section)
            }
            (_, value) => value,
        };
        table.insert(key, merged);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, FlushMethod};

    #[test]
    fn layout_overrides_the_file_and_variables_override_the_layout() {
        let file = "shards = 1\n[log]\nsegment_bytes = 65536\nlanes_per_shard = 3";
        let layout = "cores = [2, 3]\nlog = { lanes_per_shard = 1, flush = 'dsync' }\n\
                      runtime.housekeeping_cores = [0]\nhost.client_cores = [1]";
        let variable = ("CORELOG_RUNTIME_HOUSEKEEPING_CORES".to_owned(), "4,5".to_owned());
        let config = Config::load_with_layout(file, layout, [variable]).expect("valid");
        assert_eq!((config.shards, config.cores), (0, vec![2, 3]));
        assert_eq!((config.log.segment_bytes, config.log.lanes_per_shard), (65_536, 1));
        assert_eq!(config.log.flush, FlushMethod::Dsync);
        assert_eq!(config.runtime.housekeeping_cores, [4, 5]);
    }

    #[test]
    fn unknown_key_is_attributed_to_the_layout() {
        let error = Config::load_with_layout("", "core = [1]", []).expect_err("unknown key");
        assert_eq!(error.0, "In the layout: Unknown setting `core`: did you mean `cores`?");
    }
}
