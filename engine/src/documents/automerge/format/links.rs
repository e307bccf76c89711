//! Records where a replay has put the values of its late change.
//!
//! A replay gives its values new ids, but later late changes still name the old ones. Another server may replay those,
//! or the same server after a crash. So each replay stores a *link* in the document, a [`ReplayLink`]. It maps the late
//! change to the range of the replay's operation ids. The late change's actor and sequence number serve as its name.
//!
//! For example, a late change has set `x` and `y`, and its replay has the operations 40 to 43. The next late change
//! overwrites that `x`. Its replay looks into the field `x` for a value with an id in that range. There is at most one,
//! because a change writes only one value into a field or element.
//!
//! The replay of a creation has a second link, to the top-level map that it has written into. That is a new one, or
//! that of a concurrent creation.
//!
//! # Format
//!
//! Releases from 0.1.1 on parse notes, and refuse one with a new field. So a link is stored as 12 bytes among the key
//! hashes of the replay record. Those releases remember it like the hash of an idempotency key, and keep it in their
//! snapshots.
//!
//! | Bytes | Content |
//! |---|---|
//! | 4 | a hash of the late change's name |
//! | 2 | a hash of the replay's actor |
//! | 4 | the number of the first operation in the range |
//! | 2 | how many further operations the range has |
//!
//! The hashes can be short. A false match matters only for an equal value in the same place, with its number in the
//! range.

use std::ops::RangeInclusive;

use super::note::Note;
use super::op::{Author, Id};
use super::receipts::{CORRECTION, Receipt, Receipts};
use crate::documents::lineage::{DERIVED_KEY, KeyHash, derived_key};

type NameHash = [u8; 4];

/// The name to which a [correction](crate::documents::automerge::corrections) links its moves. No change has the
/// sequence number 0.
pub(crate) const CORRECTED_MOVES: (Author, u64) = ([0; size_of::<Author>()], 0);

/// Ends the actor of every [branch change](crate::documents::automerge::replay::branch).
const BRANCH_SUFFIX: &[u8; 8] = b"\0branch\0";

#[derive(Clone, Debug)]
pub(crate) struct ReplayLink {
    author: [u8; 2],
    counters: RangeInclusive<u32>,
}

/// The one late change that a replay stands for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Original {
    /// Its actor and sequence number.
    pub(crate) name: (Author, u64),
    pub(crate) request: Receipt,
}

impl Original {
    /// `None` unless the change with this note and `first` operation replays exactly one late change.
    pub(crate) fn from_note(note: &Note, first: Id) -> Option<Self> {
        let record = note.replays.as_ref()?;
        let request =
            note.receipt.or_else(|| record.keys.first().map(|&(key, edit)| Receipt::from_hashes(key, edit)))?;

        // A correction can have a link too, but replays nothing.
        if request.hashes() == (KeyHash::default(), CORRECTION) {
            return None;
        }

        // A document remembers for ever the actors in replay records. A write with a base therefore records none.
        let recorded = record.first_original();
        let name = recorded.unwrap_or_else(|| branch_name(request));

        // A change that only records keys or progress has no link to its own operations.
        let is_replay = (recorded.is_some() && note.receipt.is_some()) || has_link_to(note, first);
        is_replay.then_some(Self { name, request })
    }

    /// Whether it is the change of a client that has named a base.
    pub(crate) fn is_of_branch(&self) -> bool {
        is_branch_actor(&self.name.0)
    }
}

impl ReplayLink {
    pub(crate) fn contains(&self, id: Id) -> bool {
        self.counters.contains(&id.counter) && self.author == author_hash(&id.author)
    }
}

/// The actor and sequence number of the branch change of a request.
pub(crate) fn branch_name(request: Receipt) -> (Author, u64) {
    let (key, edit) = request.hashes();
    let actor = [&key[..], &edit, BRANCH_SUFFIX].concat();
    (actor.try_into().expect("the parts have the length of an actor"), 1)
}

pub(crate) fn is_branch_actor(actor: &[u8]) -> bool {
    actor.ends_with(BRANCH_SUFFIX)
}

/// The keys that link a late change to `count` ids from `first` on.
pub(crate) fn keys(name: (Author, u64), first: Id, count: u32) -> impl Iterator<Item = KeyHash> {
    let prefix = [&name_hash(name)[..], &author_hash(&first.author)].concat();
    (0..count).step_by(1 << u16::BITS).filter_map(move |offset| {
        let further = u16::try_from(count - offset - 1).unwrap_or(u16::MAX);
        [&prefix[..], &(first.counter + offset).to_be_bytes(), &further.to_be_bytes()].concat().try_into().ok()
    })
}

/// The links of all replays of a late change, as far as the document remembers them.
pub(crate) fn find(receipts: &Receipts, name: (Author, u64)) -> Vec<ReplayLink> {
    receipts.keys_with_prefix(&name_hash(name)).filter_map(parse).collect()
}

/// The late creation whose replay has begun the life with this root, unless another has joined that life. It searches
/// all keys.
pub(crate) fn sole_creator(receipts: &Receipts, root: Id) -> Option<NameHash> {
    let author = author_hash(&root.author);
    let is_to_root = |link: ReplayLink| link.author == author && link.counters == (root.counter..=root.counter);
    let to_root = receipts.keys_with_prefix(&[]).filter(|key| parse(key).is_some_and(is_to_root));
    let [key] = to_root.collect::<Vec<_>>()[..] else { return None };

    // A replay that has only joined the life also links to its own operations, whose author is not the root's.
    let name: NameHash = *key.first_chunk()?;
    receipts.keys_with_prefix(&name).filter_map(parse).all(|link| link.author == author).then_some(name)
}

/// Whether a note links its late change to this operation or root.
pub(crate) fn has_link_to(note: &Note, id: Id) -> bool {
    let keys = note.replays.iter().flat_map(|record| &record.keys);
    let derived = keys.filter(|(_, edit)| *edit == DERIVED_KEY);
    derived.filter_map(|(key, _)| parse(key)).any(|link| link.contains(id))
}

fn parse(key: &KeyHash) -> Option<ReplayLink> {
    let (rest, further) = key.split_last_chunk()?;
    let (rest, first) = rest.split_last_chunk()?;
    let first = u32::from_be_bytes(*first);
    Some(ReplayLink {
        author: *rest.last_chunk()?,
        counters: first..=first.checked_add(u16::from_be_bytes(*further).into())?,
    })
}

/// The end of the change's derived key, because its start would find that key itself.
pub(crate) fn name_hash((actor, seq): (Author, u64)) -> NameHash {
    derived_key(&actor, seq).last_chunk().copied().unwrap_or_default()
}

fn author_hash(author: &Author) -> [u8; 2] {
    blake3::hash(author).as_bytes().first_chunk().copied().unwrap_or_default()
}
