//! The responding side of repair: sends changes in bounded windows.
//!
//! Each request gets one window, and a cursor if more are left. The peer repeats its request with that cursor, so the
//! responder keeps no state between windows. There are three kinds of request:
//!
//! - For a range of keys, the responder loads the rows once, and sends them as they are stored.
//! - For a part of the [feed](super::feed), it does the same for the next documents there.
//! - For documents, the peer names the heads that it holds. Each document has up to two [steps](ServeStep). A
//!   [`LogScan`] reads the log backwards, one page with each load, to find the changes that the peer lacks. Then the
//!   responder loads and sends those. The cursor lists the unsent ones, so each log is scanned once.
//!
//! A response holds one window, one page and the scan in memory. Window and page may each exceed `window_bytes` by
//! one change.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::feed::{FeedPage, FeedRequest};
use super::missing::{LogScan, MissingRanges};
use crate::documents::gate::Log;
use crate::documents::{Document, DocumentId, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{ChangeHash, SessionId};
use crate::replication::open::Documents;
use crate::replication::store::Store;
use crate::replication::store::outbox::{Effect, LoadPurpose};
use crate::replication::store::records::{
    DOC_KEY_BYTES, DocKey, DocumentRecord, StoredChange, changes_between, prefix_end,
};
use crate::sometimes;
use crate::stats::Stats;
use crate::storage::{Query, Table};
use crate::wire::{DocumentChanges, Wanted};

/// The length prefixes of a document's name and of its list of changes.
const PREFIX_BYTES: usize = 12;

/// A response in progress.
#[derive(Debug)]
struct RepairResponse {
    session: SessionId,
    request: u32,
    /// The document that is being scanned or sent. `None` between documents, and for a range request.
    current: Option<CurrentDocument>,
    /// The documents that come after it.
    left: VecDeque<RequestedDocument>,
    /// The documents of a request for a part of the feed.
    feed: Option<FeedPage>,
    /// The window so far, which has a size of `bytes`.
    changes: Vec<DocumentChanges>,
    bytes: usize,
    window_bytes: usize,
    is_full: bool,
}

#[derive(Debug)]
struct RequestedDocument {
    key: DocKey,
    id: DocumentId,
    /// The peer's heads.
    heads: Vec<ChangeHash>,
    /// What is left to send, if the cursor says so.
    missing: Option<MissingRanges>,
}

#[derive(Debug)]
struct CurrentDocument {
    key: DocKey,
    id: DocumentId,
    stage: ServeStep,
}

/// What a response is doing for its current document.
#[derive(Debug)]
enum ServeStep {
    Scan(LogScan),
    Send(MissingRanges),
}

/// Where the next window of a request for documents begins.
#[derive(Debug, Serialize, Deserialize)]
struct Cursor {
    key: [u8; DOC_KEY_BYTES],
    missing: Option<MissingRanges>,
}

/// What storage has returned for a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadedRows<'a> {
    pub(crate) entries: &'a [(Bytes, Bytes)],
    /// False if the load has stopped at its limit of bytes.
    pub(crate) complete: bool,
}

/// The responses in progress.
#[derive(Debug, Default)]
pub(crate) struct RepairResponses {
    /// Each response under a local number, which its loads carry. `request` is the number that the peer has chosen.
    in_flight: BTreeMap<u64, RepairResponse>,
    /// The sessions whose peers have asked for smaller windows.
    window_limits: BTreeMap<SessionId, usize>,
    /// Whether the driver can load several documents at once.
    loads_in_groups: bool,
}

impl Cursor {
    fn encode(&self) -> Bytes {
        // Serialising into memory cannot fail.
        postcard::to_vec(self).unwrap_or_default().into()
    }
}

impl RepairResponse {
    fn new(session: SessionId, request: u32, window_bytes: usize) -> Self {
        Self {
            session,
            request,
            current: None,
            left: VecDeque::new(),
            feed: None,
            changes: Vec::new(),
            bytes: 0,
            window_bytes,
            is_full: false,
        }
    }

