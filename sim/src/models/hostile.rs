//! A malicious member that runs a normal engine and injects extra frames.
//!
//! To shared documents it appends only invalid changes and their descendants, which must all be quarantined. Its own
//! documents get arbitrary changes in any order, and [`rules`] predicts which stay live. It also spoofs circuits. Valid
//! edits of shared documents are out of scope, because key holders are trusted with content.

mod circuits;
mod names;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::documents::{Actor, ChangeHeader, DocumentId};
use knot_engine::wire::{DocumentChanges, Frame};
use knot_engine::{ChangeHash, NodeId, Review};
use knot_testkit::Backend;
pub(crate) use knot_testkit::forge::Content;
use knot_testkit::forge::{self, Draft, ForgedHistory, unbound};
pub(crate) use knot_testkit::rules;

pub(crate) use self::names::is_name;
use crate::draw::Draw;
use crate::models::tap::ReadHeader;
use crate::scenario::{BOARDS, LISTS};
use crate::scenario::{DocumentKind, Target, ZONE_MARK};

/// Rates per frame sent, unless noted.
const APPENDS_PER_MILLE: u64 = 250;
const OWN_PER_MILLE: u64 = 150;
const GARBAGE_PER_MILLE: u64 = 4;
const CIRCUITS_PER_MILLE: u64 = 30;
const MISNAMED_PER_MILLE: u64 = 3;
const READS_PER_MILLE: u64 = 60;
/// Per read.
const REVIEWS_PER_MILLE: u64 = 400;
/// Per review: picks a shared document.
const SPOILED_PER_MILLE: u64 = 500;
/// Per restart: simulates an upgrade from a release that refused some changes.
const UPGRADES_PER_MILLE: u64 = 400;
/// Per change, in such an upgrade.
const REFUSED_PER_MILLE: u64 = 400;
/// Beyond this, it only resends.
const FORGED_MAX: usize = 160;
const SEQ: u64 = 1 << 40;
const GARBAGE_BYTES_MAX: usize = 300;

#[derive(Debug)]
pub(crate) struct Hostile {
    draw: Draw,
    circuits: Draw,
    names: Draw,
    /// A separate stream, so that reviews do not affect the forgeries.
    reviews: Draw,
    kind: Backend,
    read: ReadHeader,
    own: BTreeMap<Target, ForgedHistory>,
    forged: BTreeMap<ChangeHash, Forged>,
    misnamed: BTreeSet<ChangeHash>,
}

#[derive(Clone, Debug)]
pub(crate) struct Forged {
    pub(crate) document: DocumentId,
    pub(crate) content: Content,
}

/// The sender and receiver of a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Between<'a> {
    pub(crate) me: NodeId,
    pub(crate) my_zone: &'a str,
    pub(crate) their_zone: &'a str,
    pub(crate) everybody: &'a [NodeId],
}

impl Hostile {
    pub(crate) fn new(seed: u64, kind: DocumentKind, read: ReadHeader) -> Self {
        let draw = |stream| Draw::new(seed, stream);
        Self {
            draw: draw("hostile"),
            circuits: draw("hostile circuits"),
            names: draw("hostile names"),
            reviews: draw("reviews"),
            kind: kind.into(),
            read,
            own: BTreeMap::new(),
            forged: BTreeMap::new(),
            misnamed: BTreeSet::new(),
        }
    }

    pub(crate) fn kind(&self) -> Backend {
        self.kind
    }

    pub(crate) fn forged(&self, hash: &ChangeHash) -> Option<&Forged> {
        self.forged.get(hash)
    }

    pub(crate) fn has_forged(&self) -> bool {
        !self.forged.is_empty()
    }

    pub(crate) fn hashes(&self) -> impl Iterator<Item = ChangeHash> {
        self.forged.keys().chain(&self.misnamed).copied()
    }

    pub(crate) fn genesis(&self) -> impl Iterator<Item = ChangeHash> {
        self.own.values().map(ForgedHistory::genesis)
    }

    pub(crate) fn own(&self) -> impl Iterator<Item = &Target> {
        self.own.keys()
    }

    /// Documents with forged changes.
    pub(crate) fn spoiled(&self) -> BTreeSet<&DocumentId> {
        self.forged.values().map(|forged| &forged.document).collect()
    }

    /// Frames to inject after `sent`.
    pub(crate) fn frames(&mut self, between: Between<'_>, sent: &Bytes) -> Vec<Bytes> {
        let mut frames = Vec::new();
        if let Some(changes) = changes_in(sent)
            && self.draw.chance(APPENDS_PER_MILLE)
        {
            frames.extend(self.append(between.me, &changes));
        }
        if self.draw.chance(OWN_PER_MILLE) {
            frames.push(self.push_own(between));
        }
        if self.draw.chance(GARBAGE_PER_MILLE) {
            frames.push(self.garbage(between));
        }
        if self.circuits.chance(CIRCUITS_PER_MILLE) {
            frames.push(circuits::step(&mut self.circuits, between.me, between.everybody));
        }
        if self.names.chance(MISNAMED_PER_MILLE) {
            frames.extend(self.misnamed(between));
        }
        frames
    }

