//! Says which change has seen which, and to which life of the document each change belongs. A [`Stamp`] holds both for
//! one change.
//!
//! A vector clock for every change would cost changes times authors. Most changes have seen everything that was applied
//! before them, so a [`VectorClock`] stores its index in the order of application and only the exceptions.
//!
//! For example, a1, b1 and a2 are applied in this order, and a2 has not seen b1. The clock of a2 has the index 3, and
//! one exception: none of b's changes.
//!
//! Each creation of the document starts a [`Life`]. An edit continues the lives of the edits that it follows, and a
//! delete ends them. The document shows the lives of its heads, so a concurrent edit revives a deleted life, while a
//! concurrent creation does not. If a deletes the document while b edits it, b's head still continues the first life.
//! If b instead deletes it and creates it again, only the second life shows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::documents::Cut;
use crate::documents::automerge::format::{Author, Id, author};
use crate::identity::ChangeHash;

/// The causal order of the applied changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct History {
    /// The stamp of each known change. A change before the cut needs none if every later change that depends on it also
    /// depends on one of its descendants, whose stamp includes it.
    stamps: BTreeMap<ChangeHash, Option<Arc<Stamp>>>,
    authors: BTreeMap<Author, Authorship>,
    /// Authors by the index of their latest change.
    recent: BTreeSet<(u32, Author)>,
    heads: Vec<ChangeHash>,
    /// The number of changes since the cut, which is also the index of the latest.
    applied: u32,
    /// The greatest operation counter of all applied changes.
    last_op: u32,
}

/// The applied changes of one author.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Authorship {
    /// The index of each change, and the prefix that ends with it.
    changes: Vec<(u32, AuthorPrefix)>,
    latest: ChangeHash,
}

/// A prefix of one author's changes, named by the sequence number and the last operation counter of its last change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AuthorPrefix {
    pub(crate) seq: u64,
    pub(crate) last_op: u32,
}

/// A set of changes: those up to `index`, except that it holds only a prefix of the authors in `behind`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct VectorClock {
    /// Changes before a cut share index 0.
    index: u32,
    /// By ascending author. Each change of a long branch has one, and a map would take ten times the memory.
    behind: Box<[(Author, AuthorPrefix)]>,
}

/// What later changes need to know of a change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) author: Author,
    /// The author's changes up to and including this one.
    pub(crate) progress: AuthorPrefix,
    /// The change and its ancestors.
    pub(crate) clock: VectorClock,
    /// The lives that the change starts, continues or ends, in ascending order of their roots.
    pub(crate) lives: Vec<Arc<Life>>,
    /// Deleted lives whose values release 0.1.0 still reads, because no change with a note has removed them.
    pub(crate) lingering: Vec<Arc<Life>>,
    pub(crate) is_delete: bool,
}

/// One creation of the document.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Life {
    /// The top-level map. It is greater than the roots of the lives that the creator had seen.
    pub(crate) root: Id,
    /// The sequence number of the creation.
    pub(crate) seq: u64,
    pub(crate) clock: VectorClock,
}

/// The stamps that a snapshot keeps.
pub(crate) type Stamps = Vec<(ChangeHash, Stamp)>;

impl Stamp {
    /// The life that this change has created.
    pub(crate) fn begun_life(&self) -> Option<&Arc<Life>> {
        self.lives.iter().find(|life| life.root.author == self.author && life.seq == self.progress.seq)
    }
}

impl VectorClock {
    /// The clock of a change before the cut, which has all other changes there but for these prefixes.
    pub(crate) fn at_cut(behind: BTreeMap<Author, AuthorPrefix>) -> Self {
        Self { index: 0, behind: behind.into_iter().collect() }
    }

    /// Whether this is the clock of one of the first `applied` changes.
    pub(crate) const fn is_among_first(&self, applied: u32) -> bool {
        self.index <= applied
    }

    /// For the clock of the latest change: whether that has seen all others.
    pub(crate) fn has_no_exceptions(&self) -> bool {
        self.behind.is_empty()
    }

    fn exception(&self, author: &Author) -> Option<AuthorPrefix> {
        let at = self.behind.binary_search_by_key(&author, |(other, _)| other).ok()?;
        Some(self.behind[at].1)
    }
}

