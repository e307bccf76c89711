//! The simulator's overrides: settings that make a small run reach the code for large documents and mixed clusters.
//!
//! They are not bugs, so every check must still pass. They travel in [`Faults`], because that released type already
//! reaches every part of the engine. Unlike a [knob](crate::knobs), an override belongs to one engine, not to a thread.

use super::Faults;
use crate::documents::JSON_NODES_MAX;
use crate::identity::NodeId;
use crate::wire::WIRE_VERSION;

/// The `with_*` methods of [`Faults`] describe the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Overrides {
    nodes_max: Option<u16>,
    slice_increments: Option<u8>,
    mixes_forms: bool,
    prepares_all: bool,
    mixes_versions: bool,
}

impl Overrides {
    pub(super) const NONE: Self = Self {
        nodes_max: None,
        slice_increments: None,
        mixes_forms: false,
        prepares_all: false,
        mixes_versions: false,
    };
}

impl Faults {
    /// Lowers [`JSON_NODES_MAX`] for edits, so that small documents reach it.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_nodes_max(mut self, nodes_max: Option<u16>) -> Self {
        self.overrides.nodes_max = nodes_max;
        self
    }

    /// Lowers the number of increments after which a replay pauses.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_slice_increments(mut self, slice_increments: Option<u8>) -> Self {
        self.overrides.slice_increments = slice_increments;
        self
    }

    /// Makes about half of the nodes ignore images, and judge all changes in jobs.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_mixed_forms(mut self, mixes_forms: bool) -> Self {
        self.overrides.mixes_forms = mixes_forms;
        self
    }

    /// Treats every document as a large one: a job prepares each edit and read, and its state is pruned early.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_all_prepared(mut self, prepares_all: bool) -> Self {
        self.overrides.prepares_all = prepares_all;
        self
    }

    /// Makes about a third of the nodes speak the first version of the wire format, which has no hints.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_mixed_versions(mut self, mixes_versions: bool) -> Self {
        self.overrides.mixes_versions = mixes_versions;
        self
    }

    pub(crate) fn nodes_max(self) -> usize {
        match self.overrides.nodes_max {
            Some(nodes_max) if cfg!(feature = "planted") => usize::from(nodes_max),
            Some(_) | None => JSON_NODES_MAX,
        }
    }

    pub(crate) fn slice_increments(self) -> Option<usize> {
        if cfg!(feature = "planted") { self.overrides.slice_increments.map(usize::from) } else { None }
    }

    pub(crate) const fn avoids_shortcuts(self, node: NodeId) -> bool {
        cfg!(feature = "planted") && self.overrides.mixes_forms && node.0[0] % 2 == 1
    }

    pub(crate) fn wire_version(self, node: NodeId) -> u16 {
        if !cfg!(feature = "planted") {
            return WIRE_VERSION;
        }

        let plays_earlier_release = self.overrides.mixes_versions && node.0[1].is_multiple_of(3);
        if plays_earlier_release { 1 } else { WIRE_VERSION }
    }

    pub(crate) const fn prepares_all(self) -> bool {
        cfg!(feature = "planted") && self.overrides.prepares_all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::Fault;

    #[test]
    fn planted_bugs_run_on_the_current_protocol() {
        for fault in Fault::ALL {
            assert_eq!(Faults::from(*fault).wire_version(NodeId([0; 16])), WIRE_VERSION, "{fault}");
        }
    }
}
