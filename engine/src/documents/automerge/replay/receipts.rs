//! Decides where a replay names its request, because that decides how its elements merge.
//!
//! If a change has a receipt, all releases take an equal element with the same identity for another attempt of that
//! request, and remove the two together. That suits an element that only one request can insert.
//!
//! Other identities can be common to several requests. For example, A and B both PUT `[x]` over `[]`, and A then
//! removes `x`. B's `x` must stay. So **no replay states a common identity beside a receipt**. It names its request as
//! the first key of its record instead, and leaves a second replay to a
//! [correction](crate::documents::automerge::corrections).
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
