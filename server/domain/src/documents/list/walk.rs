//! Reads a range of a collection in key order or its reverse, a few documents at a time.
//!
//! A walk first takes a batch of *names* from the engine: the summaries of documents, without their values. It then
//! copies their stored values, and asks the engine only for the documents that have none.
//!
//! Three queues begin at the next document, and each is refilled when it is empty:
//!
//! ```text
//! unvisited   a     b     c     d     e    the names
//! stored      None  None  JSON  None       the stored values of the first names
//! loaded      JSON  JSON                   the engine's answers for the leading gaps in `stored`
//! ```
//!
//! If the documents are small, another thread reads the next refill of `stored` while the walk visits the current one.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use knot_api::documents::FieldConflict;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{Etag, ReadError, Summary, Wall};
use knot_node::handle::{DocumentJson, Handle, ServerEngine, Stopped};
use tokio::task::JoinSet;

use crate::documents::conflicts;
use crate::documents::error::DocumentError;

/// Damaged entries scanned per page.
const DAMAGED_MAX: usize = 1_000;
/// Initial read concurrency.
const READS_FIRST: usize = 4;
const READS_MAX: usize = 16;
/// Target size of a batch of reads, estimated from the previous batch.
const READS_BYTES: usize = 256 << 10;

/// A walk reads ahead if a batch of stored values has at least this many. Fewer are too quick to visit, or too large to
/// hold twice.
const READ_AHEAD_VALUES_MIN: usize = 64;

/// A walk lets other tasks run after this many documents, so that their requests do not wait for a whole batch.
const VISITS_AT_ONCE: usize = 64;

/// The documents that a list can return.
#[derive(Clone, Debug)]
pub(super) struct KeyRange {
    pub(super) scope: Scope,
    pub(super) collection: String,
    pub(super) prefix: String,
    /// If there are any, the range has only the documents with these keys.
    pub(super) keys: BTreeSet<String>,
    /// The keys that an index has offered. No other document matches the query.
    pub(super) candidates: Option<BTreeSet<String>>,
    /// Whether the range has only the documents with conflicts. The walk must then read values.
    pub(super) has_conflicts: bool,
    /// The walk begins at the greatest key.
    pub(super) is_descending: bool,
}

/// What a walk finds under one key.
#[derive(Debug)]
pub(super) enum Visited {
    /// A document with its JSON, unless the walk reads no values.
    Live(Metadata, Option<Bytes>),
    /// The document was deleted after the walk took its name, or lacks the conflicts that the range asks for.
    Skipped,
    Damaged,
}

/// What an entry says beside the key and the value.
#[derive(Debug)]
pub(super) struct Metadata {
    pub(super) etag: Etag,
    pub(super) modified: Wall,
    /// Empty unless the range asks for them.
    pub(super) conflicts: Vec<FieldConflict>,
}

/// The documents that a list leaves out because of damage.
#[derive(Debug, Default)]
pub(super) struct Omitted {
    pub(super) keys: BTreeSet<String>,
    /// The server has further damaged documents, and they may belong to the range.
    pub(super) has_unnamed: bool,
}

/// An iterator over the documents of a [`KeyRange`].
pub(super) struct Walk {
    handle: Handle,
    range: Arc<KeyRange>,
    with_values: bool,
    /// Names per call into the engine.
    names_max: usize,
    /// The last name taken from the engine.
    after: Option<String>,
    has_more_names: bool,
    /// The names that the walk has taken and not yet visited.
    unvisited: VecDeque<Summary>,
    /// The stored values of the first documents of `unvisited`.
    stored: VecDeque<Option<DocumentJson>>,
    /// At most one task, which reads the values that follow those of `stored`. It ends with the walk.
    read_ahead: JoinSet<Result<VecDeque<Option<DocumentJson>>, Stopped>>,
    /// The engine's answers for the first documents of `unvisited`, which have no stored values.
    loaded: VecDeque<Result<Result<DocumentJson, ReadError>, Stopped>>,
    /// How many documents the next refill of `loaded` reads at most.
    concurrent_reads: usize,
}

impl Omitted {
    pub(super) fn extend(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.has_unnamed |= other.has_unnamed;
    }
}

impl KeyRange {
    pub(super) fn new(scope: Scope, collection: String, has_conflicts: bool) -> Self {
        Self {
            scope,
            collection,
            prefix: String::new(),
            keys: BTreeSet::new(),
            candidates: None,
            has_conflicts,
            is_descending: false,
        }
    }

