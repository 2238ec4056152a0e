//! Has no code. Its manifest switches on the features that the workspace needs of shared dependencies.
