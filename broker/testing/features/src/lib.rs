//! This crate has no code. Its manifest enables the features that the workspace needs from shared dependencies.
