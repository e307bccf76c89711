//! Turns the tasks of a pull into frames.
//!
//! A peer's heads can differ from the local ones just because the peer is behind. So before it requests a document, the
//! pull searches the stored log for those heads. If one is missing, the request names landmarks: earlier local changes,
//! from which the peer can tell the common history.
//!
//! A document that the peer lists thus passes three steps:
//!
//! 1. [`differing`] drops it if the index has the peer's heads.
//! 2. [`search_first`] starts the search, if memory lacks part of the log. The pull keeps the task until that ends.
//! 3. [`send`] checks once more, since a push may have brought the changes meanwhile, and requests what is lacking.

use super::pull::{Landmarks, Pull, PullTask};
use super::sources::Budget;
use crate::documents::{Document, DocumentId};
use crate::engine::context::Context;
use crate::faults::planted;
use crate::identity::ChangeHash;
use crate::time::Instant;
use crate::wire::hint::Hint;
use crate::wire::history::HistoryMessage;
use crate::wire::{DocumentHeads, Frame, Wanted};

/// Keeps the listed documents that have a head which is not a local one.
pub(super) fn differing(cx: &mut Context<'_, impl Document>, listed: &[DocumentHeads]) -> Vec<DocumentHeads> {
    let mut differing = Vec::new();
    for (id, theirs) in listed {
        if id.check().is_err() || !id.scope().is_held_in(&cx.config.zone) {
            continue;
        }

        let index = cx.replica.index();
        let key = index.key(id);
        let ours = index.heads(&key).unwrap_or_default();
        let known = theirs.iter().filter(|head| ours.contains(head)).count();
        planted!(cx.faults, AnyHeadKnown if known > 0, continue);
        planted!(cx.faults, DeletedNotRepaired if index.is_deleted(&key), continue);
        if known < theirs.len() {
            planted!(cx.faults, StaleReturnee if index.is_deleted(&key), cx.replica.forget(&key));
            differing.push((id.clone(), theirs.clone()));
        }
    }
    differing
}

/// Returns the task, unless it has to wait for searches of local logs.
pub(super) fn search_first(cx: &mut Context<'_, impl Document>, pull: &mut Pull, task: PullTask) -> Option<PullTask> {
    // A task is searched at most once, before its first window. `after` is the cursor of a later window.
    let PullTask::Documents { documents, after: None, searched: None } = task else { return Some(task) };
    let needs_search = |listed: &&DocumentHeads| {
        let (id, theirs) = listed;
        !theirs.is_empty() && cx.replica.needs_search(id) && is_lacking(cx, pull, listed)
    };
    let to_search: Vec<DocumentHeads> = documents.iter().filter(needs_search).cloned().collect();
    if to_search.is_empty() {
        return Some(PullTask::documents(documents));
    }

    let ticket = cx.ids.next_ticket();
    pull.search(ticket, documents, to_search.len());
    for theirs in to_search {
        cx.replica.search(ticket, theirs);
    }
    None
}

/// Sends the request for a task. Returns false, and sends nothing, if the task has nothing left to fetch.
pub(super) fn send(
    cx: &mut Context<'_, impl Document>,
    pull: &Pull,
    request: u32,
    task: &PullTask,
    budget: Option<&Budget>,
    now: Instant,
) -> bool {
    let session = pull.session;
    let scope = pull.scope.clone();

    match task {
        // With hints, the peer tells what has changed, which can spare a comparison.
        &PullTask::Ask { settled, may_wait } => {
            cx.send_hint(session, &scope, &Hint::Ask { request, settled, may_wait })
        }
        &PullTask::News(rest) => cx.send_hint(session, &scope, &Hint::AskMore { request, rest }),
        // Sends a digest for each subrange of keys. Only the reply to `CompareAll` includes recently changed documents.
        PullTask::Compare(prefix) => {
            let sums = cx.replica.index().split(&scope, prefix);
            let prefix = prefix.clone();
            if pull.is_full_sync() {
                let bytes = HistoryMessage::CompareAll { request, prefix, sums }.encode(&scope);
                cx.send_encoded(session, HistoryMessage::NAME, bytes);
            } else {
                cx.send(session, &Frame::Compare { request, scope, prefix, sums });
            }
        }
        PullTask::Feed(part) => {
            // The budget of a paced pull pays for a window of its own size, whatever is asked for.
            let bytes_max = budget.map_or_else(|| pull.feed_window_bytes(now), Budget::window_bytes);
            cx.send_hint(session, &scope, &Hint::Fetch { request, part: *part, bytes_max });
        }
        PullTask::Range { prefix, after } => {
            let wanted = Wanted::Range { scope, prefix: prefix.clone(), after: after.clone() };
            cx.send(session, &Frame::Want { request, wanted });
        }
        PullTask::Documents { documents, after, searched } => {
            let lacking = documents.iter().filter(|listed| is_lacking(cx, pull, listed));
            let documents: Vec<DocumentHeads> =
                lacking.map(|(id, _)| (id.clone(), known_changes(cx, id, searched.as_ref()))).collect();
            if documents.is_empty() {
                return false;
            }
            cx.send(session, &Frame::Want { request, wanted: Wanted::Documents { documents, after: after.clone() } });
        }
    }
    true
}

/// The changes that a request names as present here, so that the peer sends only what follows them.
fn known_changes(cx: &Context<'_, impl Document>, id: &DocumentId, searched: Option<&Landmarks>) -> Vec<ChangeHash> {
    // A peer's base snapshot is to replace the local one. Only a request for the whole document brings it.
    if cx.replica.is_outranked(id) {
        return Vec::new();
    }

    let found = searched.and_then(|found| found.get(id)).map_or(&[][..], Vec::as_slice);
    [local_heads(cx, id), &cx.replica.landmarks(id), found].concat()
}

/// Whether this node may lack one of the peer's heads, as far as the index and the log in memory tell. `theirs` is
/// empty if the peer's heads are unknown.
fn is_lacking(cx: &Context<'_, impl Document>, pull: &Pull, (id, theirs): &DocumentHeads) -> bool {
    if theirs.is_empty() {
        return true;
    }

    let ours = local_heads(cx, id);
    if theirs.iter().all(|head| ours.contains(head)) {
        return false;
    }

    // A full sync proves that this node holds the peer's data, so changes that are not durable yet do not count.
    if pull.is_full_sync() { !cx.replica.stores_all(id, theirs) } else { !cx.replica.knows_all(id, theirs) }
}

fn local_heads<'a>(cx: &'a Context<'_, impl Document>, id: &DocumentId) -> &'a [ChangeHash] {
    cx.replica.index().heads(&cx.replica.index().key(id)).unwrap_or_default()
}
