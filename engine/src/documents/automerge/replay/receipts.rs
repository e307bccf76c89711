//! Decides where in its note a replay stores the receipt of its request, because that decides how its elements merge.
//!
//! | Place | If another change has inserted an equal element with the same identity |
//! |---|---|
//! | the field `receipt` | The two are duplicates: removing either removes both. |
//! | the first key of the replay record | The two read as one, but a removal takes only what it has seen. |
//!
//! The first is right for an element that only this request can insert, as with a JSON Patch, whose identities derive
//! from the receipt. It is wrong if different requests can arrive at one identity, as PUTs do. For example, A and B
//! receive different requests that PUT `[x]` over `[]`, and A then removes `x`. B's `x` must stay.
//!
//! So a replay uses the field `receipt` in three cases:
//!
//! - The late change increments a counter, because only that field makes two increments count once.
//! - It has a receipt, and names the identities of its new elements, as a JSON Patch does.
//! - It writes into no array element whose identity another request could produce.
//!
//! Otherwise it uses the replay record. It is then still an attempt of its request, and a
//! [correction](crate::documents::automerge::corrections) removes what a retry or a second replay leaves behind.
//!
//! All servers must choose alike, or the merge would depend on which replay arrives first. The choice therefore rests
//! on the late change alone.

use crate::documents::automerge::format::{Id, Note};
use crate::documents::automerge::trees::{Flag, Serial, TreeRef};

/// Whether the replay of a late change that increments nothing keeps the receipt. The change begins with the operation
/// `first`, and has `added` these values and markers.
pub(super) fn is_kept(tree: TreeRef<'_>, note: &Note, first: Id, added: &[Serial]) -> bool {
    // Only the receipt pairs an element of a JSON Patch with that of its retry.
    if note.pairs_elements() {
        return true;
    }

    // A replay states the identity of each element that it inserts, or that it has to bring back around a value.
    let may_be_common = |position: Serial| !tree.id(position).is_since(first) || tree.has(position, Flag::Tagged);
    let values = added.iter().filter(|value| tree.is_value(**value));
    let slots = values.flat_map(|value| tree.slots_around(*value));
    !slots.filter(|slot| tree.is_position(*slot)).any(may_be_common)
}
