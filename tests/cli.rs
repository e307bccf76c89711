//! The commands of `knot`, as users and operators run them.

pub(crate) mod demo;
mod operate;
mod output;
mod render;
mod responses;
mod terminal;
mod tls;