    /// Goes through documents and stages until one needs rows. Returns `None` when the window is ready to be sent.
    fn next_query<D: Document>(&mut self, store: &Store, open: &Documents<D>) -> Option<Query> {
        loop {
            match &self.current {
                None if self.is_full => return None,
                None => {
                    let asked = self.left.pop_front()?;
                    if let Some(record) = store.index().record(&asked.key) {
                        let log = open.log(&asked.key);
                        self.current = begin_document(record, log, asked, store.faults());
                    }
                }
                Some(CurrentDocument { key, stage: ServeStep::Scan(scan), .. }) => match scan.next_page() {
                    Some((from, to)) => return Some(changes_between(key, from, to, self.window_bytes)),
                    None => self.end_stage(),
                },
                Some(CurrentDocument { key, stage: ServeStep::Send(missing), .. }) => match missing.first() {
                    Some(_) if self.is_full => return None,
                    Some((from, to)) => {
                        let room = self.window_bytes.saturating_sub(self.bytes);
                        return Some(changes_between(key, from, to, room));
                    }
                    None => self.end_stage(),
                },
            }
        }
    }

    fn end_stage(&mut self) {
        self.current = self.current.take().and_then(CurrentDocument::next);
    }

    /// Returns `None` if this window is the last one.
    fn cursor(&self) -> Option<Cursor> {
        if let Some(CurrentDocument { key, stage: ServeStep::Send(missing), .. }) = &self.current {
            return Some(Cursor { key: key.0, missing: Some(missing.clone()) });
        }
        self.left.front().map(|next| Cursor { key: next.key.0, missing: next.missing.clone() })
    }

    /// Adds the missing changes among these rows to the window, as far as they fit.
    fn fill_window(&mut self, entries: &[(Bytes, Bytes)]) {
        let Some(CurrentDocument { id, stage: ServeStep::Send(missing), .. }) = &mut self.current else { return };
        for change in entries.iter().filter_map(|(key, value)| StoredChange::read(key, value)) {
            if !missing.contains(change.order) {
                continue;
            }

            let is_same_document = self.changes.last().is_some_and(|last| last.document == *id);
            let bytes = change.chunk.len() + if is_same_document { 0 } else { encoded_name_bytes(id) };
            // An oversized change is sent alone.
            if !self.changes.is_empty() && self.bytes + bytes > self.window_bytes {
                sometimes!("window cut");
                self.is_full = true;
                return;
            }

            self.bytes += bytes;
            missing.remove_below(change.order + 1);
            match self.changes.last_mut() {
                Some(last) if is_same_document => last.changes.push(change.chunk),
                Some(_) | None => {
                    self.changes.push(DocumentChanges { document: id.clone(), changes: vec![change.chunk] })
                }
            }
        }
        self.is_full |= self.bytes >= self.window_bytes;
    }
}

impl RepairResponses {
    /// Starts a response, which ends in [`Effect::Window`].
    pub(crate) fn start<D: Document>(
        &mut self,
        store: &mut Store,
        open: &Documents<D>,
        session: SessionId,
        request: u32,
        wanted: Wanted,
        stats: &mut Stats,
    ) {
        let Some((number, mut response)) = self.begin(store, session, request, stats) else { return };
        match wanted {
            Wanted::Range { scope, prefix, after } => {
                let query = Self::range_query(store, &scope, &prefix, after, response.window_bytes);
                self.in_flight.insert(number, response);
                store.outbox.load(query, LoadPurpose::Serve(number));
            }
            Wanted::Documents { documents, after } => {
                response.left = Self::requested_documents(store, documents, after.as_deref());
                self.in_flight.insert(number, response);
                self.proceed(store, open, number);
            }
        }
    }

