//! A malicious member that runs a normal engine and injects extra frames.
//!
//! To shared documents it appends only invalid changes and their descendants, which must all be quarantined. Its own
//! documents get arbitrary changes in any order, and [`rules`] predicts which stay live. It also spoofs circuits. Valid
//! edits of shared documents are out of scope, because key holders are trusted with content.
//!
//! A *shared* document is one that honest clients write. The engine validates a change's metadata on arrival, and
//! *verifies* its content later by applying it. In a *review*, an operator releases or drops quarantined changes.

mod circuits;
mod names;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::documents::{Actor, ChangeHeader, DocumentId};
use knot_engine::wire::{DocumentChanges, Frame};
use knot_engine::{ChangeHash, NodeId, Review};
use knot_testkit::Backend;
use knot_testkit::forge::{self, Content, Draft, ForgedHistory, unbound};
pub(crate) use knot_testkit::rules;

pub(crate) use self::names::is_valid_id;
use crate::draw::Draw;
use crate::models::tap::ReadHeader;
use crate::scenario::{BOARDS, DocumentKind, LISTS, Target, ZONE_MARK};

// The chance of each action after a real frame.
const APPENDS_PER_MILLE: u64 = 250;
const OWN_PER_MILLE: u64 = 150;
const GARBAGE_PER_MILLE: u64 = 4;
const CIRCUITS_PER_MILLE: u64 = 30;
const MISNAMED_PER_MILLE: u64 = 3;
const READS_PER_MILLE: u64 = 60;

/// The chance that a review follows such a read.
const REVIEWS_PER_MILLE: u64 = 400;
/// The chance that a review picks among all documents with forged changes, instead of the one just read.
const TAMPERED_PER_MILLE: u64 = 500;
/// The chance that a restart is an upgrade from a release that refused some changes.
const UPGRADES_PER_MILLE: u64 = 400;
/// The chance that this earlier release refused a given change.
const REFUSED_PER_MILLE: u64 = 400;
/// After this many forged changes, the member only resends them.
const FORGED_MAX: usize = 160;
/// The sequence number of every forged push.
const PUSH_SEQ: u64 = 1 << 40;
const GARBAGE_BYTES_MAX: usize = 300;

/// The chance that an invalid change comes with a well-formed child.
const DESCENDANT_PER_MILLE: u64 = 300;
/// The chance that the member forges a new change before it pushes one of its own documents.
const NEW_CHANGE_PER_MILLE: u64 = 700;

/// Draws the forgeries of a run, and remembers them for the checkers.
#[derive(Debug)]
pub(crate) struct Hostile {
    draw: Draw,
    circuits: Draw,
    names: Draw,
    /// A separate stream, so that reviews do not affect the forgeries.
    reviews: Draw,
    kind: Backend,
    read_header: ReadHeader,
    /// The documents that only the hostile member writes.
    own: BTreeMap<Target, ForgedHistory>,
    forged: BTreeMap<ChangeHash, Forged>,
    /// The changes that it sent under invalid document ids.
    misnamed: BTreeSet<ChangeHash>,
}

/// What a forged change does, and to which document.
#[derive(Clone, Debug)]
pub(crate) struct Forged {
    pub(crate) document: DocumentId,
    pub(crate) content: Content,
}

/// The sender and receiver of a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoints<'a> {
    pub(crate) me: NodeId,
    pub(crate) my_zone: &'a str,
    pub(crate) their_zone: &'a str,
    /// The ids of all servers.
    pub(crate) members: &'a [NodeId],
}

