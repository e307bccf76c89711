//! Remembers the latest changes that rebuilds have taken out of their logs, for the requests that have written them.
//!
//! A request that waits for replicas gets its causal token only with its answer, and a rebuild can come first. The
//! token must still name the request's change, which the log then lacks. For a retry, which has written no change, it
//! names the heads that the log had.

use std::collections::VecDeque;

use crate::api::Etag;
use crate::causal::{DOTS_MAX, Dot};
use crate::documents::{ChangeHeader, Log};
use crate::identity::ChangeHash;
use crate::replication::retention::actors::number_of;
use crate::replication::store::index::etag;

/// Only requests that outlast a rebuild need an entry.
const REMEMBERED_MAX: usize = 4_096;

/// Each state with the etag that an edit has returned for it. The latest is last.
#[derive(Debug, Default)]
pub(crate) struct DroppedChanges(VecDeque<(Etag, Vec<Dot>)>);

impl DroppedChanges {
    pub(super) fn add(&mut self, header: &ChangeHeader) {
        if let Some(actor) = number_of(&header.actor) {
            self.add_state(etag(&[header.hash]), vec![Dot { actor: actor.to_be_bytes(), seq: header.seq }]);
        }
    }

    pub(super) fn add_state(&mut self, etag: Etag, dots: Vec<Dot>) {
        self.0.push_back((etag, dots));
        if self.0.len() > REMEMBERED_MAX {
            self.0.pop_front();
        }
    }

    pub(crate) fn dots_of(&self, edited: Etag) -> Option<Vec<Dot>> {
        self.0.iter().find(|(etag, _)| *etag == edited).map(|(_, dots)| dots.clone())
    }
}

/// `None` if the log lacks a head. Omits malformed actors, whose changes are in quarantine.
pub(crate) fn dots_of(log: &Log, heads: &[ChangeHash]) -> Option<Vec<Dot>> {
    let mut dots = Vec::new();
    for head in heads.iter().filter(|head| *head != log.genesis()).take(DOTS_MAX) {
        let (actor, seq) = log.author_of(head)?;
        dots.extend(number_of(actor).map(|number| Dot { actor: number.to_be_bytes(), seq }));
    }
    Some(dots)
}