    /// Like [`RepairResponses::start`], for a part of the feed.
    pub(crate) fn start_feed(
        &mut self,
        store: &mut Store,
        session: SessionId,
        request: u32,
        wanted: &FeedRequest,
        stats: &mut Stats,
    ) {
        // A load for each document would be slower than the ranges that the peer asks for next.
        if !self.loads_in_groups {
            return store.outbox.emit(Effect::Window { session, request, changes: Vec::new(), next: None });
        }
        let Some((number, mut response)) = self.begin(store, session, request, stats) else { return };

        response.window_bytes = response.window_bytes.min(wanted.bytes_max).max(1);
        let (page, query) = FeedPage::new(store.index(), wanted, response.window_bytes);
        self.in_flight.insert(number, RepairResponse { feed: Some(page), ..response });
        store.outbox.load_documents(query, LoadPurpose::Serve(number));
    }

    pub(crate) const fn load_in_groups(&mut self) {
        self.loads_in_groups = true;
    }

    /// Returns an empty response with its number, unless the session has too many.
    fn begin(
        &self,
        store: &mut Store,
        session: SessionId,
        request: u32,
        stats: &mut Stats,
    ) -> Option<(u64, RepairResponse)> {
        let in_session = self.in_flight.values().filter(|response| response.session == session).count();
        if in_session >= store.limits().serves_per_peer {
            sometimes!("request without room");
            stats.dropped("repair requests without room");
            return None;
        }

        let limit = self.window_limits.get(&session).copied().unwrap_or(usize::MAX);
        let response = RepairResponse::new(session, request, store.limits().window_bytes.min(limit));
        Some((store.outbox.next_number(), response))
    }

    /// Reads the rows of a range request that follow the cursor `after`.
    fn range_query(store: &Store, scope: &Scope, prefix: &[u8], after: Option<Bytes>, bytes_max: usize) -> Query {
        let key_prefix = store.index().key_prefix(scope, prefix);
        let end = prefix_end(&key_prefix).unwrap_or_default().into();

        // A cursor outside the prefix could expose another scope.
        let after = after.filter(|after| after.starts_with(&key_prefix));
        planted!(store.faults(), CursorNotAdvanced, let after = None);
        // Appending zero gives the next key.
        let start = after.map_or_else(|| key_prefix.into(), |after| [&after[..], &[0]].concat().into());
        Query { table: Table::Changes, start, end, bytes_max }
    }

    /// The documents that are left to send after a cursor, in the order of their keys.
    fn requested_documents(
        store: &Store,
        documents: Vec<(DocumentId, Vec<ChangeHash>)>,
        after: Option<&[u8]>,
    ) -> VecDeque<RequestedDocument> {
        let named = |(id, heads)| RequestedDocument { key: store.index().key(&id), id, heads, missing: None };
        let mut asked: Vec<RequestedDocument> = documents.into_iter().map(named).collect();
        asked.sort_by_key(|asked| asked.key);

        // Ignoring an invalid cursor only resends changes.
        if let Some(cursor) = after.and_then(|after| postcard::from_bytes::<Cursor>(after).ok()) {
            asked.retain(|asked| asked.key.0 >= cursor.key);
            if let Some(first) = asked.first_mut().filter(|first| first.key.0 == cursor.key) {
                sometimes!("document resumed", cursor.missing.is_some());
                first.missing = cursor.missing;
            }
        }
        asked.into()
    }

    /// Loads the next rows of a request for documents, or sends its window.
    fn proceed<D: Document>(&mut self, store: &mut Store, open: &Documents<D>, number: u64) {
        let Some(response) = self.in_flight.get_mut(&number) else { return };
        if let Some(query) = response.next_query(store, open) {
            store.outbox.load(query, LoadPurpose::Serve(number));
        } else {
            self.finish(store, number);
        }
    }

    /// Sends the window.
    fn finish(&mut self, store: &mut Store, number: u64) {
        let Some(response) = self.in_flight.remove(&number) else { return };
        let next = response.cursor().map(|cursor| cursor.encode());
        let RepairResponse { session, request, changes, .. } = response;
        planted!(store.faults(), ServesLeak, self.in_flight.insert(number, RepairResponse::new(session, request, 0)));
        store.outbox.emit(Effect::Window { session, request, changes, next });
    }

