//! Level 2: whole servers on a virtual clock, level 1's network and crashing disks.
//!
//! Only sockets, disks, clocks and randomness are simulated. Invariants are checked from outside, through HTTP clients
//! and a network tap.
//!
//! | Modules | Job |
//! |---|---|
//! | `simulation`, `play` | build the machines, and advance time while they apply the faults |
//! | `scheduler` | lets the machines and the clients take turns, and pauses machines |
//! | `strikes` | lets a fault take effect in the middle of a tick, at a coverage mark |
//! | `host`, `keys`, `leaf`, `current` | one machine, which starts the production server again and again |
//! | `disk`, `network`, `wires`, `client_links`, `containers`, `runtimes`, `provider` | replace the real world for that server |
//! | `watched`, `server_log` | collect its commits and its log |
//! | `losses` | tells which documents the damage to a disk has hit |
//! | `draw` | turns a seed into a scenario |
//! | `embedded` | runs a user's test on the stores of the machines |
//! | [`swarm`], [`away`], [`expiry`], [`grants`], [`leaves`] | run the swarm and its presets |

pub mod away;
mod client_links;
mod containers;
mod current;
pub(crate) mod disk;
mod draw;
pub(crate) mod embedded;
pub mod expiry;
pub mod grants;
mod host;
mod keys;
mod leaf;
pub mod leaves;
mod losses;
mod network;
mod play;
mod provider;
mod runtimes;
mod scheduler;
mod server_log;
mod simulation;
mod strikes;
pub mod swarm;
mod watched;
mod wires;

use knot_engine::Faults;
pub use knot_server::simulated::Defect;

pub(crate) use self::draw::generate;
use crate::results::report::Report;
use crate::scenario::level::Level;
use crate::scenario::{Scenario, Tuning};

/// Bugs to plant in every server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Planted {
    /// Engine bugs.
    pub faults: Faults,
    /// A bug outside the engine.
    pub defect: Option<Defect>,
}

/// Runs a scenario. Servers always use Automerge and encryption, whatever the scenario specifies. A panic
/// is reported as a violation.
///
/// # Panics
/// If the scenario is [unsupported](Level::cannot_play).
#[must_use]
pub fn run(scenario: Scenario, planted: Planted) -> Report {
    let missing = Level::Servers.cannot_play(&scenario);
    assert!(missing.is_empty(), "level 2 does not play {}", missing.join(", "));

    swarm::run_plain(scenario, &Tuning::default(), planted)
}
