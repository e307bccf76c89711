//! The gate: validates a change by its metadata, against the [`Log`] of its document.
//!
//! A change that passes goes on to its trial, which applies its operations. Every log starts at the genesis. To save
//! memory, a [`Cut`] can replace a log's first changes with the few that later ones name.
//!
//! [`judge`] looks only at a change and its ancestors, so all replicas agree. The rules match how Automerge 0.12
//! authors changes:
//!
//! - **Sequence.** `seq` is 1, or a direct dependency has the same actor and `seq - 1`. No ancestor has the same actor
//!   and `seq`.
//! - **Operation counter.** `start_op` is one above the ancestors' greatest counter, so an author cannot jump to an
//!   overflow.
//! - **Actors.** The actor is bound to a node, and operations refer only to actors of ancestors.
//!
//! **Equivocation** is the exception. Automerge cannot hold two changes with one (actor, seq). If several pass the
//! rules above, the lowest hash wins, regardless of arrival order or trial results. The others and their descendants
//! are quarantined, even if already applied. Honest nodes never equivocate. Trial results are ignored because a replica
//! may not have run the trial. Each of those others gets the reason [`Quarantine::SequenceGap`].
//!
//! Callers name a change by its index, which counts from the start of the full log. Inside a [`Log`], a change has a
//! ordinal instead: 0 is the genesis, and `i + 1` is the `i`th entry in memory. A change is live unless it is
//! quarantined.
//!
//! For example, a cut after 100 changes keeps entries for 2 of them, and drops 98. The next change has index 100 and
//! ordinal 3.

mod cut;
mod deadlines;
mod dots;
mod pages;
mod work;

use std::cell::OnceCell;
use std::collections::BTreeSet;

pub use self::cut::Cut;
pub use self::deadlines::DeadlineEffect;
pub(crate) use self::work::BYTES_PER_OP;
use super::{Actor, CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, Quarantine};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// Half of Automerge's 32-bit range, beyond which it panics. Lasts seven years at ten operations per second.
pub const OPERATION_COUNTER_MAX: u64 = 1 << 31;
/// An `Option` would add eight bytes to each entry.
pub(super) const UNKNOWN_TIME: Wall = Wall(i64::MIN);

/// The verdict of [`judge`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judgement {
    /// Already in the log.
    Known,
    /// Must wait for dependencies.
    Orphan {
        /// The direct dependencies that the log lacks.
        missing: Vec<ChangeHash>,
    },
    /// May proceed to a trial.
    Admit,
    /// Must be stored without being applied, for this reason.
    Quarantine(Quarantine),
}

/// A document's change graph without content, in causal arrival order. Indexes start at 0 and exclude the genesis.
/// About 80 bytes per change.
#[derive(Clone, Debug)]
pub struct Log {
    genesis: ChangeHash,
    entries: Vec<LogEntry>,
    /// Concatenated dependency ordinals. Ordinal 0 is the genesis; `i + 1` is entry `i`.
    deps: Vec<u32>,
    /// The first bytes of each entry's hash, with its ordinal.
    by_hash: BTreeSet<([u8; 4], u32)>,
    authors: Vec<LogAuthor>,
    /// The indexes of `authors`, sorted by actor.
    by_actor: Vec<u32>,
    heads: Vec<u32>,
    live_heads: Vec<u32>,
    /// The number of changes before a cut that are not in `entries`. Indexes count them.
    dropped: usize,
    /// The number of leading entries that represent the cut.
    kept: usize,
    /// The last ordinal that does not descend from the whole cut.
    last_concurrent: u32,
    /// A few changes before the cut, which repair names to find common history.
    landmarks: Vec<cut::Landmark>,
    work: work::LogWork,
}

#[derive(Clone, Debug)]
struct LogEntry {
    hash: ChangeHash,
    seq: u64,
    last_op: u64,
    /// When it was made. It is [`UNKNOWN_TIME`] before a cut.
    wall: Wall,
    /// Its range in [`Log::deps`].
    deps_start: u32,
    deps_len: u32,
    /// An index into [`Log::authors`].
    author: u32,
    kind: ChangeKind,
    /// What the change does to the document's deadline.
    effect: DeadlineEffect,
    /// The last ordinal among it and its ancestors that has set or removed the deadline. Zero if none is known.
    decision: u32,
    /// What applying it costs; see [`work`].
    work: u32,
    /// It has passed all rules but equivocation, so it competes with other changes for its actor and `seq`.
    contends: bool,
    quarantined: Option<Quarantine>,
}

