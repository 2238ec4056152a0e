//! Converts between message structs and their flatbuffers tables, field by field.

use flatbuffers::{FlatBufferBuilder, Follow, ForwardsUOffset, Vector, WIPOffset};

use super::{
    AckAction, Assigner, BucketAction, BucketIntegrity, BucketState, EditAction, GroupState,
    HealingState, LaneAddress, LeaseEnd, MoveAction, MovePhase, PendingState, Severity,
    SlowOutcome, TransactionState,
};
use crate::ids::{
    BrokerId, Epoch, LaneId, NameTag, Offset, PartitionId, ProducerId, ShardId, TopicId,
};
use crate::malformed::MalformedError;

/// A type that a field of a table can have.
pub(super) trait Field: Sized {
    /// Result of the generated accessor.
    type Read<'a>;
    /// Argument of the generated builder.
    type Written<'a>;

    fn read(value: Self::Read<'_>) -> Result<Self, MalformedError>;
    fn write<'a>(&self, builder: &mut FlatBufferBuilder<'a>) -> Self::Written<'a>;
}

/// A struct with the same fields as a table.
pub(super) trait Mirror: Sized {
    type Table<'a>: Follow<'a, Inner = Self::Table<'a>> + 'a;

    fn from_table(table: Self::Table<'_>) -> Result<Self, MalformedError>;
    fn to_table<'a>(&self, builder: &mut FlatBufferBuilder<'a>) -> WIPOffset<Self::Table<'a>>;
}

macro_rules! field {
    ([$($generics:tt)*] $type:ty, $in:ty, $out:ty, |$value:ident| $read:expr, |$own:ident, $builder:tt| $write:expr) => {
        impl<$($generics)*> Field for $type {
            type Read<'a> = $in;
            type Written<'a> = $out;

            fn read($value: Self::Read<'_>) -> Result<Self, MalformedError> {
                $read
            }

            fn write<'a>(&self, $builder: &mut FlatBufferBuilder<'a>) -> Self::Written<'a> {
                let $own = self;
                $write
            }
        }
    };
}

type List<'a, T> = Vector<'a, ForwardsUOffset<T>>;

const UNKNOWN_VARIANT: MalformedError = MalformedError::new("unknown enum value");

/// Lets enums that are defined with `wire_enum!` be fields.
macro_rules! enum_fields {
    ($( $enum:ty, )*) => { $(
        field!([] $enum, u8, u8, |value| Self::from_wire(value).ok_or(UNKNOWN_VARIANT), |own, _| own.to_wire());
    )* };
}

enum_fields! {
    AckAction, Assigner, BucketAction, BucketIntegrity, BucketState, EditAction, GroupState,
    HealingState, MoveAction, MovePhase, PendingState, Severity, SlowOutcome, TransactionState,
}

