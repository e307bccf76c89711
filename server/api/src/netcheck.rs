//! Network checks. The response is the `Report` of the crate `knot-netcheck`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The largest [`NetcheckRequest::hold_s`] that a server accepts.
pub const HOLD_S_MAX: u64 = 3_600;

/// The body of `POST /api/cluster/netcheck`. `thorough`, `hold_s` and addresses outside the cluster require Manage
/// Cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NetcheckRequest {
    /// A member's name or id, or an address. Defaults to all peers.
    pub target: Option<String>,
    /// Collect every server's checks.
    pub all: bool,
    /// Measure loss and bandwidth precisely.
    pub thorough: bool,
    /// Keep idle connections open this long.
    #[schemars(range(max = HOLD_S_MAX))]
    pub hold_s: u64,
}