impl History {
    pub(crate) fn new(genesis: ChangeHash) -> Self {
        Self {
            stamps: BTreeMap::from([(genesis, Some(Arc::default()))]),
            authors: BTreeMap::new(),
            recent: BTreeSet::new(),
            heads: vec![genesis],
            applied: 0,
            last_op: 0,
        }
    }

    /// Creates the history that begins at a cut. Each clock in `stamps` comes from [`VectorClock::at_cut`].
    pub(crate) fn from_snapshot(genesis: ChangeHash, cut: &Cut, stamps: Stamps) -> Option<Self> {
        let mut history = Self::new(genesis);
        history.stamps.insert(genesis, None);
        for kept in cut.kept() {
            let progress = AuthorPrefix { seq: kept.seq, last_op: u32::try_from(kept.last_op).ok()? };
            let author = author(&kept.actor)?;
            if history.applied_prefix(&author) < progress {
                history.authors.insert(author, Authorship { changes: vec![(0, progress)], latest: kept.hash });
            }
            history.stamps.insert(kept.hash, None);
            history.last_op = history.last_op.max(progress.last_op);
        }

        history.stamps.extend(stamps.into_iter().map(|(hash, stamp)| (hash, Some(Arc::new(stamp)))));
        history.heads = cut.heads().copied().collect();
        history.heads.iter().all(|head| history.stamp(head).is_some()).then_some(history)
    }

    /// Like [`History::from_snapshot`] for a cut without stamps. Its changes count as one life, and as having seen
    /// each other.
    pub(crate) fn from_unstamped_cut(genesis: ChangeHash, cut: &Cut) -> Option<Self> {
        let life = Arc::new(Life::default());
        let mut stamps = Stamps::new();
        // The genesis shares index 0 with the cut, so its clock must exclude every author.
        let mut unseen_by_genesis = BTreeMap::new();
        for kept in cut.kept() {
            let progress = AuthorPrefix { seq: kept.seq, last_op: u32::try_from(kept.last_op).ok()? };
            let author = author(&kept.actor)?;
            let lives = vec![Arc::clone(&life)];
            stamps.push((kept.hash, Stamp { author, progress, lives, is_delete: kept.deletes, ..Stamp::default() }));
            unseen_by_genesis.insert(author, AuthorPrefix::default());
        }

        stamps.push((genesis, Stamp { clock: VectorClock::at_cut(unseen_by_genesis), ..Stamp::default() }));
        Self::from_snapshot(genesis, cut, stamps)
    }

    pub(crate) fn contains(&self, hash: &ChangeHash) -> bool {
        self.stamps.contains_key(hash)
    }

    pub(crate) fn heads(&self) -> &[ChangeHash] {
        &self.heads
    }

    pub(crate) const fn last_op(&self) -> u32 {
        self.last_op
    }

    /// The sequence number of each author's last change.
    pub(crate) fn last_changes(&self) -> impl Iterator<Item = (Author, u64)> {
        self.authors.keys().map(|author| (*author, self.applied_prefix(author).seq))
    }

    /// The greatest operation counter of these changes and their ancestors.
    pub(crate) fn last_op_of(&self, deps: &[ChangeHash]) -> u32 {
        deps.iter().filter_map(|dep| self.stamp(dep)).map(|stamp| stamp.progress.last_op).max().unwrap_or(0)
    }

    /// The sequence number and dependencies of this author's next change.
    pub(crate) fn next(&self, author: &Author) -> (u64, Vec<ChangeHash>) {
        let own = self.authors.get(author).map(|authorship| authorship.latest);
        let deps: BTreeSet<ChangeHash> = self.heads.iter().copied().chain(own).collect();
        (self.applied_prefix(author).seq + 1, deps.into_iter().collect())
    }

