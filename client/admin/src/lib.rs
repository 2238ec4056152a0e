//! Code that the command line and the web console share, so that both accept the same input and give the same answers.

#![forbid(unsafe_code)]

pub mod causes;
pub mod clients;
pub mod figures;
pub mod place;
pub mod shell;
pub mod topic;
pub mod units;
