//! The version of a binary, and the data that earlier releases have written.

mod fixtures;
mod upgrade;
mod version;
