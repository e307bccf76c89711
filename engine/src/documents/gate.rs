//! Validates changes by their metadata.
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
//! rules above, the lowest hash wins, regardless of arrival order or trial results. The losers and their descendants
//! are quarantined, even if already applied. Honest nodes never equivocate. Trial results are ignored because a replica
//! may not have run the trial.

mod cut;
mod deadlines;
mod dots;

use std::collections::BTreeSet;

pub use self::cut::Cut;
pub use self::deadlines::DeadlineEffect;
use super::{Actor, CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, Quarantine};
use crate::identity::ChangeHash;

/// Half of Automerge's 32-bit range, beyond which it panics. Lasts seven years at ten operations per second.
pub const OPERATION_COUNTER_MAX: u64 = 1 << 31;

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
    entries: Vec<Entry>,
    /// Concatenated dependency positions. Position 0 is the genesis; `i + 1` is entry `i`.
    deps: Vec<u32>,
    /// Hash prefix and position.
    by_hash: BTreeSet<([u8; 4], u32)>,
    authors: Vec<Author>,
    by_actor: Vec<u32>,
    heads: Vec<u32>,
    live_heads: Vec<u32>,
    /// Changes before a cut that are not in `entries`. Indexes count them.
    dropped: usize,
    /// Leading entries that represent the cut.
    kept: usize,
    /// The last position that does not descend from the whole cut.
    last_concurrent: u32,
    landmarks: Vec<cut::Landmark>,
}

#[derive(Clone, Debug)]
struct Entry {
    hash: ChangeHash,
    seq: u64,
    last_op: u64,
    deps_start: u32,
    deps_len: u32,
    author: u32,
    kind: ChangeKind,
    effect: DeadlineEffect,
    /// The last position among it and its ancestors that has set or removed the deadline. Zero if none is known.
    decision: u32,
    contends: bool,
    quarantined: Option<Quarantine>,
}

#[derive(Clone, Debug)]
struct Author {
    actor: Actor,
    /// Includes quarantined changes.
    greatest_seq: u64,
    /// The authors that its changes are proven to have seen, so that the next change needs no search of its ancestors.
    /// `None` unless its changes form one valid chain.
    has_seen: Option<BTreeSet<u32>>,
}

