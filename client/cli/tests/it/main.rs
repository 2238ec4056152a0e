//! The CLI's integration tests. They form a single binary, since each binary has to link the broker. Only `latency/` is
//! separate, because its tests need a quiet machine.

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
mod topic_move;
mod transactions;
