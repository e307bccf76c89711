//! Simulator hooks, passed only through [`run_server`](crate::run_server). The binary cannot enable them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use knot_domain::spaces::{Containers, Source};
use knot_engine::Faults;
use knot_engine::marks::Mark;
use knot_node::hooks::Hooks;
pub use knot_node::hooks::{Defect, Later};

use crate::wiring::Wiring;

/// The coverage marks of the crates above the engine.
#[doc(hidden)]
pub const MARKS: [&[Mark]; 2] = [knot_node::marks::MARKS, knot_domain::marks::MARKS];

/// What the simulator controls in a server. With these hooks, the server spawns no threads.
#[derive(Clone)]
pub struct Simulated {
    /// How long the next commit takes.
    pub commit_takes: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Adjusts the engine's configuration before the engine starts.
    pub tune: Arc<dyn Fn(&mut knot_engine::Config) + Send + Sync>,
    /// The planted bugs to enable in the engine.
    pub faults: Faults,
    /// The planted bug to enable outside the engine.
    pub defect: Option<Defect>,
    /// A simulated container runtime for spaces. With `None`, the server has no runtime.
    pub containers: Option<Arc<dyn Containers>>,
    /// Generates messages of a future protocol version after each frame.
    pub later: Option<Arc<dyn Fn() -> Later + Send + Sync>>,
}

impl Simulated {
    pub(crate) fn wiring(&self) -> Wiring {
        let Self { commit_takes, tune, faults, defect, containers, later } = self.clone();
        Wiring {
            hooks: Some(Hooks { commit_takes, faults, defect, later }),
            tune,
            hashes_inline: true,
            // The checkers account for every record by the request that wrote it.
            adds_starter_records: false,
            containers: containers.map(Source::Simulated),
            // Probes use real sockets.
            origin_check: None,
        }
    }
}

impl fmt::Debug for Simulated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulated").field("faults", &self.faults).field("defect", &self.defect).finish_non_exhaustive()
    }
}
