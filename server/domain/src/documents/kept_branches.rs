//! Keeps the branches of the clients that are sending a long run of edits with a [base](super::based).
//!
//! This is only a cache: any server can rebuild a branch from the document's log.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use knot_engine::Etag;
use knot_engine::documents::DocumentId;
use knot_engine::transfer::Continuation;

/// Most branches end sooner, and a short one is quick to rebuild.
const EDITS_MIN: usize = 4;
const BRANCHES_MAX: usize = 128;
/// The latest branch stays even if it is larger.
const BYTES_MAX: usize = 32 << 20;

/// The oldest comes first.
#[derive(Debug, Default)]
pub(super) struct KeptBranches(Mutex<VecDeque<KeptBranch>>);

#[derive(Debug)]
struct KeptBranch {
    document: DocumentId,
    /// The base that the client's next edit will name.
    etag: Etag,
    bytes: usize,
    continuation: Continuation,
}

impl KeptBranches {
    pub(super) fn keep(&self, document: DocumentId, etag: Etag, continuation: Continuation) {
        if continuation.edits() < EDITS_MIN {
            return;
        }

        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.push_back(KeptBranch { document, etag, bytes: continuation.weight(), continuation });
        while kept.len() > BRANCHES_MAX || (kept.len() > 1 && kept.iter().map(|it| it.bytes).sum::<usize>() > BYTES_MAX)
        {
            kept.pop_front();
        }
    }

    pub(super) fn take(&self, document: &DocumentId, etag: Etag) -> Option<Continuation> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let index = kept.iter().position(|branch| branch.etag == etag && branch.document == *document)?;
        kept.remove(index).map(|branch| branch.continuation)
    }
}
