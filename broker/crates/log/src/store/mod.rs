//! The files of the log.

pub mod disk_copy;
pub mod footer;
pub mod manifest;
pub mod part_reader;
pub mod prepare;
pub mod reserve;
pub mod segment;
pub mod segments;
