//! Decides which writes of a late change the document already has from other attempts of a request.
//!
//! A field needs no decision: the replay sets it again, and equal values are no conflict. An increment is left out if
//! the present document has the request's receipt. An array element takes more care:
//!
//! | The other attempt | What shows that it has inserted an element |
//! |---|---|
//! | is in the old log too | A [duplicate](super::OldLog::duplicates) of the element has reached the document. |
//! | is only in the present document | The document has the request's receipt. |
//! | belongs to a [later PUT](super::retried_puts) | The array has an equal element that the old log does not know. |
//!
//! If another attempt has inserted the element, the replay leaves its own out. It does not insert both and remove one:
//! a concurrent replay or correction could remove the other.
//!
//! The replay removes an element of another attempt in only one case, [`OtherAttempts::overtaking_duplicate`]. A client
//! has retried a JSON Patch and a later PUT, and the PUT has arrived first, so both have inserted the element. The
//! replay removes that of the PUT.

use super::adopted::Candidates;
use super::counterparts::Counterparts;
use super::old_log::LateChange;
use super::retried_puts::RetriedPuts;
use crate::documents::automerge::format::Id;
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::trees::{Datum, Flag, Serial, Serials, Stamp};

pub(super) struct OtherAttempts<'a> {
    change: &'a LateChange,
    /// The present document has another attempt of the change's own request.
    is_retried: bool,
    retried_puts: &'a RetriedPuts,
}

impl<'a> OtherAttempts<'a> {
    pub(super) fn new(change: &'a LateChange, found: &mut Counterparts<'_>, retried_puts: &'a RetriedPuts) -> Self {
        let is_retried = change.is_retried_in(found.present);
        if is_retried {
            found.mark_retried(change);
        }
        Self { change, is_retried, retried_puts }
    }

    /// Both attempts of a JSON Patch insert the same elements, whatever their servers held.
    pub(super) const fn is_retried_patch(&self) -> bool {
        self.is_retried && !self.change.inserts_by_diff
    }

    /// Whether the request has added to this counter, or has begun one in this object. An attempt that the old log
    /// lacks cannot have reached what the running replay has created.
    pub(super) fn has_counted_in(&self, container: Serial, found: &mut Counterparts<'_>) -> bool {
        self.is_retried && (self.change.has_other_attempt || !found.is_fresh(container))
    }

    /// Whether a duplicate or a retry stands for this insertion.
    pub(super) fn has_inserted(&self, value: Serial, found: &mut Counterparts<'_>) -> bool {
        found.adopt_duplicate(value)
            || self.is_written_by_retry(value, found)
            || self.is_removed_from_rival(value, found)
    }

    /// Whether any attempt has inserted the value with which the change replaces an element.
    pub(super) fn has_inserted_instead(&self, value: Serial, found: &mut Counterparts<'_>) -> bool {
        if found.adopt_duplicate(value) {
            return true;
        }
        if self.is_written_by_retry(value, found) {
            found.adopt_equal(value, Candidates::All);
            return true;
        }
        self.adopt_from_later_put(value, found).is_some()
    }

    /// Finds the element that the retry of a later PUT has brought along in its body.
    pub(super) fn adopt_from_later_put(&self, value: Serial, found: &mut Counterparts<'_>) -> Option<Serial> {
        if !self.retried_puts.has_any_after(self.change) {
            return None;
        }
        let had_array = self.retried_puts.next_into(found.old, value, self.change).is_some();
        found.adopt_equal(value, if had_array { Candidates::All } else { Candidates::InsertedByPut })
    }

    /// If the retry of a later PUT has overtaken that of this JSON Patch, each has inserted the element. Returns the
    /// values of the PUT's element, unless a client has edited it.
    ///
    /// A [correction](crate::documents::automerge::corrections) also prefers the element of a JSON Patch, so it cannot
    /// remove the one that remains.
    pub(super) fn overtaking_duplicate(&self, value: Serial, found: &mut Counterparts<'_>) -> Serials {
        let old = found.old.tree();
        let present = found.tree();
        let put = self.retried_puts.next_into(found.old, value, self.change);
        let has_overtaken =
            put.is_some_and(|put| found.present.receipts.has_arrived_before(&put.receipt, &self.change.receipt));
        if !has_overtaken || !self.is_retried_patch() || !old.is_live(value) {
            return Serials::new();
        }

        let own = found.live_slots(value);
        let duplicate =
            found.adopt_equal(value, Candidates::All).filter(|duplicate| !own.is_empty() && !own.contains(duplicate));
        let values = present.live_descending(duplicate.as_slice());

        let is_unedited = |duplicate: &Serial| {
            !present.has(*duplicate, Flag::Contested)
                && Some(Shown::new(present, &[*duplicate]).shape()) == old.first_shape(value)
        };
        if values.iter().all(is_unedited) { values } else { Serials::new() }
    }

    fn is_written_by_retry(&self, value: Serial, found: &mut Counterparts<'_>) -> bool {
        let old = found.old.tree();
        if !self.is_retried || !self.could_retry_see(old.container(value), found) {
            return false;
        }

        let is_insertion = old.slot_of(value) == value;
        let is_inserted_by_both = is_insertion && (self.is_retried_patch() || !found.slots(value).is_empty());

        // A PUT can add back what a late change had removed. Its retry has found that element still in place, and has
        // inserted nothing.
        is_inserted_by_both || !found.old.has_removed_equal(value)
    }

    /// Whether the retry of a JSON Patch has inserted the element into a rival array, from which a client has removed
    /// it. A correction would then remove it from this array too.
    fn is_removed_from_rival(&self, value: Serial, found: &mut Counterparts<'_>) -> bool {
        // Only beside a receipt do both attempts give the element one identity.
        if !self.is_retried_patch() || !self.change.keeps_receipt {
            return false;
        }

        let old = found.old.tree();
        let present = found.tree();
        let list = old.container(value);
        let own = found.containers(list);
        let slots = found.slots(old.slot_of(list));

        // The element may be in a removed array that was written again as a rival, which has no identities.
        if present.stranded_values(&slots).next().is_some() {
            return false;
        }

        let mut rivals = present.live_descending(&slots);
        rivals.retain(|rival| !own.contains(rival) && matches!(present.datum(*rival), Datum::List(_)));
        let mut insertions = rivals.iter().flat_map(|rival| present.tree.with_identity(*rival, old.identity(value)));
        !rivals.is_empty() && !insertions.any(|insertion| present.has_live_value(insertion))
    }

    /// Whether the retry's server had this list. Otherwise the retry has written into another.
    fn could_retry_see(&self, list: Serial, found: &mut Counterparts<'_>) -> bool {
        let log = found.old;
        let last_operation = |attempt: &Stamp| Id { counter: attempt.progress.last_op, author: attempt.author };
        let attempts = self.change.concurrent_attempts.iter();
        let arrived: Vec<_> =
            attempts.filter(|attempt| log.has_reached(last_operation(attempt), found.present)).collect();

        if arrived.is_empty() {
            return !found.is_fresh(list);
        }
        arrived.into_iter().any(|attempt| log.state().history.sees(&attempt.clock, log.tree().id(list)))
    }
}