#[derive(Clone, Debug)]
struct LogAuthor {
    actor: Actor,
    /// Includes quarantined changes.
    greatest_seq: u64,
    /// The authors that its changes are proven to have seen, so that the next change needs no search of its ancestors.
    /// `None` unless its changes form one valid chain.
    has_seen: Option<BTreeSet<u32>>,
}

/// A set of ordinals, such as the ancestors of a change.
enum OrdinalSet {
    All,
    /// One flag for each ordinal.
    Marked(Vec<bool>),
}

/// The ancestors of a new change. Most changes pass the rules without them, so they are computed on demand.
struct Ancestry<'a> {
    log: &'a Log,
    deps: &'a [u32],
    ordinals: OnceCell<OrdinalSet>,
}

impl Log {
    /// Creates a log with only the genesis.
    #[must_use]
    pub fn new(genesis: &ChangeHash) -> Self {
        Self {
            genesis: *genesis,
            entries: Vec::new(),
            deps: Vec::new(),
            by_hash: BTreeSet::new(),
            authors: Vec::new(),
            by_actor: Vec::new(),
            heads: vec![0],
            live_heads: vec![0],
            dropped: 0,
            kept: 0,
            last_concurrent: 0,
            landmarks: Vec::new(),
            work: work::LogWork::default(),
        }
    }

    /// Appends a change and returns the indexes that it displaces into quarantine. The change itself may be quarantined
    /// too: check [`Log::quarantined`].
    ///
    /// # Panics
    /// If the change is a duplicate or lacks a dependency.
    pub fn push(&mut self, header: &ChangeHeader, quarantined: Option<Quarantine>) -> Vec<usize> {
        assert!(!self.contains(&header.hash), "change {} is in the log already", header.hash);
        let deps = self.ordinals(&header.deps);
        assert!(deps.len() == header.deps.len(), "change {} is pushed before its dependencies", header.hash);

        // Of the valid changes with one actor and `seq`, only the one with the lowest hash stays live.
        let contends = self.check_rules(header, &deps).is_none();
        let rivals = if contends { self.rivals(header) } else { Vec::new() };
        let has_lost = self.loses_to_any(header, &rivals);
        let quarantined = match quarantined {
            None if self.is_any_quarantined(&deps) => Some(Quarantine::Ancestor),
            None if has_lost => Some(Quarantine::SequenceGap),
            given => given,
        };

        let entry = LogEntry {
            hash: header.hash,
            seq: header.seq,
            last_op: last_op(header),
            wall: header.wall,
            deps_start: 0,
            deps_len: 0,
            author: self.intern_author(&header.actor),
            kind: header.kind,
            effect: DeadlineEffect::default(),
            decision: 0,
            work: 0,
            contends,
            quarantined,
        };
        self.record_seen_authors(&entry, &header.refers_to);
        self.append(entry, deps);

        if has_lost { Vec::new() } else { self.quarantine_with_descendants(&rivals, Quarantine::SequenceGap) }
    }

    /// Updates [`LogAuthor::has_seen`] for an entry that is about to be appended.
    fn record_seen_authors(&mut self, entry: &LogEntry, refers_to: &[Actor]) {
        let seen: Vec<u32> = refers_to.iter().filter_map(|actor| self.author_index(actor)).collect();
        let Some(author) = self.authors.get_mut(entry.author as usize) else { return };

        let extends_chain = entry.contends && author.is_next(entry.seq);
        if !extends_chain {
            author.has_seen = None;
        } else if let Some(has_seen) = &mut author.has_seen {
            has_seen.extend(seen);
        }
    }

    /// Links a new entry into the graph, and sets its `deps_start` and `deps_len`.
    fn append(&mut self, entry: LogEntry, deps: Vec<u32>) {
        let ordinal = ordinal_of(self.entries.len());
        self.by_hash.insert((prefix_of(&entry.hash), ordinal));
        if let Some(author) = self.authors.get_mut(entry.author as usize) {
            author.greatest_seq = author.greatest_seq.max(entry.seq);
        }

        advance_heads(&mut self.heads, &deps, ordinal);
        if entry.quarantined.is_none() {
            advance_heads(&mut self.live_heads, &deps, ordinal);
        }

        self.work.add(entry.work);
        self.entries.push(LogEntry { deps_start: to_u32(self.deps.len()), deps_len: to_u32(deps.len()), ..entry });
        self.track_concurrent(ordinal, &deps);
        self.deps.extend(deps);
        assert_eq!(self.by_hash.len(), self.entries.len(), "each entry can be found by its hash");
    }