    /// The dependencies that no other dependency has seen. `None` if one is unknown.
    pub(crate) fn parents(&self, deps: &[ChangeHash]) -> Option<Vec<Arc<Stamp>>> {
        if !deps.iter().all(|dep| self.contains(dep)) {
            return None;
        }

        let stamps: Vec<&Arc<Stamp>> = deps.iter().filter_map(|dep| self.stamp(dep)).collect();
        let mut parents = Vec::new();
        for &stamp in &stamps {
            let is_implied = stamps.iter().any(|other| self.includes(other, stamp) && !self.includes(stamp, other));
            if !is_implied {
                parents.push(Arc::clone(stamp));
            }
        }
        if parents.is_empty() { None } else { Some(parents) }
    }

    /// The clock of the next change to be applied, if it follows `parents`.
    pub(crate) fn clock_after(&self, parents: &[Arc<Stamp>]) -> VectorClock {
        let mut behind = BTreeMap::new();
        // The change can lack only what all parents lack, so the authors that the latest one may lack suffice.
        if let Some(latest) = parents.iter().map(|parent| &parent.clock).max_by_key(|clock| clock.index) {
            for author in self.unseen_authors(latest) {
                let seen =
                    parents.iter().map(|parent| self.seen_prefix(&parent.clock, author)).max().unwrap_or_default();
                if seen.seq < self.applied_prefix(author).seq {
                    behind.insert(*author, seen);
                }
            }
        }
        VectorClock { index: self.applied + 1, behind: behind.into_iter().collect() }
    }

    /// Whether a change with this clock and sequence number continues its author's changes.
    pub(crate) fn is_next(&self, clock: &VectorClock, author: &Author, seq: u64) -> bool {
        self.applied_prefix(author).seq + 1 == seq && clock.exception(author).is_none()
    }

    /// Records an applied change. The stamp's clock must come from [`History::clock_after`].
    pub(crate) fn push(&mut self, hash: ChangeHash, deps: &[ChangeHash], stamp: Arc<Stamp>) {
        self.applied += 1;
        assert_eq!(stamp.clock.index, self.applied, "no change was applied since the clock was computed");

        let authorship = self.authors.entry(stamp.author).or_insert(Authorship { changes: Vec::new(), latest: hash });
        if let Some((index, _)) = authorship.changes.last() {
            self.recent.remove(&(*index, stamp.author));
        }
        authorship.changes.push((self.applied, stamp.progress));
        authorship.latest = hash;
        self.recent.insert((self.applied, stamp.author));

        self.heads.retain(|head| !deps.contains(head));
        self.heads.push(hash);
        self.last_op = self.last_op.max(stamp.progress.last_op);
        self.stamps.insert(hash, Some(stamp));
    }

    /// Whether the clock includes an applied operation.
    pub(crate) fn sees(&self, clock: &VectorClock, id: Id) -> bool {
        // A snapshot of release 0.1.0 holds operations whose author has no change.
        !self.authors.contains_key(&id.author) || self.seen_prefix(clock, &id.author).last_op >= id.counter
    }

    /// Whether the clock includes a change of this author.
    pub(crate) fn sees_author(&self, clock: &VectorClock, author: &Author) -> bool {
        self.seen_prefix(clock, author).seq > 0
    }

    /// The number of changes since the cut.
    pub(crate) const fn applied(&self) -> u32 {
        self.applied
    }

    /// Whether the change with the operation `by` has seen `id`. It searches all changes since the cut.
    pub(crate) fn has_seen(&self, by: Id, id: Id) -> bool {
        self.clock_of(by).is_some_and(|clock| self.sees(clock, id))
    }

    /// The clock of the change with this operation. It searches all changes since the cut.
    pub(crate) fn clock_of(&self, id: Id) -> Option<&VectorClock> {
        let own = self.stamps.values().flatten().filter(|stamp| stamp.author == id.author);
        let stamp = own.filter(|stamp| stamp.progress.last_op >= id.counter).min_by_key(|stamp| stamp.progress)?;
        Some(&stamp.clock)
    }

    /// The changes since the cut that none of these has seen.
    pub(crate) fn unseen_by<'a>(&'a self, these: &'a [Arc<Stamp>]) -> impl Iterator<Item = &'a Stamp> {
        let stamps = self.stamps.values().flatten().map(|stamp| &**stamp);
        stamps.filter(move |stamp| !these.iter().any(|one| self.includes(one, stamp)))
    }

