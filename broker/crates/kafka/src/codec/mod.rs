//! Kafka's encoding of values. Integers are big-endian.
//!
//! Starting at a certain version, each API is flexible: lengths are varints, and each struct ends with a list of tagged
//! fields. A [`Reader`] or [`Writer`] knows the version, so that a [`Field`] has one implementation for all versions.

mod fields;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use fields::{Field, Nullable, Records, Uuid};
pub use reader::{DecodeError, Reader};
pub use writer::{Encoded, Writer};

/// A version of one API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Version {
    pub number: i16,
    pub is_flexible: bool,
}

/// Declares structs with their encoding. Each field is `name: Type`, followed by these parts where they apply:
///
/// | part | meaning | without it |
/// | --- | --- | --- |
/// | `= VALUE` | the value in the versions that lack the field | the type's default |
/// | `, in RANGE` | the versions that have the field | all |
/// | `, null in RANGE` | the versions in which an `Option` may be `None` | all |
/// | `, tag NUMBER` | a tagged field, sent only if it differs from its default | an ordinary field |
macro_rules! structs {
    ($($name:ident { $(
        $field:ident: $type:ty $(= $default:expr)?
            $(, in $versions:expr)? $(, null in $nullable:expr)? $(, tag $tag:literal)?;
    )* })*) => {$(
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name {
            $(pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: structs!(@default $type $(, $default)?),)* }
            }
        }

        impl $crate::codec::Field for $name {
            fn read(reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                let mut value = Self::default();
                $(if structs!(@is_ordinary $($tag)?) $(&& reader.is_in($versions))? {
                    value.$field = reader.read()?;
                    $(if value.$field.is_none() && !reader.is_in($nullable) {
                        return Err($crate::codec::DecodeError::UnexpectedNull);
                    })?
                })*
                reader.tagged_fields(|_tag, _reader| {
                    $(structs!(@read_tagged value.$field, _tag, _reader, [$($versions)?] [$($tag)?]);)*
                    Ok(())
                })?;
                Ok(value)
            }

            fn write(&self, writer: &mut $crate::codec::Writer) {
                $(if structs!(@is_ordinary $($tag)?) $(&& writer.is_in($versions))? {
                    structs!(@write self.$field, writer $(, $nullable)?);
                })*
                writer.tagged_fields(|_tagged| {
                    $(structs!(
                        @write_tagged self.$field, _tagged, structs!(@default $type $(, $default)?),
                        [$($versions)?] [$($tag)?]
                    );)*
                });
            }
        }
    )*};
    (@default $type:ty) => { <$type>::default() };
    (@default $type:ty, $default:expr) => { $default };
    (@is_ordinary) => { true };
    (@is_ordinary $tag:literal) => { false };
    (@write $value:expr, $writer:ident) => { $writer.write(&$value) };
    (@write $value:expr, $writer:ident, $nullable:expr) => { $writer.write_null_in(&$value, $nullable) };
    (@read_tagged $value:expr, $found:ident, $reader:ident, [$($versions:expr)?] []) => {};
    (@read_tagged $value:expr, $found:ident, $reader:ident, [$($versions:expr)?] [$tag:literal]) => {
        if $found == $tag $(&& $reader.is_in($versions))? {
            $value = $reader.read()?;
        }
    };
    (@write_tagged $value:expr, $tagged:ident, $default:expr, [$($versions:expr)?] []) => {};
    (@write_tagged $value:expr, $tagged:ident, $default:expr, [$($versions:expr)?] [$tag:literal]) => {
        if $value != $default $(&& $tagged.is_in($versions))? {
            $tagged.add($tag, &$value);
        }
    };
}
pub(crate) use structs;