    /// Whether pushing this admitted change quarantines earlier ones. If so, rebuild the document without them before
    /// its trial.
    #[must_use]
    pub fn displaces(&self, header: &ChangeHeader) -> bool {
        !self.rivals(header).is_empty()
    }

    /// Quarantines a change and its descendants. Returns the newly affected indexes.
    pub fn quarantine(&mut self, index: usize, why: Quarantine) -> Vec<usize> {
        let Some(in_memory) = index.checked_sub(self.dropped) else { return Vec::new() };
        self.quarantine_with_descendants(&[ordinal_of(in_memory)], why)
    }

    /// The number of changes, including those before a cut but not the genesis.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len() + self.dropped
    }

    /// Whether the log has no entries besides the genesis.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Sorted heads, including quarantined changes. An empty log's head is the genesis.
    #[must_use]
    pub fn heads(&self) -> Vec<ChangeHash> {
        self.sorted_hashes(&self.heads)
    }

    /// The heads without quarantined changes.
    #[must_use]
    pub fn live_heads(&self) -> Vec<ChangeHash> {
        self.sorted_hashes(&self.live_heads)
    }

    /// Whether every live head is a delete or the genesis.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.live_kinds().all(|kind| kind == ChangeKind::Delete)
    }

    /// Whether a concurrent edit overrides a delete.
    #[must_use]
    pub fn is_revived(&self) -> bool {
        self.live_kinds().any(|kind| kind == ChangeKind::Delete) && !self.is_deleted()
    }

    /// Whether the log holds the change, even in quarantine. It always holds the genesis.
    #[must_use]
    pub fn contains(&self, hash: &ChangeHash) -> bool {
        self.ordinal(hash).is_some()
    }

    /// The index of a change. Returns `None` for the genesis or an unknown change.
    #[must_use]
    pub fn index_of(&self, hash: &ChangeHash) -> Option<usize> {
        self.ordinal(hash)?.checked_sub(1).map(|index| index as usize + self.dropped)
    }

    /// The hash of the change at `index`; `None` if the log has no such entry.
    #[must_use]
    pub fn hash(&self, index: usize) -> Option<&ChangeHash> {
        self.entries.get(index.checked_sub(self.dropped)?).map(|entry| &entry.hash)
    }

    /// Why the change at `index` is quarantined, if it is.
    #[must_use]
    pub fn quarantined(&self, index: usize) -> Option<Quarantine> {
        self.entries.get(index.checked_sub(self.dropped)?)?.quarantined
    }

    /// The actor's highest sequence number, including quarantined changes; 0 for an unknown actor.
    #[must_use]
    pub fn greatest_seq(&self, actor: &Actor) -> u64 {
        self.author(actor).map_or(0, |author| author.greatest_seq)
    }

    /// Ascending indexes of changes unreachable from `their_heads`. Ignores unknown heads.
    ///
    /// A log that begins at a cut lists only the changes after it.
    #[must_use]
    pub fn missing_from(&self, their_heads: &[ChangeHash]) -> Vec<usize> {
        self.unreachable_from(&self.ordinals(their_heads)).into_iter().map(|index| index as usize).collect()
    }

    /// Whether the log contains all of `heads`.
    #[must_use]
    pub fn knows_all(&self, heads: &[ChangeHash]) -> bool {
        heads.iter().all(|head| self.contains(head))
    }

    /// Approximate heap bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        const WORDS_PER_HASH: usize = 3;
        const ACTOR_ALLOCATION_BYTES: usize = 64;
        let ordinals = self.deps.capacity()
            + WORDS_PER_HASH * self.by_hash.len()
            + self.by_actor.capacity()
            + self.heads.capacity()
            + self.live_heads.capacity();
        self.entries.capacity() * size_of::<LogEntry>()
            + self.authors.capacity() * (size_of::<LogAuthor>() + ACTOR_ALLOCATION_BYTES)
            + ordinals * size_of::<u32>()
    }

    pub(crate) const fn genesis(&self) -> &ChangeHash {
        &self.genesis
    }

    /// The time of the latest head, which does not depend on the order of arrival. A cut keeps no times, so `known`
    /// stands in for a head before it.
    pub(crate) fn modified(&self, known: Wall) -> Wall {
        let times = self.heads.iter().filter_map(|head| self.entry(*head)).map(|entry| entry.wall);
        times.map(|wall| if wall == UNKNOWN_TIME { known } else { wall }).max().unwrap_or(known)
    }

    /// In the order of their first changes in this log.
    pub(crate) fn actors(&self) -> impl Iterator<Item = &Actor> {
        self.authors.iter().map(|author| &author.actor)
    }

    pub(crate) fn is_delete(&self, hash: &ChangeHash) -> bool {
        self.entry_of(hash).is_some_and(|entry| entry.kind == ChangeKind::Delete)
    }

    /// Whether this log has the change `hash` of the log `other`. True if `other` has no entry for it.
    ///
    /// A cut drops hashes, so this goes by the actor and sequence number.
    pub(crate) fn includes(&self, other: &Self, hash: &ChangeHash) -> bool {
        let Some(entry) = other.entry_of(hash) else { return true };
        other.authors.get(entry.author as usize).is_some_and(|author| self.greatest_seq(&author.actor) >= entry.seq)
    }

    /// Checks all rules but equivocation.
    fn check_rules(&self, header: &ChangeHeader, deps: &[u32]) -> Option<Quarantine> {
        if header.ops > CHANGE_OPS_MAX || header.deps.len() > CHANGE_DEPS_MAX {
            return Some(Quarantine::TooLarge);
        }
        if header.actor.node().is_none() {
            return Some(Quarantine::UnboundActor);
        }

        let greatest = deps.iter().map(|dep| self.last_op_at(*dep)).max();
        let follows = greatest.and_then(|greatest| greatest.checked_add(1)) == Some(header.start_op);
        if !follows || last_op(header) > OPERATION_COUNTER_MAX {
            return Some(Quarantine::OperationCounter);
        }

        let ancestry = Ancestry { log: self, deps, ordinals: OnceCell::new() };
        let repeats_ancestor = self.same_author_and_seq(header).any(|ordinal| ancestry.ordinals().has(ordinal));
        if !self.follows_its_author(header, deps) || repeats_ancestor {
            return Some(Quarantine::SequenceGap);
        }
        if !self.refers_only_to_ancestors(header, &ancestry) {
            return Some(Quarantine::UnknownActor);
        }
        None
    }

    /// Whether the change is its author's first, or depends directly on its author's previous one.
    fn follows_its_author(&self, header: &ChangeHeader, deps: &[u32]) -> bool {
        if header.seq <= 1 {
            return header.seq == 1;
        }

        let Some(author) = self.author_index(&header.actor) else { return false };
        let mut parents = deps.iter().filter_map(|dep| self.entry(*dep));
        parents.any(|parent| parent.author == author && parent.seq == header.seq - 1)
    }

    /// Whether each actor that the operations name has written an ancestor of the change.
    fn refers_only_to_ancestors(&self, header: &ChangeHeader, ancestry: &Ancestry<'_>) -> bool {
        // A change that extends its author's chain has seen all that the chain has.
        let chain = self.author(&header.actor).filter(|author| author.is_next(header.seq));
        let already_seen = chain.and_then(|author| author.has_seen.as_ref());

        header.refers_to.iter().all(|actor| {
            let Some(author) = self.author_index(actor) else { return false };
            already_seen.is_some_and(|seen| seen.contains(&author)) || ancestry.has_change_by(author)
        })
    }

    /// The ordinals of the changes that compete with this one for its actor and `seq`.
    fn rivals(&self, header: &ChangeHeader) -> Vec<u32> {
        self.same_author_and_seq(header)
            .filter(|ordinal| self.entry(*ordinal).is_some_and(|entry| entry.contends))
            .collect()
    }

    fn loses_to_any(&self, header: &ChangeHeader, rivals: &[u32]) -> bool {
        rivals.iter().any(|rival| self.hash_at(*rival) < &header.hash)
    }

    fn same_author_and_seq(&self, header: &ChangeHeader) -> impl Iterator<Item = u32> {
        let author = self.author_index(&header.actor);
        let seq = header.seq;

        // An honest change has a new sequence number, and needs no scan.
        let may_be_taken = author.is_some() && seq <= self.greatest_seq(&header.actor);
        let entries: &[LogEntry] = if may_be_taken { &self.entries } else { &[] };
        let same = (1..).zip(entries).filter(move |(_, entry)| Some(entry.author) == author && entry.seq == seq);
        same.map(|(ordinal, _)| ordinal)
    }

    /// Quarantines the changes at `ordinals` and their descendants. Returns the indexes of those that were live.
    fn quarantine_with_descendants(&mut self, ordinals: &[u32], why: Quarantine) -> Vec<usize> {
        let mut affected = Vec::new();
        if ordinals.is_empty() {
            return affected;
        }

        for ordinal in 1..ordinal_of(self.entries.len()) {
            let reason = if ordinals.contains(&ordinal) {
                why
            } else if self.is_any_quarantined(self.deps_at(ordinal)) {
                Quarantine::Ancestor
            } else {
                continue;
            };
            let index = ordinal as usize - 1;
            if let Some(entry) = self.entries.get_mut(index)
                && entry.quarantined.is_none()
            {
                entry.quarantined = Some(reason);
                affected.push(index + self.dropped);
            }
        }

        self.recompute_live_heads();
        affected
    }

    fn recompute_live_heads(&mut self) {
        self.live_heads = vec![0];
        for ordinal in 1..ordinal_of(self.entries.len()) {
            if !self.is_quarantined_at(ordinal) {
                let deps = self.deps_at(ordinal).to_vec();
                advance_heads(&mut self.live_heads, &deps, ordinal);
            }
        }
    }

    /// The ordinals `of`, and all that they descend from.
    fn ancestors(&self, of: &[u32]) -> OrdinalSet {
        if self.heads.iter().all(|head| of.contains(head)) {
            return OrdinalSet::All;
        }

        let mut marked = vec![false; self.entries.len() + 1];
        for ordinal in of {
            mark(&mut marked, *ordinal);
        }
        // Dependencies have lower ordinals, so one pass backwards reaches them all.
        for ordinal in (1..ordinal_of(self.entries.len())).rev() {
            if marked.get(ordinal as usize) == Some(&true) {
                for dep in self.deps_at(ordinal) {
                    mark(&mut marked, *dep);
                }
            }
        }
        OrdinalSet::Marked(marked)
    }

    fn live_kinds(&self) -> impl Iterator<Item = ChangeKind> {
        self.live_heads.iter().filter_map(|head| self.entry(*head).map(|entry| entry.kind))
    }

    fn sorted_hashes(&self, ordinals: &[u32]) -> Vec<ChangeHash> {
        let mut hashes: Vec<_> = ordinals.iter().map(|head| *self.hash_at(*head)).collect();
        hashes.sort_unstable();
        hashes
    }

    fn entry(&self, ordinal: u32) -> Option<&LogEntry> {
        self.entries.get((ordinal as usize).checked_sub(1)?)
    }

    fn entry_of(&self, hash: &ChangeHash) -> Option<&LogEntry> {
        self.entry(self.ordinal(hash)?)
    }

    fn hash_at(&self, ordinal: u32) -> &ChangeHash {
        self.entry(ordinal).map_or(&self.genesis, |entry| &entry.hash)
    }

    fn last_op_at(&self, ordinal: u32) -> u64 {
        self.entry(ordinal).map_or(0, |entry| entry.last_op)
    }

    fn is_quarantined_at(&self, ordinal: u32) -> bool {
        self.entry(ordinal).is_some_and(|entry| entry.quarantined.is_some())
    }

    fn is_any_quarantined(&self, ordinals: &[u32]) -> bool {
        ordinals.iter().any(|ordinal| self.is_quarantined_at(*ordinal))
    }

    fn deps_at(&self, ordinal: u32) -> &[u32] {
        let Some(entry) = self.entry(ordinal) else { return &[] };
        let start = entry.deps_start as usize;
        self.deps.get(start..start + entry.deps_len as usize).unwrap_or_default()
    }

    fn ordinal(&self, hash: &ChangeHash) -> Option<u32> {
        if *hash == self.genesis {
            return Some(0);
        }
        let alike = self.by_hash.range((prefix_of(hash), 0)..=(prefix_of(hash), u32::MAX));
        alike.map(|(_, ordinal)| *ordinal).find(|ordinal| self.hash_at(*ordinal) == hash)
    }

    /// The ordinals of those `hashes` that the log holds.
    fn ordinals(&self, hashes: &[ChangeHash]) -> Vec<u32> {
        hashes.iter().filter_map(|hash| self.ordinal(hash)).collect()
    }

    /// Searches `by_actor`.
    fn find_author(&self, actor: &Actor) -> Result<usize, usize> {
        self.by_actor.binary_search_by(|author| {
            self.authors.get(*author as usize).map_or(std::cmp::Ordering::Less, |author| author.actor.cmp(actor))
        })
    }

    fn author_index(&self, actor: &Actor) -> Option<u32> {
        let slot = self.find_author(actor).ok()?;
        self.by_actor.get(slot).copied()
    }

    fn author(&self, actor: &Actor) -> Option<&LogAuthor> {
        self.authors.get(self.author_index(actor)? as usize)
    }

    /// The actor's index in `authors`. Adds an unknown actor.
    fn intern_author(&mut self, actor: &Actor) -> u32 {
        match self.find_author(actor) {
            Ok(slot) => self.by_actor.get(slot).copied().unwrap_or_default(),
            Err(slot) => {
                let author = to_u32(self.authors.len());
                let actor = Actor(bytes::Bytes::copy_from_slice(&actor.0));
                self.authors.push(LogAuthor { actor, greatest_seq: 0, has_seen: Some(BTreeSet::new()) });
                self.by_actor.insert(slot, author);
                assert_eq!(self.by_actor.len(), self.authors.len(), "each author can be found by its actor");
                author
            }
        }
    }
}

