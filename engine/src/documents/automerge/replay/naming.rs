//! Records in a replay which late change and which request it stands for.
//!
//! The note gets the [three parts](super): the replay record, the receipt, and a link if the late change has added
//! anything. [`receipts`](super::receipts) has decided where the receipt goes.
//!
//! A client's edit of an earlier version is replayed too, from a [branch change](super::branch) with an actor of its
//! own. That replay names no actor in its replay record, because a document remembers every such actor for ever. It
//! carries the whole branch change instead.

use super::old_log::LateChange;
use crate::documents::automerge::write::Drafted;
use crate::documents::lineage::{EditHash, ReplayRecord, key_of_elements};

/// Release 0.1.2 recognises a concurrent replay of the same elements by a key of one of its first changes.
const CHANGES_WITH_ELEMENT_KEYS: usize = 64;

/// Makes a draft the replay of a [branch change](super::branch).
pub(super) fn name_branch_change(drafted: &mut Drafted, change: &LateChange) {
    name_request(drafted, change);
    drafted.link_to(change.name());
}

/// Makes a draft the replay of a late change, and an attempt of its request.
pub(super) fn name_original(drafted: &mut Drafted, change: &LateChange, record: ReplayRecord) {
    *drafted.replay_record_mut() = record;
    name_request(drafted, change);

    if !change.added.is_empty() || change.created.is_some() {
        drafted.link_to(change.name());
    }
    if drafted.has_insertions() && change.index < CHANGES_WITH_ELEMENT_KEYS {
        drafted.replay_record_mut().keys.push((key_of_elements(&change.actor(), change.seq()), EditHash::default()));
    }
}

fn name_request(drafted: &mut Drafted, change: &LateChange) {
    if change.keeps_receipt {
        drafted.set_receipt(change.receipt);
    } else {
        drafted.replay_record_mut().keys.insert(0, change.receipt.hashes());
    }
}
