#![doc = include_str!("../README.md")]
#![deny(missing_docs)]

mod builder;
mod error;
mod list;
mod replica;
mod store;
mod watch;

pub use self::builder::Builder;
pub use self::error::Error;
pub use self::list::List;
pub use self::store::{Completeness, Conflict, Store};
pub use self::watch::Watch;