    /// Up to `limit` live documents that follow `after` in the range's direction.
    pub(super) fn names(&self, engine: &ServerEngine, after: Option<&str>, limit: usize) -> Vec<Summary> {
        let Some(keys) = self.explicit_keys() else {
            let list = if self.is_descending { ServerEngine::list_backwards } else { ServerEngine::list };
            return list(engine, &self.scope, &self.collection, &self.prefix, after, limit);
        };

        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let end = Bound::Unbounded;
        let mut keys = keys.range::<str, _>(if self.is_descending { (end, start) } else { (start, end) });
        let keys = std::iter::from_fn(|| if self.is_descending { keys.next_back() } else { keys.next() });
        let keys = keys.filter(|key| self.has(key, after));
        keys.filter_map(|key| named(engine, &self.scope, &self.collection, key)).take(limit).collect()
    }

    /// The keys to look up one by one, if an index or the request has named them.
    pub(super) fn explicit_keys(&self) -> Option<&BTreeSet<String>> {
        match &self.candidates {
            Some(candidates) => Some(candidates),
            None if self.keys.is_empty() => None,
            None => Some(&self.keys),
        }
    }

    /// The damaged documents of the range that the engine leaves out of its lists.
    pub(super) fn damaged(&self, engine: &ServerEngine, after: Option<&str>) -> Omitted {
        let damaged = engine.damaged(0, DAMAGED_MAX + 1);
        let has_unnamed = damaged.len() > DAMAGED_MAX || damaged.iter().any(|entry| entry.document.is_none());
        let keys = (damaged.into_iter().filter_map(|entry| entry.document))
            .filter(|id| *id.scope() == self.scope && id.collection() == self.collection && self.has(id.key(), after))
            .filter(|id| engine.summary(id).is_none())
            .map(|id| id.key().to_owned());
        Omitted { keys: keys.collect(), has_unnamed }
    }

    /// Whether `key` is in the range, and follows `after` in its direction.
    fn has(&self, key: &str, after: Option<&str>) -> bool {
        let follows = after.is_none_or(|after| if self.is_descending { key < after } else { key > after });
        key.starts_with(&self.prefix) && follows && (self.keys.is_empty() || self.keys.contains(key))
    }
}

impl Walk {
    /// Starts a walk after a key. It does not visit the keys that are known to be damaged, and adds them to `damaged`.
    pub(super) async fn begin(
        handle: &Handle,
        range: Arc<KeyRange>,
        after: Option<String>,
        names_max: usize,
        with_values: bool,
        damaged: &mut Omitted,
    ) -> Result<Self, Stopped> {
        let mut walk = Self {
            handle: handle.clone(),
            range,
            with_values,
            names_max,
            after,
            has_more_names: true,
            unvisited: VecDeque::new(),
            stored: VecDeque::new(),
            read_ahead: JoinSet::new(),
            loaded: VecDeque::new(),
            concurrent_reads: READS_FIRST,
        };
        walk.take_names(damaged).await?;
        Ok(walk)
    }

    pub(super) fn has_more(&self) -> bool {
        self.has_more_names || !self.unvisited.is_empty()
    }

    /// Visits the next document. After an error, the same document is still next.
    pub(super) async fn next(&mut self, damaged: &mut Omitted) -> Result<Option<(DocumentId, Visited)>, DocumentError> {
        if self.unvisited.is_empty() && self.has_more_names {
            self.take_names(damaged).await?;
        }

        let Some(&Summary { etag, modified, .. }) = self.unvisited.front() else { return Ok(None) };
        if self.with_values && self.unvisited.len().is_multiple_of(VISITS_AT_ONCE) {
            tokio::task::yield_now().await;
        }

        let metadata = Metadata { etag, modified, conflicts: Vec::new() };
        let visited = if self.with_values { self.read_first().await? } else { Visited::Live(metadata, None) };
        self.stored.pop_front();
        Ok(self.unvisited.pop_front().map(|summary| (summary.id, visited)))
    }

    /// Begins a batch. Damage can hide a document at any time, so each batch asks for that again.
    async fn take_names(&mut self, damaged: &mut Omitted) -> Result<(), Stopped> {
        // One extra name shows that more follow.
        let (range, after, limit) = (self.range.clone(), self.after.clone(), self.names_max + 1);
        let take = move |engine: &ServerEngine, _| {
            (range.names(engine, after.as_deref(), limit), range.damaged(engine, after.as_deref()))
        };
        let (mut names, hidden) = self.handle.query(take).await?;
        damaged.extend(hidden);

        self.has_more_names = names.len() > self.names_max;
        names.truncate(self.names_max);
        self.after = names.last().map(|last| last.id.key().to_owned());
        self.unvisited = names.into();
        Ok(())
    }

