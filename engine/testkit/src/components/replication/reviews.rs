//! Releasing and dropping quarantined changes, also on a full or failed disk.
//!
//! A *review* is an operator's request about such changes. A *release* validates them again, and frees those that pass.
//! A *drop* leaves a change in quarantine, but stops counting it.
//!
//! The server holds a random history that includes invalid changes. The check quarantines further changes directly on
//! its disk, as if an older version had *refused* them, so that a release has something to free. The model,
//! `condemned`, derives from both kinds which changes must be in quarantine.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit};
use knot_engine::{
    ChangeHash, EditError, EditOptions, EditRequest, Event, HistoryEntry, Limits, ReadError, ReadId, Review,
    ReviewError, Reviewed, Wall,
};
use serde_json::json;

use crate::components::fixtures::{Generated, hash_of, note};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};
use crate::rules::{Why, condemned};

const CHANGES: usize = 14;
const REVIEWS: usize = 6;
/// A low limit on the requests that may wait for one document.
const FEW_WAITERS: usize = 3;
/// How long the engine refuses writes after a full disk.
const FULL_BACKOFF: Duration = Duration::from_millis(250);
const REFUSED_PER_MILLE: u64 = 300;
const FULL_PER_MILLE: u64 = 200;

type Answer = Result<Vec<Reviewed>, ReviewError>;

struct Reviews {
    server: TestNode,
    /// The document under review.
    written: Generated,
    /// Changes that an older release supposedly could not apply.
    refused: BTreeSet<ChangeHash>,
    dropped: BTreeSet<ChangeHash>,
    /// Tampering with the disk leaves the quarantine counter stale until a review writes.
    is_counter_current: bool,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let waiters = if draw.chance(300) { FEW_WAITERS } else { Limits::default().waiters };
    let mut server = TestNode::shuffled(draw, Limits { waiters, ..Limits::default() });
    let peer = server.connect(ZONE);
    let target = note(None, "k");
    let written = Generated::new(draw, &target, CHANGES);
    server.push(peer, &written.id, written.chunks.clone());
    let refused = refuse_some(&mut server, draw).into_iter().collect();

    // This document has only valid changes, so the quarantine must never list it.
    let honest = Generated::by_two(draw, &note(None, "honest"), 2);
    let peer = server.connect(ZONE);
    server.push(peer, &honest.id, honest.chunks);

    let mut reviews = Reviews { server, written, refused, dropped: BTreeSet::new(), is_counter_current: false };
    for _ in 0..REVIEWS {
        let review = reviews.random_review(draw);
        reviews.check_review(draw, review)?;
        if draw.chance(300) {
            let before = reviews.server.history(&reviews.written.id);
            reviews.server.restart();
            let after = reviews.server.history(&reviews.written.id);
            check!(before == after, after, before)?;
        }
        reviews.check()?;
    }
    for _ in 0..REVIEWS {
        reviews.check_overlapping_reviews(draw)?;
    }
    reviews.check_backoff()?;
    reviews.check_missing_and_busy(waiters)?;
    reviews.check_storage_failure(draw)
}

/// Whether `review` applies to the change `hash`. A release without a hash applies to all changes.
fn is_named(review: Review, hash: &ChangeHash) -> bool {
    match review {
        Review::Release(meant) => meant.is_none_or(|meant| meant == *hash),
        Review::Drop(meant) => meant == *hash,
    }
}

/// Marks random changes as quarantined on disk, restarts the server, and returns their hashes.
fn refuse_some(server: &mut TestNode, draw: &mut Draw) -> Vec<ChangeHash> {
    let mut refused = Vec::new();
    crate::disk::quarantine(&mut server.disk, |chunk| {
        let is_refused = draw.chance(REFUSED_PER_MILLE);
        if is_refused {
            refused.push(hash_of(chunk));
        }
        is_refused
    });
    server.restart();
    refused
}

impl Reviews {
    fn random_review(&self, draw: &mut Draw) -> Review {
        let all: Vec<ChangeHash> = self.written.changes.keys().copied().collect();
        let change = if draw.chance(100) { ChangeHash(draw.bytes()) } else { *draw.pick(&all) };
        match draw.index(4) {
            0 => Review::Release(None),
            1 => Review::Release(Some(change)),
            _ => Review::Drop(change),
        }
    }

    fn ask(&mut self, review: Review) -> ReadId {
        let now = self.server.now;
        self.server.engine.review(&self.written.id, review, now)
    }

    /// Runs the server until it is idle, and returns the only answer to each review.
    fn answers(&mut self, asked: &[ReadId]) -> Result<Vec<Answer>, String> {
        self.server.settle();
        let events: Vec<Event> = std::mem::take(&mut self.server.events);
        let answer = |asked: &ReadId| {
            let mut answers = events.iter().filter_map(|event| {
                let Event::Reviewed(id, answer) = event else { return None };
                (id == asked).then(|| answer.clone())
            });
            match (answers.next(), answers.next()) {
                (Some(answer), None) => Ok(answer),
                _ => Err(format!("a review has no answer, or two: {events:?}")),
            }
        };
        asked.iter().map(answer).collect()
    }

