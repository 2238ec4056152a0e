//! The macros that turn the table in `kinds.rs` into types. They generate only `match` expressions, with one short arm
//! for each row.

/// Marks a read-only request.
pub(super) const READS: bool = true;
/// Marks a request that may change state.
pub(super) const CHANGES: bool = false;

/// Defines an enum of messages. Rows marked `READS` or `CHANGES` are requests. An enum of requests also gets an
/// `is_read_only` method.
macro_rules! any_of {
    ($(#[$doc:meta])* $enum:ident { $( $variant:ident($name:ident); )* }) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(missing_docs, reason = "each variant is documented by its message")]
        #[allow(clippy::large_enum_variant, reason = "a message lives only until it is handled")]
        pub enum $enum {
            $( $variant($name), )*
        }

        impl $enum {
            /// Reads the control part of a frame. Fails if the kind is not in this enum.
            pub fn decode(kind: FrameKind, control: &[u8]) -> Result<Self, MalformedError> {
                match kind {
                    $( FrameKind::$name => $name::decode(control).map(Self::$variant), )*
                    _ => Err(MalformedError::new("a frame of the wrong kind")),
                }
            }

            /// Returns the wrapped message, for an [`Encoder`].
            #[must_use]
            pub fn as_any(&self) -> AnyMessage<'_> {
                match self {
                    $( Self::$variant(message) => message.as_any(), )*
                }
            }

            /// Appends the frame to `out`.
            pub fn encode(&self, correlation: u64, out: &mut Vec<u8>) {
                Encoder::new().append_any(self.as_any(), correlation, out);
            }
        }
    };
    ($(#[$doc:meta])* $enum:ident {
        $( $variant:ident($name:ident), $mark:ident $(if $field:ident is $value:tt)?; )*
    }) => {
        any_of! { $(#[$doc])* $enum { $( $variant($name); )* } }

        impl $enum {
            /// Whether the request is read-only, and therefore safe to send twice.
            #[must_use]
            pub fn is_read_only(&self) -> bool {
                match self {
                    $(
                        Self::$variant($name { $( $field: $value, )? .. }) => $mark,
                        $( Self::$variant($name { $field: _value, .. }) => !$mark, )?
                    )*
                }
            }
        }
    };
}

/// Expands the table of frame kinds. The first rule defines `FrameKind`, and the second defines everything related to
/// requests.
macro_rules! frame_kinds {
    (@enum $( $(#[$doc:meta])* $name:ident = $number:literal; )*) => {
        /// Type of a frame.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum FrameKind {
            $( $(#[$doc])* $name = $number, )*
        }

        impl FrameKind {
            pub(crate) const COUNT: usize = [$( $number, )*].len();

            /// Returns the kind with this number, or `None` if it is unknown to this version.
            #[inline]
            pub const fn from_wire(value: u8) -> Option<Self> {
                match value {
                    $( $number => Some(Self::$name), )*
                    _ => None,
                }
            }

            /// Name of the kind, as in the documentation.
            pub const fn name(self) -> &'static str {
                match self {
                    $( Self::$name => stringify!($name), )*
                }
            }
        }
    };
    (
        admin { $(
            $call:ident = $call_number:literal => $answer:ident = $answer_number:literal,
            $call_mark:ident $(if $call_field:ident is $call_value:tt)?;
        )* }
        families { $(
            $(#[$requests_doc:meta])*
            $family:ident: $requests:ident { $(
                $variant:ident: $request:ident = $number:literal => $its_reply:ident,
                $mark:ident $(if $field:ident is $value:tt)?;
            )* }
            $(#[$replies_doc:meta])*
            $replies:ident { $( $reply_variant:ident: $reply:ident = $reply_number:literal; )* }
        )* }
        others { $($others:tt)* }
    ) => {
        frame_kinds! {
            @enum
            $($others)*
            $(
                #[doc = concat!("The request [`", stringify!($call), "`].")]
                $call = $call_number;
                #[doc = concat!("The reply [`", stringify!($answer), "`].")]
                $answer = $answer_number;
            )*
            $(
                $( #[doc = concat!("The request [`", stringify!($request), "`].")] $request = $number; )*
                $( #[doc = concat!("The reply [`", stringify!($reply), "`].")] $reply = $reply_number; )*
            )*
        }

        /// Names the enum that decodes a request.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum RequestFamily {
            /// Any request about topics, users, the cluster or a broker.
            Admin,
            $( $(#[$requests_doc])* $family, )*
        }

        impl FrameKind {
            /// The family of a request. `None` for replies, batches, and frames of the session or between brokers.
            pub const fn request_family(self) -> Option<RequestFamily> {
                match self {
                    $( Self::$call )|* => Some(RequestFamily::Admin),
                    $( $( Self::$request )|* => Some(RequestFamily::$family), )*
                    _ => None,
                }
            }

            /// The frame kind of the reply to a successful request. `None` for kinds without a [`RequestFamily`].
            pub const fn reply(self) -> Option<Self> {
                match self {
                    $( Self::$call => Some(Self::$answer), )*
                    $( $( Self::$request => Some(Self::$its_reply), )* )*
                    _ => None,
                }
            }
        }

        $(
            any_of! { $(#[$requests_doc])* $requests { $( $variant($request), $mark $(if $field is $value)?; )* } }
            any_of! { $(#[$replies_doc])* $replies { $( $reply_variant($reply); )* } }
        )*

        any_of! {
            /// Any request about topics, users, the cluster or a broker.
            AdminCall { $( $call($call), $call_mark $(if $call_field is $call_value)?; )* }
        }

        any_of! {
            /// The reply to the [`AdminCall`] of the same name.
            AdminAnswer { $( $call($answer); )* }
        }

        $(
            impl Call for $call {
                type Reply = $answer;

                fn into_call(self) -> AdminCall {
                    AdminCall::$call(self)
                }

                fn reply_in(answer: AdminAnswer) -> Option<$answer> {
                    let AdminAnswer::$call(reply) = answer else { return None };
                    Some(reply)
                }
            }
        )*

        /// `match_admin_call!(call, request => expression)` is a `match` with this arm for each variant of `AdminCall`.
        /// With this macro, another crate can require that every request type implements a trait of that crate.
        #[macro_export]
        macro_rules! match_admin_call {
            ($any:expr, $inner:ident => $arm:expr) => {
                match $any {
                    $( $crate::message::AdminCall::$call($inner) => $arm, )*
                }
            };
        }
    };
}

pub(super) use any_of;
pub(super) use frame_kinds;
