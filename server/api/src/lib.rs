//! The requests and responses of knot's HTTP API.
//!
//! The server encodes these types, generates its OpenAPI document from them, and the command line and `knot-client`
//! decode them. The crate performs no I/O and depends on no other crate of knot. Each module covers one
//! group of routes, and each type names the route that uses it. `docs/reference/http-api.md` describes the routes.
//!
//! ```
//! use knot_api::build;
//! use knot_api::cluster::{EvictionRequest, MemberList, MemberStatus};
//!
//! // The body of `POST /api/cluster/evict`.
//! let request = build!(EvictionRequest { name: Some("knot3".to_owned()) });
//! assert_eq!(serde_json::to_string(&request)?, r#"{"name":"knot3"}"#);
//!
//! // A response of `GET /api/cluster`.
//! let members: MemberList = serde_json::from_str(r#"{"data": [{"id": "01", "status": "alive"}], "total": 1}"#)?;
//! assert_eq!(members.data[0].status, MemberStatus::Alive);
//! # Ok::<(), serde_json::Error>(())
//! ```
//!
//! Times are RFC 3339 strings in UTC, unless a field says otherwise.
//!
//! # Other releases
//!
//! A client and its server can run different releases, and the types allow for that:
//!
//! | Difference | Result |
//! |---|---|
//! | A later server sends an unknown field. | The response ignores it. |
//! | A later server sends an unknown state. | The enum keeps the text in its variant `Other`. |
//! | An earlier server omits a field. | The response has the field's default value. |
//! | A request has a field that the server does not know. | The server responds with 400. |
//! | A later release of this crate adds a field. | Programs still compile, because they use [`build!`]. |
//!
//! Some lists take the type of their elements as a parameter. To keep the fields that this release does not know, read
//! the elements as JSON: `UserList<serde_json::Value>`.
//!
//! # Adding a type
//!
//! Mark every struct `#[non_exhaustive]` and derive `Default`. The other attributes have these purposes:
//!
//! | Attribute | Purpose |
//! |---|---|
//! | `serde(deny_unknown_fields)` on a request | A misspelled field is an error. |
//! | `serde(skip_serializing_if)` on a request's field | An earlier server accepts a request that leaves it unset. |
//! | `serde(default)` on a response | The response of an earlier server decodes. |
//! | `schemars(!default)` on a response | The OpenAPI document still lists the fields as required. |
//! | `schemars(rename)`, `serde(expecting)` | Generated clients and error messages keep a released name. |
//!
//! The order of a response's fields is their order on the wire, and doc comments become the descriptions in the OpenAPI
//! document.

#![deny(missing_docs)]

pub mod audit;
pub mod auth;
pub mod automerge;
pub mod backup;
pub mod batch;
pub mod bulk;
pub mod changes;
pub mod cluster;
pub mod documents;
pub mod error;
mod evolution;
mod exact;
pub mod factors;
pub mod feeds;
pub mod grants;
pub mod groups;
pub mod inside;
pub mod invitations;
pub mod leaves;
pub mod netcheck;
pub mod quarantine;
pub mod quotas;
pub mod recovery;
pub mod roles;
pub mod schemas;
mod secret;
pub mod shares;
pub mod sign_on;
pub mod spaces;
pub mod status;
pub mod store;
mod success;
pub mod templates;
pub mod tokens;
pub mod users;

pub use self::exact::ExactValue;
pub use self::secret::SecretText;
pub use self::success::Success;
