//! A running replica: the engine with storage, sockets and TLS. [`Node`] starts one, and [`handle::Handle`] reads and
//! writes its documents.

#![deny(missing_docs)]

pub mod address;
mod compat;
mod discovery;
mod driver;
pub mod endpoint;
pub mod handle;
pub mod hooks;
pub mod hosts;
pub mod links;
#[doc(hidden)]
pub mod marks;
pub mod net;
pub mod netcheck;
mod node;
pub mod ordered;
#[doc(hidden)]
pub mod os;
pub mod quiet;
#[doc(hidden)]
pub mod sandbox;
pub mod storage;
#[doc(hidden)]
pub mod tasks;
pub mod text;
pub mod tls;
pub mod transitions;
pub mod tunnels;
pub mod websocket;

pub use self::driver::Stop;
#[doc(hidden)]
pub use self::node::system_wall;
pub use self::node::{Node, NodeOptions, OpenError};
