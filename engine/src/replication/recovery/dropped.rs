//! Remembers this node's latest late changes, because a request can wait for `w` while its change is dropped. Its causal
//! token must still name that change.

use std::collections::VecDeque;

use crate::api::Etag;
use crate::causal::Dot;
use crate::documents::ChangeHeader;
use crate::replication::retention::actors::number_of;
use crate::replication::store::index::etag;

/// Only requests that outlast a rebuild need an entry.
const REMEMBERED_MAX: usize = 4_096;

/// Each change has the etag that its edit returned. The latest is last.
#[derive(Debug, Default)]
pub(crate) struct DroppedChanges(VecDeque<(Etag, Dot)>);

impl DroppedChanges {
    pub(super) fn add(&mut self, header: &ChangeHeader) {
        let dot = number_of(&header.actor).map(|actor| Dot { actor: actor.to_be_bytes(), seq: header.seq });
        self.0.extend(dot.map(|dot| (etag(&[header.hash]), dot)));
        if self.0.len() > REMEMBERED_MAX {
            self.0.pop_front();
        }
    }

    pub(crate) fn dot_of(&self, edited: Etag) -> Option<Dot> {
        self.0.iter().find(|(etag, _)| *etag == edited).map(|(_, dot)| *dot)
    }
}
