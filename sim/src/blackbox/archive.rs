//! Keeps every committed change, to check that trimmed documents equal their full history.

use std::collections::BTreeMap;

use knot_engine::documents::{AutomergeDocument, Document, DocumentId};
use knot_engine::{ChangeHash, Instant, Table, Write};

use crate::checker::convergence::Seen;
use crate::checker::edited::Shown;
use crate::checker::trimmed::check_full_history;
use crate::checker::{Invariant, Referee, etag_of};
use crate::models::tap::Tap;
use crate::scenario::Target;

/// The changes and the states that any server has committed, whatever it has trimmed since.
#[derive(Debug)]
pub(crate) struct Archive {
    tap: Tap,
    /// The heads of each committed state, by its etag.
    heads: BTreeMap<[u8; 16], Vec<ChangeHash>>,
}

/// A document as a server returned it.
#[derive(Debug)]
pub(super) struct Served<'a> {
    pub(super) node: usize,
    pub(super) target: &'a Target,
    pub(super) at: Instant,
    pub(super) seen: &'a Seen,
    /// The read has asked for the conflicts, so that `seen` has them.
    pub(super) has_conflicts: bool,
}

impl Default for Archive {
    fn default() -> Self {
        Self { tap: Tap::new(|bytes| AutomergeDocument::header(bytes).ok(), 0), heads: BTreeMap::new() }
    }
}

impl Archive {
    pub(crate) fn on_commit(&mut self, writes: &[Write]) {
        self.tap.read(writes);
        for record in writes.iter().filter(|write| write.table == Table::Documents).flat_map(|write| &write.value) {
            // A record begins with its format, id and heads.
            if let Ok((_, _, heads)) = postcard::from_bytes::<(u8, DocumentId, Vec<ChangeHash>)>(record) {
                self.heads.insert(etag_of(&heads).0, heads);
            }
        }
    }

    /// Checks each served state against a replay of all changes up to its heads.
    pub(super) fn check<'a>(self, served: impl Iterator<Item = Served<'a>>, referee: &mut Referee) {
        // The checker finds the changes in the referee's tap, so this one takes its place for a while.
        let empty = std::mem::replace(&mut referee.facts.tap, self.tap);

        let mut checked = BTreeMap::new();
        for Served { node, target, at, seen, has_conflicts } in served {
            let Some(etag) = seen.etag else { continue };
            let is_repeat = checked.insert(etag.0, seen) == Some(seen);
            if is_repeat {
                continue;
            }

            let id = target.id();
            let Some(heads) = self.heads.get(&etag.0) else {
                referee.at(at).report(Invariant::ReplayEqual, node, || format!("no server stored {id} as {etag}"));
                continue;
            };
            let conflicts = (has_conflicts && seen.value.is_some()).then_some(&seen.conflicts[..]);
            let shown = Shown { etag, value: seen.value.as_ref(), revived: None, conflicts };
            check_full_history::<AutomergeDocument>(&mut referee.at(at), (node, &id), heads, shown);
        }

        referee.facts.tap = empty;
    }
}
