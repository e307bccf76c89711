//! Decides where a replay names its request, because that decides how its elements merge.
//!
//! If a change has a receipt, all releases take an equal element with the same identity for another attempt of that
//! request, and remove the two together. That suits an element that only one request can insert.
//!
//! Other identities are *common*. For example, A and B both PUT `[x]` over `[]`, and A then removes `x`. B's `x` must
//! stay. So **no replay states a common identity beside a receipt**. It names its request as the first key of its
//! record instead, and leaves a second replay to [`doubles`](crate::documents::automerge::doubles).
//!
//! All nodes must choose alike, or the merge would depend on which replay arrives first. The choice therefore rests on
//! the late change alone.

use super::links;
use crate::documents::automerge::note::Note;
use crate::documents::automerge::op::Id;
use crate::documents::automerge::pool::Serial;
use crate::documents::automerge::retries::Receipt;
use crate::documents::automerge::tree::{Flag, TreeRef};
use crate::documents::lineage::DERIVED_KEY;

/// The request of a change that replays exactly one late change. `first` is its first operation.
pub(in crate::documents::automerge) fn replayed_request(note: &Note, first: Id) -> Option<Receipt> {
    let keys = &note.replays.as_ref()?.keys;
    if note.receipt.is_some() {
        return note.receipt;
    }

    // Other changes have records too, but no link to themselves.
    let has_link = keys.iter().any(|(key, edit)| *edit == DERIVED_KEY && links::leads_to(key, first));
    let &(key, edit) = keys.first()?;
    has_link.then(|| Receipt::from_hashes(key, edit))
}

/// Whether the replay of a value may state a common identity: that of its own element, or of an older one that it has
/// to bring back. `is_own` selects the operations of the value's change.
pub(super) fn may_need_common_identity(tree: TreeRef<'_>, value: Serial, is_own: impl Fn(Serial) -> bool) -> bool {
    let mut positions = tree.slots_around(value).filter(|slot| tree.is_position(*slot));
    positions.any(|position| !is_own(position) || tree.has(position, Flag::Tagged))
}
