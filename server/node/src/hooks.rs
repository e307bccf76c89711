//! The simulator's hooks into a node. The `knot` binary sets none.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::Faults;

/// What the simulator controls in a node. A node with hooks spawns no threads.
#[derive(Clone)]
pub struct Hooks {
    /// How long the next commit takes.
    pub commit_takes: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// The planted bugs to enable in the engine.
    pub faults: Faults,
    /// The planted bug to enable outside the engine.
    pub defect: Option<Defect>,
    /// Generates messages of a future protocol version after each frame.
    pub later: Option<Arc<dyn Fn() -> Later + Send + Sync>>,
}

/// Extra messages for the same peer.
#[derive(Clone, Debug, Default)]
pub struct Later {
    /// A frame to send on the stream.
    pub frame: Option<Bytes>,
    /// A message to send as a datagram.
    pub datagram: Option<Bytes>,
}

/// A planted bug outside the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defect {
    /// The committer reports a batch as durable before it writes it.
    AnsweredUnwritten,
    /// The journal does not sync its records.
    JournalUnsynced,
    /// The committer panics on a detached task.
    CommitterPanics,
    /// PATCH ignores `If-Match`.
    ConditionUnchecked,
    /// Arrival order decides name conflicts.
    NamesByArrival,
    /// A concurrent edit revives a deleted user.
    DeletedUserReturns,
    /// Using a revoked token restores it.
    UseUnrevokes,
    /// The last administrator can be removed.
    LastAdministratorGoes,
    /// A concurrent start revives a deleted space.
    DeletedSpaceReturns,
    /// A server takes over an unreachable server's spaces.
    SilentIsTakenOver,
    /// A start report is forgotten, so a removed container is recreated.
    StartIsRepeated,
}

impl Defect {
    /// The defects that are planted in accounts.
    pub const IN_ACCOUNTS: [Self; 4] =
        [Self::NamesByArrival, Self::DeletedUserReturns, Self::UseUnrevokes, Self::LastAdministratorGoes];
    /// The defects that are planted in spaces.
    pub const IN_SPACES: [Self; 3] = [Self::DeletedSpaceReturns, Self::SilentIsTakenOver, Self::StartIsRepeated];

    /// Constant `false` without the feature `planted`, so production builds contain no planted bug.
    #[inline]
    #[must_use]
    pub fn is_planted(self, chosen: Option<Self>) -> bool {
        cfg!(feature = "planted") && chosen == Some(self)
    }
}

/// Marks a planted bug, on a line of its own: evaluates `$effect` if `$chosen` is that [`Defect`].
///
/// Without the feature `planted` the condition is the constant `false`: the line is type-checked but generates no code.
macro_rules! planted {
    ($chosen:expr, $defect:ident, $effect:expr) => {
        if $crate::hooks::Defect::$defect.is_planted($chosen) {
            $effect;
        }
    };
}
pub(crate) use planted;

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooks").field("faults", &self.faults).field("defect", &self.defect).finish_non_exhaustive()
    }
}
