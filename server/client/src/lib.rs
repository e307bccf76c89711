//! An async client for a knot cluster, with failover and causal tokens. It runs on tokio.
//!
//! ```
#![doc = include_str!("example.rs")]
//! ```
//!
//! [`Client::collection`] reads and writes documents, [`Client::changes`] follows the change feed, and
//! [`Client::call`] reaches every other route with the types of [`api`]. A [`Query`] selects documents by their
//! fields, and a [`Mirror`] keeps its result in memory.
//!
//! # Failover
//!
//! Every server of a cluster accepts reads and writes. The client uses the first ready server of its list, and stays
//! with it until a request fails. It then tries each other server once, as far as four laws allow:
//!
//! 1. **A read may go to any server.** After a lost connection, a timeout or a 5xx response, the client tries the next.
//! 2. **A write takes effect at most once.** The client tries the next server only if the write provably had no effect:
//!    it was never sent, or the server refused it for its zone or its causal token. If the write may have been applied,
//!    the call fails with [`ErrorKind::OutcomeUnknown`].
//! 3. **A client reads its own writes.** Once a write has returned, every later call of the client or its clones goes
//!    to a server that holds the write, or fails with [`ErrorKind::Behind`]. This includes writes that ran concurrently.
//! 4. **You control that guarantee.** You can export it, import it into another client, and drop it.
//!
//! After an unknown outcome, repeating the write is your decision. Give it an
//! [idempotency key](Write::idempotency_key), so that an increment counts once even if both attempts were applied:
//!
//! ```
//! # use knot_client::{Collection, Error, ErrorKind};
//! # async fn count(pages: Collection) -> Result<(), Error> {
//! let visit = || pages.increment("home", "/visits", 1).idempotency_key("visit-7f3a");
//! match visit().await {
//!     Err(error) if error.kind() == ErrorKind::OutcomeUnknown => visit().await?,
//!     other => other?,
//! };
//! # Ok(())
//! # }
//! ```
//!
//! The client never does this by itself, because a key does not make every repetition safe: earlier releases ignore it,
//! and a patch with an array index can name another element on another server.
//!
//! # Causal tokens
//!
//! A write reaches the other servers a moment after its response. The response carries a *causal token* that names the
//! write. A server that receives the token with a request waits up to five seconds for the write, and refuses the
//! request if it does not arrive. The client keeps and sends these tokens, which gives law 3.
//!
//! If a server is lost before it has replicated a write, no other server ever holds it, and every call fails with
//! [`ErrorKind::Behind`]. Wait for that server, or accept the loss with [`Client::drop_causal_token`].
//!
//! To let another process read your writes, hand it the token:
//!
//! ```
//! # use knot_client::{Client, Error};
//! # fn hand_over(writer: Client, reader: Client) -> Result<(), Error> {
//! let text = writer.causal_token().encode();
//! reader.import_causal_token(&text.parse()?);
//! # Ok(())
//! # }
//! ```
//!
//! Law 3 has these limits:
//!
//! | Case | What the client is sure to read |
//! |---|---|
//! | more than [`WRITES_REMEMBERED`] writes | the latest of them, and as many imported ones; use [`Write::replicas`] if older ones matter |
//! | a write that was cancelled, or whose outcome is unknown | nothing of that write |
//! | a load balancer as one URL | its writes of the document that it reads; in a list or feed, only the latest writes |
//! | a bulk write through [`Client::send`] | its last 16 documents, once you import the token of its last line |
//! | a server of a release without causal tokens | nothing: that server neither issues tokens nor waits for them |

#![deny(missing_docs)]

mod accounts;
mod builder;
mod causal;
mod choice;
mod client;
mod collection;
mod condition;
mod connection;
mod error;
mod events;
mod failover;
mod feed;
mod find;
mod mirror;
mod pool;
mod query;
mod request;
mod routing;
mod rules;
mod url;
mod write;
mod write_first;

pub use hyper::{Method, StatusCode};
pub use knot_api as api;

pub use self::builder::ClientBuilder;
pub use self::causal::{CausalToken, WRITES_REMEMBERED};
pub use self::client::{CALLS_MAX, Client};
pub use self::collection::{Collection, Pages, Versioned};
pub use self::condition::{Condition, Field, Sort};
pub use self::connection::{HttpConnection, RESPONSE_BYTES_MAX, StreamedBody};
pub use self::error::{Error, ErrorKind, ErrorResponse};
pub use self::events::{EventStream, EventStreamError, ServerEvent};
pub use self::failover::Failover;
pub use self::feed::{ChangeFeed, RECONNECTS_MAX};
pub use self::find::{FOUND_MAX, Find, KeyedDocument};
pub use self::mirror::{MIRROR_BYTES_MAX, Mirror, MirrorBuilder, MirrorStatus, MirrorView};
pub use self::query::Query;
pub use self::request::ApiRequest;
pub use self::routing::{HttpProxy, Routing, RoutingError};
pub use self::url::ServerUrl;
pub use self::write::{Write, Written};
