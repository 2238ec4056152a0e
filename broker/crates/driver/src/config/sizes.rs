//! Sizes with a unit, such as "256MiB". Every setting with `bytes` in its name accepts such a size instead of a number.

use bytesize::ByteSize;
use toml::{Table, Value};

use super::ConfigError;

/// The advice appended to the error for a size that cannot be parsed.
pub const ADVICE: &str = "write a number of bytes, or a size such as \"256MiB\"";

pub fn is_size(key: &str) -> bool {
    key.split('_').any(|word| word == "bytes")
}

pub fn parse(text: &str) -> Option<Value> {
    let ByteSize(bytes) = text.trim().parse().ok()?;
    Some(Value::Integer(bytes.try_into().ok()?))
}

/// In a configuration file's table, replaces each size with its number of bytes.
pub fn replace_with_numbers(table: &mut Table, section: &str) -> Result<(), ConfigError> {
    for (key, value) in table {
        match value {
            Value::Table(inner) => replace_with_numbers(inner, &format!("{key}."))?,
            Value::String(text) if is_size(key) => {
                let error = || ConfigError(format!("`{section}{key}` is {text:?}: {ADVICE}."));
                *value = parse(text).ok_or_else(error)?;
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn sizes_have_units_in_the_file_in_the_layout_and_in_variables() {
        let file = "free_bytes_min = '2 GB'\nlog.segment_bytes = '256MiB'";
        let variable = ("CORELOG_NETWORK_FRAME_BYTES_MAX".to_owned(), "2MiB".to_owned());
        let config = Config::load_with_layout(file, "memory.shard_bytes = '1GiB'", [variable])
            .expect("valid");
        assert_eq!((config.free_bytes_min, config.log.segment_bytes), (2_000_000_000, 256 << 20));
        assert_eq!((config.memory.shard_bytes, config.network.frame_bytes_max), (1 << 30, 2 << 20));
    }
}
