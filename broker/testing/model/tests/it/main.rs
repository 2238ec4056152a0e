//! Checks the models exhaustively, and that each planted bug is found.

mod cleaning;
mod planted;
mod protocol;
mod transactions;
