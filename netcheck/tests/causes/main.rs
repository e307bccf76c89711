#![expect(clippy::unwrap_used, reason = "in a test a panic is the report")]

#[cfg(target_os = "linux")]
mod lab;
mod loopback;
#[cfg(target_os = "linux")]
mod namespaces;
mod table;