    /// Applies `review` to the model and to the server, and compares the results.
    fn check_review(&mut self, draw: &mut Draw, review: Review) -> Checked {
        let before = condemned(&self.written.changes, |hash| self.refused.contains(hash));
        let refused_before = self.refused.clone();
        let dropped_before = self.dropped.clone();
        match review {
            Review::Release(_) => {
                self.refused.retain(|hash| !is_named(review, hash));
                self.dropped.retain(|hash| !is_named(review, hash));
            }
            Review::Drop(meant) if before.contains_key(&meant) => {
                self.dropped.insert(meant);
            }
            Review::Drop(_) => {}
        }
        let after = condemned(&self.written.changes, |hash| self.refused.contains(hash));
        self.dropped.retain(|hash| after.contains_key(hash));

        self.server.faults.full = draw.chance(FULL_PER_MILLE);
        let sequence = self.server.engine.sequence();
        let asked = self.ask(review);
        let answer = self.answers(&[asked])?.remove(0);
        let is_written = (&refused_before, &dropped_before) != (&self.refused, &self.dropped);

        // On a full disk, only a review that writes nothing may succeed.
        if std::mem::take(&mut self.server.faults.full) {
            if answer == Err(ReviewError::DiskFull) {
                // The disk has room again, but the backoff still refuses a retry.
                let asked = self.ask(review);
                let at_once = self.answers(&[asked])?.remove(0);
                check!(at_once == answer, review, at_once)?;
            }
            self.server.wait(FULL_BACKOFF);
            if answer == Err(ReviewError::DiskFull) {
                // The review failed, so the model rolls back.
                self.refused = refused_before;
                self.dropped = dropped_before;
                return Ok(());
            }
            check!(!is_written, review, answer)?;
        }
        self.is_counter_current |= is_written;

        // The answer lists the quarantined changes that the review named or freed.
        let looked_at =
            |hash: &ChangeHash| before.contains_key(hash) && (is_named(review, hash) || !after.contains_key(hash));
        let expected: Vec<ChangeHash> = self.written.chunks.iter().map(hash_of).filter(looked_at).collect();
        if expected.is_empty() && review != Review::Release(None) {
            let is_expected = answer == Err(ReviewError::NotQuarantined);
            return check!(is_expected, review, answer);
        }
        let reviewed = answer.map_err(|error| format!("{review:?} is refused: {error}"))?;
        let actual: Vec<ChangeHash> = reviewed.iter().map(|reviewed| reviewed.change).collect();
        check!(actual == expected, review, actual, expected)?;
        for Reviewed { change, quarantine } in reviewed {
            let is_expected = match after.get(&change) {
                None => quarantine.is_none(),
                Some(Why::Itself(why)) => quarantine == Some(*why),
                Some(Why::Others) => quarantine.is_some(),
            };
            check!(is_expected, review, change, quarantine, after.get(&change))?;
        }

        // Freeing a change puts its document on the change feed.
        let frees = before.keys().any(|hash| !after.contains_key(hash));
        let is_reported =
            self.server.engine.changes_since(sequence, 1).iter().any(|summary| summary.id == self.written.id);
        check!(!frees || is_reported, review)
    }

    /// Compares the quarantine counter, list and history with the model.
    fn check(&mut self) -> Checked {
        let condemned = condemned(&self.written.changes, |hash| self.refused.contains(hash));
        let counted = condemned.keys().filter(|hash| !self.dropped.contains(hash)).count() as u64;
        let actual = self.server.engine.quarantined_changes();
        check!(actual == counted || !self.is_counter_current, actual, counted)?;
        let listed = self.server.engine.quarantined();
        let id = &self.written.id;
        let is_expected = |(listed, count): &(DocumentId, u32)| listed == id && u64::from(*count) == actual;
        check!(listed.len() == usize::from(actual > 0) && listed.iter().all(is_expected), actual, id, listed)?;

        let history = self.server.history(&self.written.id).map_err(|error| format!("history failed: {error}"))?;
        check!(history.len() == self.written.chunks.len(), history.len())?;
        let is_reported = |entry: &HistoryEntry, hash: &ChangeHash| {
            let expected = (condemned.contains_key(hash), self.dropped.contains(hash));
            entry.hash != hash.to_string() || (entry.quarantine.is_some(), entry.dropped) == expected
        };
        for hash in self.written.changes.keys() {
            let all = history.iter().all(|entry| is_reported(entry, hash));
            check!(all, hash)?;
        }
        Ok(())
    }

