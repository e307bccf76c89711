//! Editing, merging, the gate and malformed changes.

mod arrays;
mod both_paths;
mod compacting;
mod convergence;
mod creating;
mod editing;
mod first;
mod flat;
mod forged;
mod gate;
mod genesis;
mod histories;
mod hostile;
mod laws;
mod merging;
mod plain;
mod plain_replica;
mod retries;
