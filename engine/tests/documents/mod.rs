//! Editing, merging, the gate and malformed changes.

mod arrays;
mod compacting;
mod convergence;
mod creating;
mod editing;
mod first;
mod flat;
mod forged;
mod gate;
mod genesis;
mod hostile;
mod laws;
mod merging;
mod plain;
mod retries;