    /// Sometimes picks one of its documents for a client to read.
    pub(crate) fn read_by_others(&mut self) -> Option<Target> {
        let count = self.own.len();
        if count == 0 || !self.draw.chance(READS_PER_MILLE) {
            return None;
        }
        let index = self.draw.index(count);
        self.own.keys().nth(index).cloned()
    }

    /// Sometimes picks an operator review. The change need not be quarantined.
    pub(crate) fn reviewed_by_others(&mut self, read: &Target) -> Option<(DocumentId, Review)> {
        if !self.reviews.chance(REVIEWS_PER_MILLE) {
            return None;
        }
        let spoiled: Vec<DocumentId> = self.spoiled().into_iter().cloned().collect();
        let document = if !spoiled.is_empty() && self.reviews.chance(SPOILED_PER_MILLE) {
            self.reviews.pick(&spoiled).clone()
        } else {
            read.id()
        };
        let of_it = self.forged.iter().filter(|(_, forged)| forged.document == document);
        let changes: Vec<ChangeHash> = of_it.map(|(hash, _)| *hash).collect();
        if changes.is_empty() {
            return None;
        }
        let change = *self.reviews.pick(&changes);
        let review = match self.reviews.index(4) {
            0 | 1 => Review::Release(None),
            2 => Review::Release(Some(change)),
            _ => Review::Drop(change),
        };
        Some((document, review))
    }

    /// Sometimes picks a document for a simulated upgrade.
    pub(crate) fn refused_by_an_earlier_version(&mut self) -> Option<DocumentId> {
        if self.own.is_empty() || !self.reviews.chance(UPGRADES_PER_MILLE) {
            return None;
        }
        let index = self.reviews.index(self.own.len());
        self.own.keys().nth(index).map(Target::id)
    }

    pub(crate) fn was_refused(&mut self, document: &DocumentId, chunk: &Bytes) -> bool {
        let forged = (self.read)(chunk).and_then(|header| self.forged.get(&header.hash));
        forged.is_some_and(|forged| forged.document == *document) && self.reviews.chance(REFUSED_PER_MILLE)
    }

    fn append(&mut self, me: NodeId, changes: &[DocumentChanges]) -> Option<Bytes> {
        let of = &changes[self.draw.index(changes.len())];
        let own = self.own.keys().any(|target| target.id() == of.document);
        // Etags include quarantined changes, and the edit checker needs each etag to name a known state.
        let by_etag = [LISTS, BOARDS].iter().any(|name| of.document.collection().ends_with(name));
        if own || by_etag || of.changes.is_empty() || self.forged.len() >= FORGED_MAX {
            return None;
        }
        let base = (self.read)(of.changes.get(self.draw.index(of.changes.len()))?)?;
        if self.forged.contains_key(&base.hash) {
            return None;
        }
        let forbidden = self.forbidden(me, &base);
        let mut forged = vec![self.forge(&of.document, forbidden)?];
        if self.draw.chance(300)
            && let Some(child) = (self.read)(&forged[0]).map(|parent| self.child(me, &parent))
        {
            forged.extend(self.forge(&of.document, child));
            self.draw.shuffle(&mut forged);
        }
        Some(push(&of.document, forged))
    }

    /// A child of `base` with exactly one flaw.
    fn forbidden(&mut self, me: NodeId, base: &ChangeHeader) -> Draft {
        let next_op = base.start_op.saturating_add(base.ops);
        let draft = Draft {
            deps: vec![base.hash],
            actor: base.actor.clone(),
            seq: base.seq + 1,
            start_op: next_op,
            content: self.content(),
        };
        // The last two take an honest author's next sequence number, and a model document would reject them only in a
        // trial.
        match self.draw.index(if self.kind == Backend::Automerge { 10 } else { 8 }) {
            0 => Draft { seq: base.seq + 2, ..draft },
            1 => Draft { seq: base.seq, ..draft },
            2 => Draft { seq: u64::from(u32::MAX), ..draft },
            // A fresh actor cannot collide with honest changes.
            3 => Draft { actor: self.actor(me), seq: 2, ..draft },
            4 => Draft { start_op: next_op + 1 + self.draw.between(0, 5), ..draft },
            5 => Draft { start_op: (next_op - 1).max(1) + 2 * u64::from(next_op == 1), ..draft },
            6 => Draft { start_op: *self.draw.pick(&[1 << 31, u64::from(u32::MAX)]), ..draft },
            7 => Draft { actor: unbound(self.draw.bytes()), seq: 1, ..draft },
            8 => Draft { content: Content::Into(1, unbound(self.draw.bytes())), ..draft },
            _ => Draft { content: Content::Into(1, self.actor(me)), ..draft },
        }
    }

