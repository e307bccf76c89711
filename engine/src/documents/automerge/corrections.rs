//! Drafts the changes that make a request count once, although two servers have carried it out.
//!
//! # One request, several attempts
//!
//! A request should take effect once. But servers accept writes without asking each other, so two of them can carry out
//! the same request concurrently. That happens in two ways:
//!
//! - A client gets no response, and retries on a server that lacks the first change.
//! - Two servers hold the same late change, and both replay it.
//!
//! Either way the request has two attempts, and each value that they write has a duplicate. The merge hides most
//! duplicates: equal values of a field are no conflict, insertions with one identity are one element, and increments
//! with one receipt count once. Two things can still go wrong:
//!
//! - **Both duplicates show.** The attempts ran on different versions of an array, and gave one element two identities.
//! - **One duplicate outlives the other.** A client removes, overwrites or moves the one that it has seen, and the
//!   other takes its place.
//!
//! The merge cannot hide these too, because servers of release 0.1.3 and earlier would then read other values from the
//! same changes. So a server writes a *correction*: a change of its own that leaves the document as if there had been
//! one attempt. Most corrections remove a duplicate. Others move an element back, or repeat a delete that a silent
//! change, such as a correction, has undone.
//!
//! Retries and replays need different searches. Two replays name the same late change, so their duplicates are known
//! exactly. Two servers that diff one PUT against different arrays write different operations, so their duplicates must
//! be found by comparing values.
//!
//! | Module | Job |
//! |---|---|
//! | [`duplicates`](mod@duplicates) | finds the array values that are duplicates of each other, by comparing them |
//! | [`of_retries`] | removes the array elements that a retry has duplicated |
//! | [`misplaced`] | finds the elements that a second replay shows in the wrong place |
//! | [`of_replays`] | removes what only a second replay keeps alive, and moves those elements |
//! | [`deletes`] | deletes a document again that only silent changes have revived |
//!
//! The searches start from what the [`state`](super::state) has recorded while it applied the changes. The engine asks
//! for the [`next`] correction before it serves the document again. A [`replay`](super::replay) that can see the other
//! attempt avoids the duplicates in the first place.
//!
//! # Which server corrects
//!
//! Every server that reads or edits the document does, except that a leaf corrects only its own changes. So several can
//! write the same correction concurrently. That is safe, because all choose the same duplicate to keep, and removing a
//! value twice equals removing it once.

mod deletes;
mod duplicates;
mod misplaced;
mod of_replays;
mod of_retries;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub(crate) use self::duplicates::duplicates;
use crate::documents::automerge::state::{DocumentState, Source};
use crate::documents::{Actor, Correction};

/// The next correction that is due. `may_correct` selects the authors whose changes this server may correct.
pub(super) fn next(
    source: &Source,
    state: &mut DocumentState,
    may_correct: &dyn Fn(&Actor) -> bool,
) -> Option<Correction> {
    if let Some(delete) = state.revivals.take_undone(&state.history, &state.replays)
        && let Some(correction) = deletes::delete_again(&delete, source, may_correct)
    {
        return Some(correction);
    }
    of_replays::next_correction(state, may_correct).or_else(|| of_retries::next_correction(source, state, may_correct))
}

/// Does the slow part of [`next`] ahead, in a job.
pub(super) fn prepare(state: &mut DocumentState) {
    // The pairs of a deleted document wait, because a concurrent edit may yet revive its elements.
    if state.attempts.has_unchecked() && state.history.head_stamps().iter().any(|head| !head.is_delete) {
        // After a panic, all pairs are still queued.
        let _ = catch_unwind(AssertUnwindSafe(|| of_retries::rule_out_harmless(state)));
    }
}
