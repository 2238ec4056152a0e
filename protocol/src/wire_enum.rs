//! Defines an enum together with its wire numbers and names, so that each variant is listed only once.

/// Defines an enum that is encoded as one byte. Each row has the form `Variant = number,`.
///
/// If the rows have the form `Variant = number => "name",`, the enum also gets `name` and `Display`.
#[macro_export]
macro_rules! wire_enum {
    ($(#[$attribute:meta])* pub enum $enum:ident {
        $( $(#[$doc:meta])* $variant:ident = $number:literal, )*
    }) => {
        $(#[$attribute])*
        #[repr(u8)]
        pub enum $enum {
            $( $(#[$doc])* $variant = $number, )*
        }

        impl $enum {
            /// All values, ordered by number.
            pub const ALL: [Self; [$( $number, )*].len()] = [$( Self::$variant, )*];

            /// Returns the value with this number, or `None` if it is unknown to this version.
            #[inline]
            pub const fn from_wire(number: u8) -> Option<Self> {
                match number {
                    $( $number => Some(Self::$variant), )*
                    _ => None,
                }
            }

            /// The number that stands for this value on the wire.
            #[inline]
            pub const fn to_wire(self) -> u8 {
                self as u8
            }
        }
    };
    ($(#[$attribute:meta])* pub enum $enum:ident {
        $( $(#[$doc:meta])* $variant:ident = $number:literal => $name:literal, )*
    }) => {
        wire_enum! { $(#[$attribute])* pub enum $enum { $( $(#[$doc])* $variant = $number, )* } }

        impl $enum {
            /// The name that users read and write.
            pub const fn name(self) -> &'static str {
                match self { $( Self::$variant => $name, )* }
            }
        }

        impl std::fmt::Display for $enum {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

pub(crate) use wire_enum;