    /// Continues a response with the rows that it has asked for. `trimming` is the document that is being trimmed.
    pub(crate) fn on_loaded<D: Document>(
        &mut self,
        store: &mut Store,
        open: &Documents<D>,
        number: u64,
        LoadedRows { entries, complete }: LoadedRows<'_>,
        trimming: Option<DocKey>,
        stats: &mut Stats,
    ) {
        let Some(response) = self.in_flight.get_mut(&number) else { return };
        match &mut response.current {
            // Only a request for a range or for the feed loads rows without a current document.
            None => {
                self.finish_range(store, number, entries, complete);
                return;
            }
            Some(CurrentDocument { stage: ServeStep::Scan(scan), .. }) => {
                // The scan ends at the start of the log. If no previous page had a missing change, this one has all.
                let is_last_page = complete && scan.next_page().is_some_and(|(from, _)| from == 0);
                let page_has_all_missing = is_last_page && scan.found_nothing();
                sometimes!("piece too large", !complete);
                if scan.read::<D>(entries, complete, response.window_bytes).is_err() {
                    return self.skip_unreadable(store, open, number, trimming, stats);
                }

                // Send these rows at once, instead of loading them again.
                if page_has_all_missing {
                    response.end_stage();
                    response.fill_window(entries);
                }
            }
            Some(CurrentDocument { stage: ServeStep::Send(missing), .. }) => {
                let unsent_before = missing.first();
                response.fill_window(entries);

                // If the window had room and the rows have added nothing, the wanted ones are corrupt or gone.
                let missing = response.current.as_ref().and_then(CurrentDocument::missing);
                if !response.is_full && missing.and_then(MissingRanges::first) == unsent_before {
                    return self.skip_unreadable(store, open, number, trimming, stats);
                }
                response.is_full |= !complete;
            }
        }
        self.proceed(store, open, number);
    }

    /// Goes on after rows of the current document were corrupt or missing.
    fn skip_unreadable<D: Document>(
        &mut self,
        store: &mut Store,
        open: &Documents<D>,
        number: u64,
        trimming: Option<DocKey>,
        stats: &mut Stats,
    ) {
        let Some(response) = self.in_flight.get_mut(&number) else { return };
        let Some(current) = response.current.take() else { return };
        let is_trimming = trimming == Some(current.key);
        match store.index().record(&current.key) {
            // Rows that are being replaced are not damaged.
            Some(_) if store.is_replacing(&current.key) => {}
            // A trim overtook the scan. The peer assumes a complete answer, so send the whole document.
            Some(record) if matches!(current.stage, ServeStep::Scan(_)) && (is_trimming || record.base.changes > 0) => {
                response.current =
                    Some(CurrentDocument { stage: ServeStep::Send(MissingRanges::all(record.changes)), ..current });
            }
            Some(_) => stats.dropped("document unreadable"),
            None => {}
        }
        self.proceed(store, open, number);
    }

    /// Sends the rows of a request for a range or for the feed. A range's cursor is the key of the window's last row.
    fn finish_range(&mut self, store: &mut Store, number: u64, entries: &[(Bytes, Bytes)], complete: bool) {
        let Some(RepairResponse { session, request, window_bytes, feed, .. }) = self.in_flight.remove(&number) else {
            return;
        };
        if let Some(page) = &feed {
            store.index().prefetch(page.keys().take(entries.len()));
        }

        // The load's limit has counted the keys of the rows, but a window carries the names of their documents, which
        // can be longer. With half a window of slack, all loaded rows fit unless the names are unusually long.
        let (changes, taken) = group_by_document(store, entries, window_bytes + window_bytes / 2);
        let has_more = !complete || taken < entries.len();
        sometimes!("range cut", has_more);

        let last = if has_more { entries[..taken].last() } else { None };
        let next = match (feed, last) {
            (None, last) => last.map(|(key, _)| key.clone()),
            (Some(page), None) => page.cursor_after_all(),
            (Some(page), Some(last)) => page.cursor_after(last),
        };
        store.outbox.emit(Effect::Window { session, request, changes, next });
    }

