//! The integration tests of the command line, as one program, since each program links the broker.
//! Only `latency/` stands apart: its tests need a quiet machine.

mod access;
mod accounts;
mod bucket;
mod cluster;
mod command_line;
mod operations;
mod profiles;
mod single;
mod slow_link;
mod support;
mod tokens;
mod topic_copy;
mod transactions;