    /// Reads the value of the first document of `unvisited`, and its conflicts if the range asks for them.
    async fn read_first(&mut self) -> Result<Visited, DocumentError> {
        if self.stored.is_empty() {
            self.refill_stored().await?;
        }

        // After an error the same document is still next, so the answers for later ones must leave `loaded`.
        let answer = match self.stored.front_mut().and_then(Option::take) {
            Some(document) => Ok(document),
            None => self.load_first().await.inspect_err(|_| self.loaded.clear())?,
        };

        let answer = match (answer, self.unvisited.front()) {
            (Ok(document), Some(summary)) if self.range.has_conflicts && document.may_conflict => {
                let _permit = self.handle.value_permit().await?;
                conflicts::add(&self.handle, &summary.id, document).await?
            }
            (answer, _) => answer.map(|document| (document, Vec::new())),
        };

        match answer {
            Ok((_, conflicts)) if self.range.has_conflicts && conflicts.is_empty() => Ok(Visited::Skipped),
            Ok((DocumentJson { etag, modified, json, .. }, conflicts)) => {
                Ok(Visited::Live(Metadata { etag, modified, conflicts }, Some(json)))
            }
            Err(ReadError::NotFound | ReadError::Gone { .. }) => Ok(Visited::Skipped),
            Err(ReadError::Unreadable) => Ok(Visited::Damaged),
            Err(error) => {
                self.loaded.clear();
                Err(error.into())
            }
        }
    }

    /// Takes the next batch of stored values, and starts to read the one after it.
    async fn refill_stored(&mut self) -> Result<(), Stopped> {
        self.stored = match self.read_ahead.join_next().await {
            Some(joined) => joined.map_err(|_| Stopped)??,
            None => read_stored(&self.handle, self.unvisited.iter().map(summary_id)).await?,
        };

        let count = self.stored.len();
        if count >= READ_AHEAD_VALUES_MIN && count < self.unvisited.len() {
            let ids: Vec<DocumentId> = self.unvisited.range(count..).take(count).map(summary_id).cloned().collect();
            let handle = self.handle.clone();
            self.read_ahead.spawn(async move { read_stored(&handle, ids.iter()).await });
        }
        Ok(())
    }

    /// The engine's answer for the first document of `unvisited`, which has no stored value.
    async fn load_first(&mut self) -> Result<Result<DocumentJson, ReadError>, Stopped> {
        if self.loaded.is_empty() {
            self.load_batch().await;
        }
        self.loaded.pop_front().unwrap_or(Err(Stopped))
    }

    /// Concurrently reads the next few documents that have no stored value.
    async fn load_batch(&mut self) {
        let count = self.stored.iter().take(self.concurrent_reads).take_while(|stored| stored.is_none()).count();
        let mut reads = JoinSet::new();
        for (index, summary) in self.unvisited.iter().take(count).enumerate() {
            let handle = self.handle.clone();
            let id = summary.id.clone();
            reads.spawn(async move { (index, read(&handle, id).await) });
        }

        let mut answers = reads.join_all().await;
        answers.sort_unstable_by_key(|(index, _)| *index);
        self.loaded = answers.into_iter().map(|(_, answer)| answer).collect();

        // Size the next batch so that it takes about `READS_BYTES`.
        let bytes: usize = self.loaded.iter().flatten().flatten().map(|document| document.json.len()).sum();
        let average_bytes = bytes.div_ceil(count).max(1);
        self.concurrent_reads = (READS_BYTES / average_bytes).clamp(1, READS_MAX);
    }
}

/// The live document with this key. Unlike a lookup by id, it also finds one whose name is no longer valid.
pub fn named(engine: &ServerEngine, scope: &Scope, collection: &str, key: &str) -> Option<Summary> {
    engine.list(scope, collection, key, None, 1).pop().filter(|found| found.id.key() == key)
}

/// The id of a summary. A closure in its place would keep the future that holds it from being `Send`.
pub(in crate::documents) fn summary_id(summary: &Summary) -> &DocumentId {
    &summary.id
}

async fn read_stored(
    handle: &Handle,
    ids: impl Iterator<Item = &DocumentId>,
) -> Result<VecDeque<Option<DocumentJson>>, Stopped> {
    let _permit = handle.value_permit().await?;
    handle.stored_json(ids).await
}

async fn read(handle: &Handle, id: DocumentId) -> Result<Result<DocumentJson, ReadError>, Stopped> {
    let _permit = handle.value_permit().await?;
    handle.read_json(id).await
}
