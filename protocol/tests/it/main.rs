//! Tests of the bytes on the wire. `limits.rs` is a separate binary, since it replaces the allocator.

mod golden;
mod hostile;
#[path = "../support/mod.rs"]
mod support;
mod wire_page;
