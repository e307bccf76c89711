//! Editing, merging, the gate and malformed changes.

mod arrays;
mod both_paths;
mod branches;
mod compacting;
mod convergence;
mod creating;
mod editing;
mod files;
mod first;
mod forged;
mod gate;
mod genesis;
mod histories;
mod hostile;
mod kept_arrays;
mod laws;
mod library;
mod long_lists;
mod merging;
mod plain;
mod plain_replica;
mod pruning;
mod retries;
mod rewrites;
mod shortcuts;