    fn child(&mut self, me: NodeId, parent: &ChangeHeader) -> Draft {
        let start_op = parent.start_op.saturating_add(parent.ops);
        Draft { deps: vec![parent.hash], actor: self.actor(me), seq: 1, start_op, content: self.content() }
    }

    fn push_own(&mut self, between: Between<'_>) -> Bytes {
        let target = self.target(between);
        if self.forged.len() < FORGED_MAX && self.draw.chance(700) {
            let kind = self.kind;
            let own =
                self.own.entry(target.clone()).or_insert_with(|| ForgedHistory::new(kind, &target.id(), between.me));
            let drawn = own.draft(&mut self.draw, between.me);
            if let Some(chunk) = self.forge(&target.id(), drawn)
                && let Some(own) = self.own.get_mut(&target)
                && let Some(header) = (self.read)(&chunk)
            {
                own.add(header, chunk);
            }
        }
        let mut chunks = self.own.get(&target).map(|own| own.chunks().to_vec()).unwrap_or_default();
        match self.draw.index(4) {
            // The latest change alone may arrive as an orphan.
            0 | 1 => drop(chunks.drain(..chunks.len().saturating_sub(1))),
            2 => self.draw.shuffle(&mut chunks),
            _ => {
                self.draw.shuffle(&mut chunks);
                chunks.truncate(1 + chunks.len() / 2);
            }
        }
        push(&target.id(), chunks)
    }

    /// Usually a document that the receiver may hold.
    fn target(&mut self, between: Between<'_>) -> Target {
        let may_have = between.my_zone == between.their_zone || self.draw.chance(250);
        if may_have && self.draw.chance(400) {
            let (zone, collection) = (between.my_zone, format!("{ZONE_MARK}{}.hostile", between.my_zone));
            return Target { zone: Some(zone.to_owned()), collection, key: "h0".to_owned() };
        }
        Target { zone: None, collection: "hostile".to_owned(), key: format!("h{}", self.draw.index(2)) }
    }

    fn misnamed(&mut self, between: Between<'_>) -> Option<Bytes> {
        let document = names::drawn(&mut self.names, between.their_zone)?;
        let draft = Draft {
            deps: vec![forge::genesis_of(self.kind, &document)],
            actor: forge::actor(between.me, self.names.bytes()[0], &self.names.bytes()),
            seq: 1,
            start_op: 1,
            content: forge::writes(&mut self.names),
        };
        let chunk = forge::encode(self.kind, &draft)?;
        self.misnamed.insert((self.read)(&chunk)?.hash);
        Some(push(&document, vec![chunk]))
    }

    /// A malformed change, or a malformed frame, which closes the session.
    fn garbage(&mut self, between: Between<'_>) -> Bytes {
        let bytes: Vec<u8> = (0..1 + self.draw.index(GARBAGE_BYTES_MAX)).map(|_| self.draw.bytes()[0]).collect();
        let document = self.target(between).id();
        if self.draw.chance(800) {
            return push(&document, vec![bytes.into()]);
        }
        let frame = push(&document, vec![bytes.into()]);
        frame.slice(..frame.len() - 1)
    }

    fn content(&mut self) -> Content {
        if self.draw.chance(150) {
            return Content::Delete;
        }
        forge::writes(&mut self.draw)
    }

    fn actor(&mut self, me: NodeId) -> Actor {
        forge::actor(me, self.draw.bytes()[0], &self.draw.bytes())
    }

    fn forge(&mut self, document: &DocumentId, draft: Draft) -> Option<Bytes> {
        let chunk = forge::encode(self.kind, &draft)?;
        let hash = (self.read)(&chunk)?.hash;
        self.forged.insert(hash, Forged { document: document.clone(), content: draft.content });
        Some(chunk)
    }
}

fn changes_in(frame: &Bytes) -> Option<Vec<DocumentChanges>> {
    match Frame::decode(frame) {
        Ok(Some(Frame::Push { changes, .. } | Frame::Relay { changes, .. } | Frame::Window { changes, .. })) => {
            (!changes.is_empty()).then_some(changes)
        }
        _ => None,
    }
}

fn push(document: &DocumentId, changes: Vec<Bytes>) -> Bytes {
    let changes = vec![DocumentChanges { document: document.clone(), changes }];
    Frame::Push { seq: SEQ, ack: false, changes }.encode()
}
