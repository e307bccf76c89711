//! The response of a write that returns no data.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of a write that returns no data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Done")]
#[non_exhaustive]
pub struct Success {
    /// Always true. A failed request has an error body instead.
    pub status: bool,
}

impl Success {
    /// The only value that a server sends.
    pub const OK: Self = Self { status: true };
}
