//! Checks the models exhaustively, and that each planted bug is found.

mod bucket;
mod cleaning;
mod moves;
mod planted;
mod protocol;
mod transactions;