    /// Sends two releases at once, while the disk is full until the first has its answer. The document must then read
    /// the same before and after a restart.
    fn check_overlapping_reviews(&mut self, draw: &mut Draw) -> Checked {
        let mut refused = refuse_some(&mut self.server, draw);
        refused.retain(|hash| self.written.changes.contains_key(hash));
        self.server.faults.full = true;
        let change = refused.get(draw.index(refused.len())).copied();
        let [first, _] = [change, None].map(|change| self.ask(Review::Release(change)));
        while self.server.step() {
            let is_over = |event: &Event| matches!(event, Event::Reviewed(id, _) if *id == first);
            if self.server.events.iter().any(is_over) {
                self.server.faults.full = false;
            }
        }
        self.server.faults.full = false;
        self.server.wait(FULL_BACKOFF);

        let shown = self.server.read(&self.written.id);
        self.server.restart();
        let held = self.server.read(&self.written.id);
        check!(shown == held, shown, held)
    }

    /// After `Full`, writes are refused for the whole backoff.
    fn check_backoff(&mut self) -> Checked {
        self.server.faults.full = true;
        let is_refused = self.edit_another()?;
        check!(is_refused)?;
        self.server.faults.full = false;

        // Try a review and an edit in the last microsecond of the backoff, and again in the first after it.
        let moment = Duration::from_micros(1);
        self.server.wait(FULL_BACKOFF - moment);
        for is_backing_off in [true, false] {
            let asked = self.ask(Review::Release(None));
            let answer = self.answers(&[asked])?.remove(0);
            let is_refused = [answer == Err(ReviewError::DiskFull), self.edit_another()?];
            check!(is_refused == [is_backing_off; 2], is_refused)?;
            self.server.wait(moment);
        }
        Ok(())
    }

    /// Returns true if the edit fails with `DiskFull`.
    fn edit_another(&mut self) -> Result<bool, String> {
        let now = self.server.now;
        let number = self.server.engine.sequence();
        let edit = EditRequest::new(note(None, "another"), Edit::Put(json!({ "k": number })));
        let edit = self.server.engine.edit_with(edit, EditOptions::default(), Wall(1), now);
        self.server.settle();
        let answer = self.server.events.drain(..).find_map(|event| {
            let Event::Edited(id, answer) = event else { return None };
            (id == edit).then_some(answer)
        });
        match answer.ok_or("an edit has no answer")? {
            Ok(_) => Ok(false),
            Err(EditError::DiskFull) => Ok(true),
            Err(error) => Err(format!("an edit is refused: {error}")),
        }
    }

    /// A review fails for a missing document, for one of another zone, and beyond the limit of `waiters`.
    fn check_missing_and_busy(&mut self, waiters: usize) -> Checked {
        let now = self.server.now;
        let asked = [ZONE, "us"].map(|zone| {
            let missing = note(Some(zone), "missing");
            self.server.engine.review(&missing, Review::Release(None), now)
        });
        let answers = self.answers(&asked)?;
        let expected = [Err(ReviewError::NotFound), Err(ReviewError::NotHeldHere)];
        check!(answers == expected, answers)?;

        let asked: Vec<ReadId> = (0..2 * FEW_WAITERS).map(|_| self.ask(Review::Release(None))).collect();
        let answers = self.answers(&asked)?;
        let busy = answers.iter().filter(|answer| **answer == Err(ReviewError::Busy)).count();
        let expected = (2 * FEW_WAITERS).saturating_sub(waiters);
        check!(busy == expected, busy, expected)
    }

    /// After a failed fsync, edits and reviews must report the failure.
    fn check_storage_failure(&mut self, draw: &mut Draw) -> Checked {
        self.server.faults.sync_fails = true;
        let now = self.server.now;
        let edit = EditRequest::new(self.written.id.clone(), Edit::Put(json!({ "k": draw.between(0, u64::MAX) })));
        let edit = self.server.engine.edit_with(edit, EditOptions::default(), Wall(1), now);
        // The review arrives either before or after the failure is known.
        if draw.chance(500) {
            self.server.settle();
        }
        let asked = self.ask(Review::Release(None));
        self.server.settle();

        let is_edit = |event: &Event| matches!(event, Event::Edited(id, Err(EditError::StorageFailed)) if *id == edit);
        check!(self.server.events.iter().any(is_edit))?;
        let answers = self.answers(&[asked])?;
        let is_expected = answers == [Err(ReviewError::StorageFailed)];
        check!(is_expected, answers)?;
        check!(self.server.engine.is_storage_failed())?;
        let actual = self.server.history(&self.written.id).map(|history| history.len());
        check!(actual == Ok(self.written.chunks.len()), actual)?;

        // If the first fsync of a run fails, not even the history can be read.
        self.server.begin_restart();
        self.server.faults.sync_fails = true;
        self.server.settle();
        let actual = self.server.history(&self.written.id);
        check!(actual == Err(ReadError::Unreadable), actual)
    }
}
