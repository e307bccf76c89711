//! Bulk writes, import and export, and the shared certificate.

mod api;
mod cells;
mod certificate;
mod commands;
mod envelopes;
mod foreign;
mod formats;
mod keys;
mod large;

fn numbered(count: usize) -> String {
    (0..count).map(|number| format!("{{\"id\":\"k{number:05}\",\"n\":{number}}}\n")).collect()
}