impl Hostile {
    pub(crate) fn new(seed: u64, kind: DocumentKind, read_header: ReadHeader) -> Self {
        let draw = |stream| Draw::new(seed, stream);
        Self {
            draw: draw("hostile"),
            circuits: draw("hostile circuits"),
            names: draw("hostile names"),
            reviews: draw("reviews"),
            kind: kind.into(),
            read_header,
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

    /// Whether a change was forged with content that does not apply.
    pub(crate) fn fails_verification(&self, hash: &ChangeHash) -> bool {
        self.forged(hash).is_some_and(|forged| matches!(forged.content, Content::Into(..)))
    }

    pub(crate) fn has_forged(&self) -> bool {
        !self.forged.is_empty()
    }

    /// The hashes of all forged changes.
    pub(crate) fn hashes(&self) -> impl Iterator<Item = ChangeHash> {
        self.forged.keys().chain(&self.misnamed).copied()
    }

    /// The genesis changes of its own documents.
    pub(crate) fn genesis(&self) -> impl Iterator<Item = ChangeHash> {
        self.own.values().map(ForgedHistory::genesis)
    }

    pub(crate) fn own(&self) -> impl Iterator<Item = &Target> {
        self.own.keys()
    }

    /// Documents with forged changes.
    pub(crate) fn tampered(&self) -> BTreeSet<&DocumentId> {
        self.forged.values().map(|forged| &forged.document).collect()
    }

    /// Frames to inject after `sent`.
    pub(crate) fn frames(&mut self, endpoints: Endpoints<'_>, sent: &Bytes) -> Vec<Bytes> {
        let mut frames = Vec::new();
        if let Some(changes) = changes_in(sent)
            && self.draw.chance(APPENDS_PER_MILLE)
        {
            frames.extend(self.append(endpoints.me, &changes));
        }
        if self.draw.chance(OWN_PER_MILLE) {
            frames.push(self.push_own(endpoints));
        }
        if self.draw.chance(GARBAGE_PER_MILLE) {
            frames.push(self.garbage(endpoints));
        }
        if self.circuits.chance(CIRCUITS_PER_MILLE) {
            frames.push(circuits::step(&mut self.circuits, endpoints.me, endpoints.members));
        }
        if self.names.chance(MISNAMED_PER_MILLE) {
            frames.extend(self.misnamed(endpoints));
        }
        frames
    }

    /// Sometimes picks one of its documents for a client to read.
    pub(crate) fn draw_read(&mut self) -> Option<Target> {
        let count = self.own.len();
        if count == 0 || !self.draw.chance(READS_PER_MILLE) {
            return None;
        }
        let index = self.draw.index(count);
        self.own.keys().nth(index).cloned()
    }

    /// Sometimes picks an operator review. The change need not be quarantined.
    pub(crate) fn draw_review(&mut self, read: &Target) -> Option<(DocumentId, Review)> {
        if !self.reviews.chance(REVIEWS_PER_MILLE) {
            return None;
        }

        let tampered: Vec<DocumentId> = self.tampered().into_iter().cloned().collect();
        let document = if !tampered.is_empty() && self.reviews.chance(TAMPERED_PER_MILLE) {
            self.reviews.pick(&tampered).clone()
        } else {
            read.id()
        };

        let in_document = self.forged.iter().filter(|(_, forged)| forged.document == document);
        let changes: Vec<ChangeHash> = in_document.map(|(hash, _)| *hash).collect();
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

    /// Draws whether the earlier release refused a stored change. It refused only forged changes of `document`.
    pub(crate) fn was_refused(&mut self, document: &DocumentId, chunk: &Bytes) -> bool {
        let forged = (self.read_header)(chunk).and_then(|header| self.forged.get(&header.hash));
        forged.is_some_and(|forged| forged.document == *document) && self.reviews.chance(REFUSED_PER_MILLE)
    }

    /// A push of an invalid child of one of `changes`, which the engine has just sent.
    fn append(&mut self, me: NodeId, changes: &[DocumentChanges]) -> Option<Bytes> {
        let sent = &changes[self.draw.index(changes.len())];
        if !self.may_append_to(&sent.document) || sent.changes.is_empty() || self.forged.len() >= FORGED_MAX {
            return None;
        }
        let chunk = sent.changes.get(self.draw.index(sent.changes.len()))?;
        let base = (self.read_header)(chunk)?;
        if self.forged.contains_key(&base.hash) {
            return None;
        }

        let invalid = self.invalid_child(me, &base);
        let mut forged = vec![self.forge(&sent.document, invalid)?];

        // A descendant must be quarantined too, whichever of the two arrives first.
        if self.draw.chance(DESCENDANT_PER_MILLE)
            && let Some(parent) = (self.read_header)(&forged[0])
        {
            let child = self.child(me, &parent);
            forged.extend(self.forge(&sent.document, child));
            self.draw.shuffle(&mut forged);
        }
        Some(push(&sent.document, forged))
    }

    fn may_append_to(&self, document: &DocumentId) -> bool {
        let is_own = self.own.keys().any(|target| target.id() == *document);
        // Etags include quarantined changes, and the edit checker needs each etag to name a known state.
        let is_checked_by_etag = [LISTS, BOARDS].iter().any(|name| document.collection().ends_with(name));
        !is_own && !is_checked_by_etag
    }

    /// A child of `base` with exactly one flaw.
    fn invalid_child(&mut self, me: NodeId, base: &ChangeHeader) -> Draft {
        let next_op = base.start_op.saturating_add(base.ops);
        let draft = Draft {
            deps: vec![base.hash],
            actor: base.actor.clone(),
            seq: base.seq + 1,
            start_op: next_op,
            content: self.content(),
        };

        // The last two take an honest author's next sequence number, and a model document would reject them only during
        // verification.
        match self.draw.index(if self.kind == Backend::Automerge { 10 } else { 8 }) {
            // The sequence number is wrong.
            0 => Draft { seq: base.seq + 2, ..draft },
            1 => Draft { seq: base.seq, ..draft },
            2 => Draft { seq: u64::from(u32::MAX), ..draft },
            // A fresh actor cannot collide with honest changes.
            3 => Draft { actor: self.actor(me), seq: 2, ..draft },

            // The operations do not follow those of the parent.
            4 => Draft { start_op: next_op + 1 + self.draw.between(0, 5), ..draft },
            5 => Draft { start_op: (next_op - 1).max(1) + 2 * u64::from(next_op == 1), ..draft },
            6 => Draft { start_op: *self.draw.pick(&[1 << 31, u64::from(u32::MAX)]), ..draft },

            // The actor belongs to no server.
            7 => Draft { actor: unbound(self.draw.bytes()), seq: 1, ..draft },

            // The operations target an object that does not exist.
            8 => Draft { content: Content::Into(1, unbound(self.draw.bytes())), ..draft },
            _ => Draft { content: Content::Into(1, self.actor(me)), ..draft },
        }
    }

    /// A well-formed change on top of `parent`.
    fn child(&mut self, me: NodeId, parent: &ChangeHeader) -> Draft {
        let start_op = parent.start_op.saturating_add(parent.ops);
        Draft { deps: vec![parent.hash], actor: self.actor(me), seq: 1, start_op, content: self.content() }
    }

    /// Forges another change of one of its own documents.
    fn extend_own(&mut self, target: &Target, me: NodeId) {
        let kind = self.kind;
        let history = self.own.entry(target.clone()).or_insert_with(|| ForgedHistory::new(kind, &target.id(), me));
        let draft = history.draft(&mut self.draw, me);

        if let Some(chunk) = self.forge(&target.id(), draft)
            && let Some(history) = self.own.get_mut(target)
            && let Some(header) = (self.read_header)(&chunk)
        {
            history.add(header, chunk);
        }
    }

    /// A push of some changes of one of its own documents, in any order.
    fn push_own(&mut self, endpoints: Endpoints<'_>) -> Bytes {
        let target = self.target(endpoints);
        if self.forged.len() < FORGED_MAX && self.draw.chance(NEW_CHANGE_PER_MILLE) {
            self.extend_own(&target, endpoints.me);
        }

        let mut chunks = self.own.get(&target).map(|own| own.chunks().to_vec()).unwrap_or_default();
        match self.draw.index(4) {
            // The latest change alone may arrive before its dependencies.
            0 | 1 => drop(chunks.drain(..chunks.len().saturating_sub(1))),
            2 => self.draw.shuffle(&mut chunks),
            _ => {
                self.draw.shuffle(&mut chunks);
                chunks.truncate(1 + chunks.len() / 2);
            }
        }
        push(&target.id(), chunks)
    }

    /// Picks one of its own documents, usually one that the receiver may hold.
    fn target(&mut self, endpoints: Endpoints<'_>) -> Target {
        let may_have = endpoints.my_zone == endpoints.their_zone || self.draw.chance(250);
        if may_have && self.draw.chance(400) {
            let zone = endpoints.my_zone;
            let collection = format!("{ZONE_MARK}{zone}.hostile");
            return Target { zone: Some(zone.to_owned()), collection, key: "h0".to_owned() };
        }
        Target { zone: None, collection: "hostile".to_owned(), key: format!("h{}", self.draw.index(2)) }
    }

    /// A push of a valid change under an invalid document id.
    fn misnamed(&mut self, endpoints: Endpoints<'_>) -> Option<Bytes> {
        let document = names::draw_invalid_id(&mut self.names, endpoints.their_zone)?;
        let draft = Draft {
            deps: vec![forge::genesis_of(self.kind, &document)],
            actor: forge::actor(endpoints.me, self.names.bytes()[0], &self.names.bytes()),
            seq: 1,
            start_op: 1,
            content: forge::writes(&mut self.names),
        };
        let chunk = forge::encode(self.kind, &draft)?;
        self.misnamed.insert((self.read_header)(&chunk)?.hash);
        Some(push(&document, vec![chunk]))
    }

    /// A malformed change, or a malformed frame, which closes the session.
    fn garbage(&mut self, endpoints: Endpoints<'_>) -> Bytes {
        let length = 1 + self.draw.index(GARBAGE_BYTES_MAX);
        let bytes: Vec<u8> = (0..length).map(|_| self.draw.bytes()[0]).collect();
        let document = self.target(endpoints).id();
        let frame = push(&document, vec![bytes.into()]);

        let is_frame_intact = self.draw.chance(800);
        if is_frame_intact { frame } else { frame.slice(..frame.len() - 1) }
    }

    fn content(&mut self) -> Content {
        if self.draw.chance(150) {
            return Content::Delete;
        }
        forge::writes(&mut self.draw)
    }

    /// A fresh actor of the hostile member.
    fn actor(&mut self, me: NodeId) -> Actor {
        forge::actor(me, self.draw.bytes()[0], &self.draw.bytes())
    }

    /// Encodes a draft, and remembers the change as forged.
    fn forge(&mut self, document: &DocumentId, draft: Draft) -> Option<Bytes> {
        let chunk = forge::encode(self.kind, &draft)?;
        let hash = (self.read_header)(&chunk)?.hash;
        self.forged.insert(hash, Forged { document: document.clone(), content: draft.content });
        Some(chunk)
    }
}

/// The changes that a frame carries; `None` if it has none.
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
    Frame::Push { seq: PUSH_SEQ, ack: false, changes }.encode()
}
