//! Names the top-level maps of the merged tree that a read needs. Each life has one, which Automerge calls the root.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::history::Life;
use super::pool::Serial;
use super::tree::TreeRef;

/// The top-level maps that a read uses. Each life has its own.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LifeRoots {
    /// The lives that the document shows or has conflicts in.
    pub(crate) lives: Vec<Arc<Life>>,
    /// The maps that unite to the document, the greatest first.
    pub(crate) shown: Vec<Serial>,
    pub(crate) replaced: Vec<ReplacedLife>,
}

/// A life that was deleted and replaced, but that a concurrent edit has continued.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ReplacedLife {
    pub(crate) root: Serial,
    /// The lives that replace it, ascending.
    pub(crate) recreations: Vec<Arc<Life>>,
}

impl LifeRoots {
    /// Whether a merged value belongs to a life that the document shows.
    pub(crate) fn show_life_of(&self, tree: TreeRef<'_>, value: Serial) -> bool {
        tree.ancestors(value).last().is_some_and(|root| self.shown.contains(&root))
    }

    pub(crate) fn are_those_of(&self, lives: &[Arc<Life>]) -> bool {
        self.lives.iter().map(|life| life.root).eq(lives.iter().map(|life| life.root))
    }
}