enum Ancestors {
    All,
    Marked(Vec<bool>),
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
        }
    }

    /// Appends a change and returns the indexes that it displaces into quarantine. The change itself may be quarantined
    /// too: check [`Log::quarantined`].
    ///
    /// # Panics
    /// If the change is a duplicate or lacks a dependency.
    pub fn push(&mut self, header: &ChangeHeader, quarantined: Option<Quarantine>) -> Vec<usize> {
        assert!(!self.contains(&header.hash), "change {} is in the log already", header.hash);
        let deps = self.positions(&header.deps);
        assert!(deps.len() == header.deps.len(), "change {} is pushed before its dependencies", header.hash);
        let contends = self.check_rules(header, &deps).is_none();
        let rivals = if contends { self.rivals(header) } else { Vec::new() };
        let lost = rivals.iter().any(|rival| self.hash_at(*rival) < &header.hash);
        let ancestor = deps.iter().any(|dep| self.is_quarantined_at(*dep));
        let quarantined =
            quarantined.or(ancestor.then_some(Quarantine::Ancestor)).or(lost.then_some(Quarantine::SequenceGap));

        let position = position_of(self.entries.len());
        let author = self.author_index(&header.actor);
        let seen: Vec<u32> = header.refers_to.iter().filter_map(|actor| self.author_position(actor)).collect();
        if let Some(author) = self.authors.get_mut(author as usize) {
            author.has_seen.take_if(|_| !contends || header.seq != author.greatest_seq.saturating_add(1));
            author.has_seen.iter_mut().for_each(|authors| authors.extend(&seen));
            author.greatest_seq = author.greatest_seq.max(header.seq);
        }
        self.entries.push(Entry {
            hash: header.hash,
            seq: header.seq,
            last_op: last_op(header),
            deps_start: position_of(self.deps.len()) - 1,
            deps_len: position_of(deps.len()) - 1,
            author,
            kind: header.kind,
            effect: DeadlineEffect::default(),
            decision: 0,
            contends,
            quarantined,
        });
        advance(&mut self.heads, &deps, position);
        if quarantined.is_none() {
            advance(&mut self.live_heads, &deps, position);
        }
        self.track_concurrent(position, &deps);
        self.by_hash.insert((prefix_of(&header.hash), position));
        self.deps.extend(deps);
        if lost { Vec::new() } else { self.demote(&rivals, Quarantine::SequenceGap) }
    }

    /// Whether pushing this admitted change quarantines earlier ones. If so, rebuild the document without them before
    /// its trial.
    #[must_use]
    pub fn displaces(&self, header: &ChangeHeader) -> bool {
        !self.rivals(header).is_empty()
    }

    /// Quarantines a change and its descendants. Returns the newly affected indexes.
    pub fn quarantine(&mut self, index: usize, why: Quarantine) -> Vec<usize> {
        index.checked_sub(self.dropped).map_or_else(Vec::new, |index| self.demote(&[position_of(index)], why))
    }

    /// Counts changes before a cut, but not the genesis.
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

    /// Includes quarantined changes and the genesis.
    #[must_use]
    pub fn contains(&self, hash: &ChangeHash) -> bool {
        self.position(hash).is_some()
    }

    /// `None` for the genesis or an unknown change.
    #[must_use]
    pub fn index_of(&self, hash: &ChangeHash) -> Option<usize> {
        self.position(hash)?.checked_sub(1).map(|index| index as usize + self.dropped)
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

    /// Includes quarantined changes; 0 for an unknown actor.
    #[must_use]
    pub fn greatest_seq(&self, actor: &Actor) -> u64 {
        self.author(actor).map_or(0, |author| author.greatest_seq)
    }

    /// Ascending indexes of changes unreachable from `their_heads`. Ignores unknown heads.
    #[must_use]
    pub fn missing_from(&self, their_heads: &[ChangeHash]) -> Vec<usize> {
        match self.ancestors(&self.positions(their_heads)) {
            Ancestors::All => Vec::new(),
            Ancestors::Marked(marked) => {
                marked.iter().skip(1).enumerate().filter_map(|(index, held)| (!held).then_some(index)).collect()
            }
        }
    }

    /// Whether the log contains all of `heads`.
    #[must_use]
    pub fn knows_all(&self, heads: &[ChangeHash]) -> bool {
        heads.iter().all(|head| self.contains(head))
    }

    /// Approximate heap bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        const ACTOR_ALLOCATION_BYTES: usize = 64;
        let positions = self.deps.capacity()
            + 3 * self.by_hash.len()
            + self.by_actor.capacity()
            + self.heads.capacity()
            + self.live_heads.capacity();
        self.entries.capacity() * size_of::<Entry>()
            + self.authors.capacity() * (size_of::<Author>() + ACTOR_ALLOCATION_BYTES)
            + positions * size_of::<u32>()
    }

    pub(crate) const fn genesis(&self) -> &ChangeHash {
        &self.genesis
    }

    pub(crate) fn actors(&self) -> impl Iterator<Item = &Actor> {
        self.authors.iter().map(|author| &author.actor)
    }

    pub(crate) fn is_delete(&self, hash: &ChangeHash) -> bool {
        self.position(hash)
            .and_then(|position| self.entry(position))
            .is_some_and(|entry| entry.kind == ChangeKind::Delete)
    }

    /// Whether this log has a change of `other`, even before its cut.
    pub(crate) fn includes(&self, other: &Self, hash: &ChangeHash) -> bool {
        let Some(entry) = other.position(hash).and_then(|position| other.entry(position)) else { return true };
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
        let ancestors = std::cell::OnceCell::new();
        let ancestors = || ancestors.get_or_init(|| self.ancestors(deps));
        let clashes = self.same_author_and_seq(header).any(|position| ancestors().has(position));
        if !self.follows_its_author(header, deps) || clashes {
            return Some(Quarantine::SequenceGap);
        }
        let own = self.author(&header.actor).filter(|own| header.seq == own.greatest_seq.saturating_add(1));
        let has_seen =
            |author: &u32| own.and_then(|own| own.has_seen.as_ref()).is_some_and(|seen| seen.contains(author));
        let knows = |actor: &Actor| match self.author_position(actor) {
            None => false,
            Some(author) if has_seen(&author) || matches!(ancestors(), Ancestors::All) => true,
            Some(author) => {
                // A cut omits the edges between its changes. A change that is concurrent with the cut has passed this
                // rule on the full log.
                let is_ancestor = |position: u32| position as usize <= self.kept || ancestors().has(position);
                (1..).zip(&self.entries).any(|(position, entry)| entry.author == author && is_ancestor(position))
            }
        };
        if header.refers_to.iter().all(knows) { None } else { Some(Quarantine::UnknownActor) }
    }

    fn follows_its_author(&self, header: &ChangeHeader, deps: &[u32]) -> bool {
        match header.seq {
            0 => false,
            1 => true,
            seq => self.author_position(&header.actor).is_some_and(|author| {
                deps.iter()
                    .filter_map(|dep| self.entry(*dep))
                    .any(|entry| entry.author == author && entry.seq == seq - 1)
            }),
        }
    }

    fn rivals(&self, header: &ChangeHeader) -> Vec<u32> {
        self.same_author_and_seq(header)
            .filter(|position| self.entry(*position).is_some_and(|entry| entry.contends))
            .collect()
    }

    fn same_author_and_seq(&self, header: &ChangeHeader) -> impl Iterator<Item = u32> {
        let author = self.author_position(&header.actor).filter(|_| header.seq <= self.greatest_seq(&header.actor));
        let seq = header.seq;
        let entries: &[Entry] = if author.is_some() { &self.entries } else { &[] };
        (1..)
            .zip(entries)
            .filter_map(move |(position, entry)| (Some(entry.author) == author && entry.seq == seq).then_some(position))
    }

    /// Quarantines `losers` and their descendants.
    fn demote(&mut self, losers: &[u32], why: Quarantine) -> Vec<usize> {
        let mut demoted = Vec::new();
        if losers.is_empty() {
            return demoted;
        }
        for position in 1..position_of(self.entries.len()) {
            let reason = if losers.contains(&position) {
                why
            } else if self.deps_at(position).iter().any(|dep| self.is_quarantined_at(*dep)) {
                Quarantine::Ancestor
            } else {
                continue;
            };
            let index = position as usize - 1;
            if let Some(entry) = self.entries.get_mut(index)
                && entry.quarantined.is_none()
            {
                entry.quarantined = Some(reason);
                demoted.push(index + self.dropped);
            }
        }
        self.live_heads = vec![0];
        for position in 1..position_of(self.entries.len()) {
            if !self.is_quarantined_at(position) {
                let deps = self.deps_at(position).to_vec();
                advance(&mut self.live_heads, &deps, position);
            }
        }
        demoted
    }

    fn ancestors(&self, of: &[u32]) -> Ancestors {
        if self.heads.iter().all(|head| of.contains(head)) {
            return Ancestors::All;
        }
        let mut marked = vec![false; self.entries.len() + 1];
        for position in of {
            mark(&mut marked, *position);
        }
        for position in (1..position_of(self.entries.len())).rev() {
            if marked.get(position as usize) == Some(&true) {
                for dep in self.deps_at(position) {
                    mark(&mut marked, *dep);
                }
            }
        }
        Ancestors::Marked(marked)
    }

    fn live_kinds(&self) -> impl Iterator<Item = ChangeKind> {
        self.live_heads.iter().filter_map(|head| self.entry(*head).map(|entry| entry.kind))
    }

    fn sorted_hashes(&self, positions: &[u32]) -> Vec<ChangeHash> {
        let mut hashes: Vec<_> = positions.iter().map(|head| *self.hash_at(*head)).collect();
        hashes.sort_unstable();
        hashes
    }

    fn entry(&self, position: u32) -> Option<&Entry> {
        self.entries.get((position as usize).checked_sub(1)?)
    }

    fn hash_at(&self, position: u32) -> &ChangeHash {
        self.entry(position).map_or(&self.genesis, |entry| &entry.hash)
    }

    fn last_op_at(&self, position: u32) -> u64 {
        self.entry(position).map_or(0, |entry| entry.last_op)
    }

    fn is_quarantined_at(&self, position: u32) -> bool {
        self.entry(position).is_some_and(|entry| entry.quarantined.is_some())
    }

    fn deps_at(&self, position: u32) -> &[u32] {
        self.entry(position)
            .and_then(|entry| {
                let start = entry.deps_start as usize;
                self.deps.get(start..start + entry.deps_len as usize)
            })
            .unwrap_or_default()
    }

    fn position(&self, hash: &ChangeHash) -> Option<u32> {
        if *hash == self.genesis {
            return Some(0);
        }
        let alike = self.by_hash.range((prefix_of(hash), 0)..=(prefix_of(hash), u32::MAX));
        alike.map(|(_, position)| *position).find(|position| self.hash_at(*position) == hash)
    }

    /// Skips unknown hashes.
    fn positions(&self, hashes: &[ChangeHash]) -> Vec<u32> {
        hashes.iter().filter_map(|hash| self.position(hash)).collect()
    }

    fn find_author(&self, actor: &Actor) -> Result<usize, usize> {
        self.by_actor.binary_search_by(|author| {
            self.authors.get(*author as usize).map_or(std::cmp::Ordering::Less, |author| author.actor.cmp(actor))
        })
    }

    fn author_position(&self, actor: &Actor) -> Option<u32> {
        let slot = self.find_author(actor).ok()?;
        self.by_actor.get(slot).copied()
    }

    fn author(&self, actor: &Actor) -> Option<&Author> {
        self.authors.get(self.author_position(actor)? as usize)
    }

    fn author_index(&mut self, actor: &Actor) -> u32 {
        match self.find_author(actor) {
            Ok(slot) => self.by_actor.get(slot).copied().unwrap_or_default(),
            Err(slot) => {
                let author = position_of(self.authors.len()) - 1;
                let actor = Actor(bytes::Bytes::copy_from_slice(&actor.0));
                self.authors.push(Author { actor, greatest_seq: 0, has_seen: Some(BTreeSet::new()) });
                self.by_actor.insert(slot, author);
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
    let deps = log.positions(&header.deps);
    if let Some(reason) = log.check_rules(header, &deps) {
        return Judgement::Quarantine(reason);
    }
    if deps.iter().any(|dep| log.is_quarantined_at(*dep)) {
        return Judgement::Quarantine(Quarantine::Ancestor);
    }
    let loses = |rival: &u32| log.hash_at(*rival) < &header.hash;
    if log.rivals(header).iter().any(loses) {
        return Judgement::Quarantine(Quarantine::SequenceGap);
    }
    Judgement::Admit
}

impl Ancestors {
    fn has(&self, position: u32) -> bool {
        match self {
            Self::All => true,
            Self::Marked(marked) => marked.get(position as usize) == Some(&true),
        }
    }

    fn and(self, other: Self) -> Self {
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

fn mark(marked: &mut [bool], position: u32) {
    if let Some(mark) = marked.get_mut(position as usize) {
        *mark = true;
    }
}

fn advance(heads: &mut Vec<u32>, deps: &[u32], position: u32) {
    heads.retain(|head| !deps.contains(head));
    heads.push(position);
}

fn last_op(header: &ChangeHeader) -> u64 {
    header.start_op.saturating_sub(1).saturating_add(header.ops)
}

fn position_of(index: usize) -> u32 {
    u32::try_from(index + 1).expect("a log has fewer than 2^32 changes and dependencies")
}
