//! Compares two configurations, setting by setting.

use toml::{Table, Value};

use super::Config;

impl Config {
    /// The names of the settings that differ in `new` and whose changes require a restart.
    pub fn changes_that_need_restart(&self, new: &Self) -> Vec<String> {
        let new = Self { log_level: self.log_level.clone(), ..new.clone() };
        let (old, new) = (settings(self), settings(&new));
        let changed = new.into_iter().filter(|setting| !old.contains(setting));
        changed.map(|(name, _)| name).collect()
    }
}

/// Each setting under its full name, such as `log.flush`.
fn settings(config: &Config) -> Vec<(String, Value)> {
    let mut settings = Vec::new();
    // Serialization does not fail, because any value that can be read from a file can also be serialized.
    for (key, value) in Table::try_from(config).unwrap_or_default() {
        match value {
            Value::Table(section) => settings
                .extend(section.into_iter().map(|(name, value)| (format!("{key}.{name}"), value))),
            value => settings.push((key, value)),
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_changed_settings_but_the_log_level_are_named() {
        let new = Config::parse("log_level = 'debug'\nshards = 1\ncluster.rack = 'a'").unwrap();
        let mut names = Config::default().changes_that_need_restart(&new);
        names.sort();
        assert_eq!(names, ["cluster.rack", "shards"]);
    }
}
