//! Peer streams over WebSocket and TLS, for HTTPS-only networks.
//!
//! Sessions stay encrypted end to end, so a proxy that terminates TLS can neither read nor forge them. Message
//! boundaries have no meaning.

mod accept;
mod dial;
mod frames;
#[cfg(feature = "axum")]
mod switch;

pub use self::accept::{Arrival, Pipe};
pub use self::accept::{LeafUpgrade, Switched};
pub(crate) use self::dial::DialError;
pub use self::dial::Dialer;
#[doc(hidden)]
pub use self::dial::connect;
pub use self::dial::origin::{OriginError, OriginUrl};
pub use self::frames::WebSocket;
#[cfg(feature = "axum")]
pub use self::switch::{switch, switch_to_leaf};

/// The path at which peers open their WebSocket, after the prefix of the advertised address.
pub const PATH: &str = "/api/cluster/stream";
/// The path at which leaves open their WebSocket, after the prefix of the server's URL.
pub const LEAF_PATH: &str = "/api/leaves/stream";