field!([] bool, bool, bool, |value| Ok(value), |own, _| *own);
field!([] Option<bool>, Option<bool>, Option<bool>, |value| Ok(value), |own, _| *own);
field!([] Option<u64>, Option<u64>, Option<u64>, |value| Ok(value), |own, _| *own);
field!([] u8, u8, u8, |value| Ok(value), |own, _| *own);
field!([] i32, i32, i32, |value| Ok(value), |own, _| *own);
field!([] u16, u16, u16, |value| Ok(value), |own, _| *own);
field!([] u32, u32, u32, |value| Ok(value), |own, _| *own);
field!([] i64, i64, i64, |value| Ok(value), |own, _| *own);
field!([] u64, u64, u64, |value| Ok(value), |own, _| *own);
field!([] PartitionId, u32, u32, |value| Ok(Self(value)), |own, _| own.0);
field!([] LaneId, u32, u32, |value| Ok(Self(value)), |own, _| own.0);
field!([] TopicId, u32, u32, |value| Ok(Self(value)), |own, _| own.0);
field!([] Option<TopicId>, Option<u32>, Option<u32>, |value| Ok(value.map(TopicId)), |own, _| own.map(|id| id.0));
field!(
    [] NameTag, u8, u8,
    |value| Self::from_wire(value).ok_or(MalformedError::new("name tag above 7")),
    |own, _| own.to_wire()
);
field!(
    [] Vec<TopicId>, Option<Vector<'a, u32>>, Option<WIPOffset<Vector<'a, u32>>>,
    |value| Ok(value.iter().flatten().map(TopicId).collect()),
    |own, builder| Some(builder.create_vector_from_iter(own.iter().map(|id| id.0)))
);
field!([] Offset, u64, u64, |value| Ok(Self(value)), |own, _| own.0);
field!([] Epoch, u64, u64, |value| Ok(Self(value)), |own, _| own.0);
field!([] ProducerId, u64, u64, |value| Ok(Self(value)), |own, _| own.0);
field!([] BrokerId, u32, u32, |value| Ok(Self(value)), |own, _| own.0);
field!([] ShardId, u16, u16, |value| Ok(Self(value)), |own, _| own.0);
field!(
    [] Option<Vec<u8>>, Option<Vector<'a, u8>>, Option<WIPOffset<Vector<'a, u8>>>,
    |value| Ok(value.map(|it| it.bytes().to_vec())),
    |own, builder| Some(builder.create_vector(own.as_deref()?))
);
field!(
    [] Vec<u32>, Option<Vector<'a, u32>>, Option<WIPOffset<Vector<'a, u32>>>,
    |value| Ok(value.iter().flatten().collect()),
    |own, builder| (!own.is_empty()).then(|| builder.create_vector(own))
);
field!(
    [] Vec<LeaseEnd>, Option<Vector<'a, u8>>, Option<WIPOffset<Vector<'a, u8>>>,
    |value| {
        value.iter().flatten().map(|number| LeaseEnd::from_wire(number).ok_or(UNKNOWN_VARIANT)).collect()
    },
    |own, builder| {
        (!own.is_empty()).then(|| builder.create_vector_from_iter(own.iter().map(|end| *end as u8)))
    }
);
field!(
    [] String, Option<&'a str>, Option<WIPOffset<&'a str>>,
    |value| Ok(value.unwrap_or_default().to_owned()),
    |own, builder| (!own.is_empty()).then(|| builder.create_string(own))
);
field!(
    [] Vec<String>, Option<List<'a, &'a str>>, Option<WIPOffset<List<'a, &'a str>>>,
    |value| Ok(value.iter().flatten().map(str::to_owned).collect()),
    |own, builder| {
        let texts: Vec<_> = own.iter().map(|text| builder.create_string(text)).collect();
        Some(builder.create_vector(&texts))
    }
);
field!(
    [] Option<Vec<PartitionId>>, Option<Vector<'a, u32>>, Option<WIPOffset<Vector<'a, u32>>>,
    |value| Ok(value.map(|ids| ids.iter().map(PartitionId).collect())),
    |own, builder| Some(builder.create_vector_from_iter(own.as_ref()?.iter().map(|id| id.0)))
);
field!(
    [] LaneAddress, Option<<Self as Mirror>::Table<'a>>, Option<WIPOffset<<Self as Mirror>::Table<'a>>>,
    |value| Self::from_table(value.ok_or(MalformedError::new("move: no lane"))?),
    |own, builder| Some(own.to_table(builder))
);
field!(
    [T: Mirror] Option<T>, Option<T::Table<'a>>, Option<WIPOffset<T::Table<'a>>>,
    |value| value.map(T::from_table).transpose(),
    |own, builder| Some(own.as_ref()?.to_table(builder))
);
field!(
    [T: Mirror] Vec<T>, Option<List<'a, T::Table<'a>>>, Option<WIPOffset<List<'a, T::Table<'a>>>>,
    |value| value.iter().flatten().map(T::from_table).collect(),
    |own, builder| {
        let tables: Vec<_> = own.iter().map(|item| item.to_table(builder)).collect();
        Some(builder.create_vector(&tables))
    }
);
field!(
    [T: Mirror] Option<Vec<T>>, <Vec<T> as Field>::Read<'a>, <Vec<T> as Field>::Written<'a>,
    |value| value.is_some().then(|| <Vec<T>>::read(value)).transpose(),
    |own, builder| own.as_ref()?.write(builder)
);

/// Defines structs that mirror the tables of the same names. The rules that follow `where` are checked during decoding.
/// `= value` sets a field's value in `Default`, and has no meaning on the wire. `as present` writes a string even if it
/// is empty, as the oldest messages do. Readers treat an empty string and an absent one alike.
macro_rules! tables {
    (@default) => { Default::default() };
    (@default $value:expr) => { $value };
    (@write $value:expr, $builder:ident) => { $value.write($builder) };
    (@write $value:expr, $builder:ident, present) => { Some($builder.create_string(&$value)) };
    ($(
        $(#[$doc:meta])*
        $name:ident, $args:ident {
            $( $(#[$field_doc:meta])* $field:ident: $type:ty $(as $form:ident)? $(= $default:expr)?, )*
        }
        $( where $it:ident { $( $rule:expr => $reason:literal, )* } )?;
    )*) => { $(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub struct $name {
            $( $(#[$field_doc])* pub $field: $type, )*
        }

        impl $name {
            /// Checks the bounds of the fields, as the receiver does. Nested tables have their own check.
            pub fn check(&self) -> Result<(), MalformedError> {
                $( let $it = self; $( check($rule, $reason)?; )* )?
                Ok(())
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $( $field: tables!(@default $($default)?), )* }
            }
        }

        impl Mirror for $name {
            type Table<'a> = wire::$name<'a>;

            fn from_table(table: wire::$name<'_>) -> Result<Self, MalformedError> {
                let value = Self { $( $field: <$type as Field>::read(table.$field())?, )* };
                value.check().map(|()| value)
            }

            fn to_table<'a>(&self, builder: &mut FlatBufferBuilder<'a>) -> WIPOffset<wire::$name<'a>> {
                let args = wire::$args { $( $field: tables!(@write self.$field, builder $(, $form)?), )* };
                wire::$name::create(builder, &args)
            }
        }
    )* };
}

/// Turns table-mirroring structs into messages. The number after a name limits how many nested tables that message may
/// contain.
macro_rules! messages {
    ($( $name:ident $(: $tables:expr)?, )*) => { $(
        impl $name {
            /// Reads a control part.
            pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
                // Give the verifier a higher limit than usual. The verifier counts a shared vtable once for each table
                // that uses it. An offset of 0 is encoded as an 8-byte table, which is smaller than its vtable, so the
                // count can far exceed the message's size.
                Self::from_table(read_root_within::<wire::$name>(control, TABLES_MAX $(+ $tables)?, 4)?)
            }
        }

        impl sealed::Table for $name {
            fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
                self.to_table(builder).as_union_value()
            }
        }

        message!($name);
    )* };
}

pub(super) use messages;
pub(super) use tables;