    pub(crate) fn limit_windows(&mut self, session: SessionId, bytes: usize) {
        self.window_limits.insert(session, bytes.max(1));
    }

    /// Drops the response. The peer asks again.
    pub(crate) fn on_load_failed(&mut self, number: u64) {
        self.in_flight.remove(&number);
    }

    pub(crate) fn len(&self) -> usize {
        self.in_flight.len()
    }

    pub(crate) fn forget_session(&mut self, session: SessionId) {
        self.in_flight.retain(|_, response| response.session != session);
        self.window_limits.remove(&session);
    }
}

impl CurrentDocument {
    /// Moves to the next stage. Returns `None` when the document is done.
    fn next(self) -> Option<Self> {
        match self.stage {
            ServeStep::Scan(scan) => Some(Self { stage: ServeStep::Send(scan.into_missing()), ..self }),
            ServeStep::Send(_) => None,
        }
    }

    fn missing(&self) -> Option<&MissingRanges> {
        match &self.stage {
            ServeStep::Scan(_) => None,
            ServeStep::Send(missing) => Some(missing),
        }
    }
}

/// Chooses the first stage for a document. `log` is the one in memory, if any. Returns `None` if the peer is up to
/// date.
fn begin_document(
    record: DocumentRecord,
    log: Option<&Log>,
    asked: RequestedDocument,
    faults: Faults,
) -> Option<CurrentDocument> {
    let RequestedDocument { key, id, heads, missing } = asked;
    let peer_has_all = record.heads.iter().all(|head| heads.contains(head));
    planted!(faults, AnyHeadServed if record.heads.iter().any(|head| heads.contains(head)), let peer_has_all = true);

    let stage = if let Some(missing) = missing
        && missing.is_valid(record.changes)
    {
        // An earlier window has found the missing changes.
        ServeStep::Send(missing)
    } else if peer_has_all {
        return None;
    } else if heads.is_empty() {
        ServeStep::Send(MissingRanges::all(record.changes))
    } else if let Some(mut lacking) = log.and_then(|log| log.lacking(&heads)) {
        sometimes!("log at hand");
        // The log may have more than is durable.
        lacking.retain(|order| *order < record.changes);
        if lacking.is_empty() {
            return None;
        }
        ServeStep::Send(MissingRanges::from_indexes(&lacking))
    } else {
        sometimes!("log scanned");
        ServeStep::Scan(LogScan::new(record.changes, heads).trimmed(record.base.changes, record.heads))
    };
    Some(CurrentDocument { key, id, stage })
}

/// Groups the leading entries that fit `bytes_max`, at least one. Also returns their number.
fn group_by_document(store: &Store, entries: &[(Bytes, Bytes)], bytes_max: usize) -> (Vec<DocumentChanges>, usize) {
    let mut grouped: Vec<DocumentChanges> = Vec::new();
    let mut last_key = None;
    let mut bytes = 0;
    for (at, (key, value)) in entries.iter().enumerate() {
        let Some(change) = StoredChange::read(key, value) else { continue };
        let new_document = if last_key == Some(change.key) {
            None
        } else {
            // Only the index knows the name under which a row can be sent.
            let Some(id) = store.index().id(&change.key) else { continue };
            Some(id)
        };

        bytes += value.len() + new_document.as_ref().map_or(0, encoded_name_bytes);
        if at > 0 && bytes > bytes_max {
            return (grouped, at);
        }

        last_key = Some(change.key);
        if let Some(document) = new_document {
            grouped.push(DocumentChanges { document, changes: Vec::new() });
        }
        if let Some(group) = grouped.last_mut() {
            group.changes.push(change.chunk);
        }
    }
    (grouped, entries.len())
}

/// An upper bound of a name's size on the wire. [`name_bytes`](crate::wire::name_bytes) bounds its size in memory,
/// which is larger.
fn encoded_name_bytes(id: &DocumentId) -> usize {
    let zone = if let Scope::Zone(zone) = id.scope() { zone.len() } else { 0 };
    PREFIX_BYTES + zone + id.collection().len() + id.key().len()
}
