//! Decides what becomes of one late change: it is replayed, skipped, or listed for an operator.
//!
//! The first row that applies decides. A life is the time from one creation of the document to its delete.
//!
//! | The late change | [`Fate`] | Result |
//! |---|---|---|
//! | is in the present document itself | `Merged` | skipped |
//! | is a client's delete of a life that the present document still shows | `Deletes` | see below |
//! | is named by a replay record of the present document | `Replayed` | skipped; see below |
//! | holds no write of a client, or edits a life that has ended on both sides | `Void` | skipped |
//! | was retried in the cluster, which has deleted the document since | `Void` | skipped |
//! | edits a life that the cluster has purged, or has never received | `Unmergeable` | listed |
//! | has another author, for which the [`Permit`] forbids a replay | `Awaited` | listed until its author replays it |
//! | edits a deleted document, which the permit does not let it revive | `Unmergeable` | listed |
//! | is any other | `Due` | replayed; listed if its replay exceeds one change |
//!
//! A replay record also names the changes that an earlier replay has only listed. That list may be gone with its disk,
//! so the author of such a change again lists the fields that still differ.
//!
//! A late delete waits until all other late changes are done. If it has seen every change of the cluster, the server
//! deletes the present document. Otherwise a concurrent edit wins, as in any merge, and the delete's author lists it.

use std::collections::BTreeSet;

use super::counterparts::Counterparts;
use super::old_log::{LateChange, OldLog};
use super::permit::Permit;
use crate::documents::Editor;
use crate::documents::automerge::format::Id;
use crate::documents::automerge::trees::Serial;
use crate::faults::planted;
use crate::sometimes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The present document holds the change itself.
    Merged,
    /// An earlier replay has recorded it. If that has only listed it, the list may be gone with its disk.
    Replayed { may_be_listed: bool },
    /// A merge would show nothing of it.
    Void,
    /// It is left to its author.
    Awaited,
    /// It has edited a document that no longer exists.
    Unmergeable,
    /// It deletes what the present document shows. Whether it wins is known only after all late changes.
    Deletes,
    /// It gets a replay.
    Due,
}

/// What the present document has of an old life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    Shown,
    /// Its tombstone still has the values.
    Deleted,
    /// The change itself begins the life.
    New,
    /// The document was deleted and created again.
    Replaced,
    /// It was purged, or never arrived.
    Gone,
}

/// A change that is not `is_in_scope` belongs to another author, for whom this server does not write.
pub(super) fn decide(change: &LateChange, found: &Counterparts<'_>, permit: &Permit, is_in_scope: bool) -> Fate {
    let Counterparts { old, present, .. } = *found;
    let is_own = permit.own.contains(&change.actor());
    if present.history.applied_prefix(&change.actor()).seq >= change.seq() {
        return Fate::Merged;
    }

    let is_recorded = change.is_recorded_in(present);
    let may_be_listed = is_own && change.progress_in(present).conflicts >= change.seq();
    if change.stamp.is_delete && (may_be_listed || !is_recorded) && ends_shown_life(change, found) {
        return Fate::Deletes;
    }
    if is_recorded {
        return Fate::Replayed { may_be_listed: may_be_listed && !change.is_silent && old.has_lasted(change) };
    }

    // The request has taken effect once, and the delete has seen that.
    let was_deleted_after_retry = !present.exists() && change.is_retried_in(present) && change.created.is_none();
    if change.is_silent || was_deleted_after_retry {
        return Fate::Void;
    }
    planted!(permit.faults, ExpiredEditsDropped if !old.has_lasted(change), return Fate::Void);

    // A life that has ended in the old log matters only if the cluster's edits have kept it alive.
    let mut lives = Vec::new();
    for root in edited_roots(old, change) {
        let presence = presence(root, change, found, permit);
        if presence == Presence::Shown || old.keeps(change, root) {
            lives.push(presence);
        }
    }

    // Release 0.1.0 records no replays, so it would add its own increments again.
    let may_count = is_own || (permit.counts_for_others && !change.is_legacy);
    if lives.is_empty() {
        sometimes!("late edit deleted on both sides");
        Fate::Void
    } else if lives.contains(&Presence::Gone) {
        Fate::Unmergeable
    } else if !is_in_scope || (change.counts && !may_count) {
        Fate::Awaited
    } else if lives.contains(&Presence::Deleted) && !permit.may_revive {
        Fate::Unmergeable
    } else {
        sometimes!("late edit revives", lives.contains(&Presence::Deleted));
        Fate::Due
    }
}

/// Whether a client's delete still stands in the old log, while the present document shows what it has deleted.
fn ends_shown_life(delete: &LateChange, found: &Counterparts<'_>) -> bool {
    let Counterparts { old, present, .. } = *found;

    // An expiry is never replayed: the cluster decides by the deadlines that it knows.
    if !present.exists() || delete.editor.as_ref().is_some_and(Editor::is_expiry) {
        return false;
    }

    // The replay of a recreation ends the earlier life by itself.
    old.roots_of(delete).any(|root| found.root(root).is_some() && !old.shows(root) && !old.is_recreated(root))
}

/// The lives into which a change has written. One that adds nothing belongs to the latest life that it has seen.
fn edited_roots(old: &OldLog, change: &LateChange) -> BTreeSet<Serial> {
    let mut roots: BTreeSet<Serial> = change.written().map(|serial| old.root_of(serial)).collect();
    if roots.is_empty() {
        roots.extend(old.roots_of(change).next_back());
    }
    roots
}

fn presence(root: Serial, change: &LateChange, found: &Counterparts<'_>, permit: &Permit) -> Presence {
    let Some(life) = found.old.life(root) else { return Presence::Gone };

    // A base snapshot of release 0.1.0 does not name the creator, so any purged actor may be that.
    let is_purged =
        if life.root == Id::ROOT { !permit.purged.is_empty() } else { permit.purged.contains(&life.root.author) };
    let exists = found.present.exists();

    if is_purged {
        Presence::Gone
    } else if change.created == Some(root) {
        Presence::New
    } else if found.root(root).is_some() {
        if exists { Presence::Shown } else { Presence::Deleted }
    } else if exists && found.present.progress(&life.root.author).fields >= life.seq {
        Presence::Replaced
    } else {
        Presence::Gone
    }
}