/// Applies the module's rules to a change.
#[must_use]
pub fn judge(log: &Log, header: &ChangeHeader) -> Judgement {
    if log.contains(&header.hash) {
        return Judgement::Known;
    }
    let missing: Vec<_> = header.deps.iter().filter(|dep| !log.contains(dep)).copied().collect();
    if !missing.is_empty() {
        return Judgement::Orphan { missing };
    }

    let deps = log.ordinals(&header.deps);
    if let Some(reason) = log.check_rules(header, &deps) {
        return Judgement::Quarantine(reason);
    }
    if log.is_any_quarantined(&deps) {
        return Judgement::Quarantine(Quarantine::Ancestor);
    }
    if log.loses_to_any(header, &log.rivals(header)) {
        return Judgement::Quarantine(Quarantine::SequenceGap);
    }
    Judgement::Admit
}

impl LogAuthor {
    fn is_next(&self, seq: u64) -> bool {
        seq == self.greatest_seq.saturating_add(1)
    }
}

impl Ancestry<'_> {
    fn ordinals(&self) -> &OrdinalSet {
        self.ordinals.get_or_init(|| self.log.ancestors(self.deps))
    }

    fn has_change_by(&self, author: u32) -> bool {
        let ancestors = self.ordinals();
        if matches!(ancestors, OrdinalSet::All) {
            return true;
        }

        // A cut omits the edges between its changes, so all of them count as ancestors. That is too generous only for a
        // change that is concurrent with the cut, and such a change has already passed this rule on the full log.
        let is_ancestor = |ordinal: u32| ordinal as usize <= self.log.kept || ancestors.has(ordinal);
        (1..).zip(&self.log.entries).any(|(ordinal, entry)| entry.author == author && is_ancestor(ordinal))
    }
}

