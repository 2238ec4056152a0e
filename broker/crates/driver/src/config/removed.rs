//! Obsolete settings from earlier releases. They are ignored with a warning, so that an upgraded broker still starts.

use toml::{Table, Value};

use super::environment::PREFIX;

/// The section and key of each removed setting.
const REMOVED: [(&str, &str); 1] = [("runtime", "disk_wait_us_max")];

/// Removes these settings from the file and the environment. Returns their names as the operator wrote them.
pub fn take(file: &mut Table, variables: &mut Vec<(String, String)>) -> Vec<String> {
    let mut names = Vec::new();
    for (section, key) in REMOVED {
        if let Some(Value::Table(table)) = file.get_mut(section)
            && table.remove(key).is_some()
        {
            names.push(format!("{section}.{key}"));
        }
        let variable = format!("{PREFIX}{section}_{key}").to_uppercase();
        names.extend(variables.extract_if(.., |(name, _)| *name == variable).map(|(name, _)| name));
    }
    names
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn removed_setting_is_named_and_its_section_stays_in_force() {
        let variable = "CORELOG_RUNTIME_DISK_WAIT_US_MAX";
        let file = "[runtime]\ndisk_wait_us_max = 500\nspin_us = 7";
        let config = Config::load(file, [(variable.into(), "0".into())]).unwrap();
        assert_eq!(config.removed_settings, ["runtime.disk_wait_us_max", variable]);
        assert_eq!(config.runtime.spin_us, 7);
    }
}