    /// Whether `other` is the same change as `one`, or an ancestor of it.
    fn includes(&self, one: &Stamp, other: &Stamp) -> bool {
        self.seen_prefix(&one.clock, &other.author).seq >= other.progress.seq
    }

    /// Whether `life` was created after a delete of `earlier`.
    pub(crate) fn replaces(&self, life: &Life, earlier: &Life) -> bool {
        let is_recreation = life.root.counter > 0 && life.root > earlier.root;
        is_recreation && self.seen_prefix(&life.clock, &earlier.root.author).seq >= earlier.seq
    }

    pub(crate) fn head_stamps(&self) -> Vec<Arc<Stamp>> {
        self.heads.iter().filter_map(|head| self.stamp(head).cloned()).collect()
    }

    /// The exceptions that a clock would have at the index of the latest change.
    pub(crate) fn behind(&self, clock: &VectorClock) -> BTreeMap<Author, AuthorPrefix> {
        self.unseen_authors(clock).map(|author| (*author, self.seen_prefix(clock, author))).collect()
    }

    /// The authors of which a clock may lack applied operations, each with the last counter that it includes.
    pub(crate) fn partly_seen(&self, clock: &VectorClock) -> impl Iterator<Item = (Author, u32)> {
        let behind = self.behind(clock).into_iter().filter(|(author, _)| self.authors.contains_key(author));
        behind.map(|(author, seen)| (author, seen.last_op))
    }

    /// An estimate of the memory in use, in bytes.
    pub(crate) fn weight(&self) -> usize {
        const CHANGE_BYTES: usize = 240;
        const AUTHOR_BYTES: usize = 200;
        self.stamps.len() * CHANGE_BYTES + self.authors.len() * AUTHOR_BYTES
    }

    pub(crate) fn stamp(&self, hash: &ChangeHash) -> Option<&Arc<Stamp>> {
        self.stamps.get(hash)?.as_ref()
    }

    /// The authors of applied changes that the clock may lack. An author can appear twice.
    fn unseen_authors<'a>(&'a self, clock: &'a VectorClock) -> impl Iterator<Item = &'a Author> {
        let later = self.recent.range((clock.index + 1, Author::default())..).map(|(_, author)| author);
        clock.behind.iter().map(|(author, _)| author).chain(later)
    }

    /// How many of the author's changes the clock includes.
    fn seen_prefix(&self, clock: &VectorClock, author: &Author) -> AuthorPrefix {
        if let Some(progress) = clock.exception(author) {
            return progress;
        }

        let Some(Authorship { changes, .. }) = self.authors.get(author) else { return AuthorPrefix::default() };
        let seen = changes.partition_point(|(index, _)| *index <= clock.index);
        changes[..seen].last().map(|(_, progress)| *progress).unwrap_or_default()
    }

    pub(crate) fn applied_prefix(&self, author: &Author) -> AuthorPrefix {
        let latest = self.authors.get(author).and_then(|authorship| authorship.changes.last());
        latest.map(|(_, progress)| *progress).unwrap_or_default()
    }
}

/// The lives that these concurrent changes leave. If all of them are deletes, the lives that they ended.
pub(crate) fn lives_left(stamps: &[Arc<Stamp>]) -> Vec<Arc<Life>> {
    let is_deleted = stamps.iter().all(|stamp| stamp.is_delete);
    ascending(stamps.iter().filter(|stamp| is_deleted || !stamp.is_delete).flat_map(|stamp| &stamp.lives))
}

/// The lives that release 0.1.0 reads after these changes. It does not tell them apart.
pub(crate) fn all_lives(stamps: &[Arc<Stamp>]) -> Vec<Arc<Life>> {
    ascending(stamps.iter().flat_map(|stamp| stamp.lives.iter().chain(&stamp.lingering)))
}

fn ascending<'a>(lives: impl Iterator<Item = &'a Arc<Life>>) -> Vec<Arc<Life>> {
    let mut lives: Vec<Arc<Life>> = lives.cloned().collect();
    lives.sort_by_key(|life| life.root);
    lives.dedup_by_key(|life| life.root);
    lives
}