impl OrdinalSet {
    fn has(&self, ordinal: u32) -> bool {
        match self {
            Self::All => true,
            Self::Marked(marked) => marked.get(ordinal as usize) == Some(&true),
        }
    }

    fn intersection(self, other: Self) -> Self {
        match (self, other) {
            (Self::All, other) => other,
            (this, Self::All) => this,
            (Self::Marked(this), Self::Marked(other)) => {
                Self::Marked(this.into_iter().zip(other).map(|(this, other)| this && other).collect())
            }
        }
    }
}

fn prefix_of(hash: &ChangeHash) -> [u8; 4] {
    hash.0.first_chunk().copied().unwrap_or_default()
}

fn mark(marked: &mut [bool], ordinal: u32) {
    if let Some(mark) = marked.get_mut(ordinal as usize) {
        *mark = true;
    }
}

/// Makes the change at `ordinal` a head, in place of its dependencies.
fn advance_heads(heads: &mut Vec<u32>, deps: &[u32], ordinal: u32) {
    heads.retain(|head| !deps.contains(head));
    heads.push(ordinal);
}

fn last_op(header: &ChangeHeader) -> u64 {
    header.start_op.saturating_sub(1).saturating_add(header.ops)
}

/// The ordinal of the entry at this index of [`Log::entries`].
fn ordinal_of(index: usize) -> u32 {
    to_u32(index + 1)
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).expect("a log has fewer than 2^32 changes and dependencies")
}
