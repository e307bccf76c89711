//! The part of the [writer](super) that writes an array into both trees.
//!
//! | Element | In the plain list | In the merged list |
//! |---|---|---|
//! | new | is inserted | is inserted, and gets an identity |
//! | moved by the edit | is inserted again | gets a new position, by the role `Move` |
//! | unmoved, and in order in the plain list | stays | stays |
//! | unmoved, but missing or out of order there | is inserted again | stays, by the role `Shows` |
//!
//! The role `Shows` says that the inserted position only stands in for one that the merged list already has.
//!
//! A `plain_index` counts the live elements of the plain list before the edit, and the index of a [`StoredElement`]
//! those of the merged array.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{Destination, Hosts, ViewWriter};
use crate::documents::automerge::format::{Digest, Id, OpKey, OpRole, Target};
use crate::documents::automerge::read::{Array, Element, ElementOrigin, Item, Piece, StoredElement};
use crate::documents::automerge::trees::{LivePositions, Serial, Serials};
use crate::documents::subsequence::ascending;

/// Writes the pieces of one array in order.
struct ArrayWriter<'w, 'a, 'v> {
    writer: &'w mut ViewWriter<'a>,
    array: &'w Array<'v>,
    is_suspect: bool,
    /// The plain list that shows the array. `None` if the change leaves the plain tree alone.
    host: Option<Id>,
    /// The live positions of that list, unless it is new.
    plain_positions: Option<LivePositions<'a>>,
    /// The plain indexes of the elements that stay where they are, ascending.
    staying: Vec<Range<usize>>,
    /// The insertions of the elements that the edit removes. New elements may take their identities.
    freed: BTreeSet<Serial>,
    /// The identities that new elements have taken.
    taken: BTreeSet<Digest>,
    previous: Previous,
}

/// The last element that was written.
struct Previous {
    /// The merged list that holds it.
    list: Id,
    /// Its position there. `None` at the start.
    position: Option<Id>,
    plain_position: Option<Id>,
    identity: PreviousIdentity,
}

/// Few elements need the identity of their neighbour, so it is hashed only then.
#[derive(Clone, Copy)]
enum PreviousIdentity {
    Known(Digest),
    StoredAt(usize),
    Unique(Id),
}

/// `list` is the array's id in the merged tree.
pub(super) fn write(writer: &mut ViewWriter<'_>, array: &mut Array<'_>, list: Id, hosts: &Hosts, is_suspect: bool) {
    let mut is_aligned = false;
    match hosts {
        Hosts::Scratch => {}
        Hosts::New(_) => array.open_where(|_| true),
        Hosts::Stored(hosts) => is_aligned = writer.drift.open_elements(array, hosts[0], is_suspect),
    }

    let removed = gaps(array.pieces().iter().filter_map(Piece::stored_indexes).collect(), array.layout.len());
    let freed = removed.flat_map(|index| array.layout.slots(index)).collect();
    let pieces = array.take_pieces();
    let array_writer = ArrayWriter {
        array,
        is_suspect,
        host: hosts.winner(writer.plain),
        plain_positions: hosts.stored().first().map(|host| writer.plain.tree.live_positions(*host)),
        staying: Vec::new(),
        freed,
        taken: BTreeSet::new(),
        previous: Previous {
            list,
            position: None,
            plain_position: None,
            identity: PreviousIdentity::Known(Digest::default()),
        },
        writer,
    };
    array_writer.write_pieces(pieces, is_aligned);
}

impl ArrayWriter<'_, '_, '_> {
    fn write_pieces(mut self, pieces: Vec<Piece<'_>>, is_aligned: bool) {
        let mut staying = self.open_elements_that_stay(&pieces, is_aligned).into_iter().peekable();
        for (at, piece) in pieces.into_iter().enumerate() {
            let plain_index = staying.next_if(|(piece, _)| *piece == at).map(|(_, plain_index)| plain_index);
            match piece {
                Piece::Closed(run) => {
                    self.pass_stored(run.end - 1);
                    self.keep_plain(run);
                }
                Piece::Open(element) => match *element {
                    Element { item, origin: ElementOrigin::Stored(stored) } => {
                        self.write_stored(item, &stored, plain_index)
                    }
                    Element { item, origin } => self.write_new(item, &origin),
                },
            }
        }

        let Some(positions) = &self.plain_positions else { return };
        for index in gaps(self.staying, positions.len()) {
            self.writer.delete(&self.writer.plain.live_descending(&[positions.get(index)]));
        }
    }

    /// Finds the longest series of open, unmoved elements that the plain list already shows in the right order. Returns
    /// the index of each one's piece, and its plain index.
    fn open_elements_that_stay(&self, pieces: &[Piece<'_>], is_aligned: bool) -> Vec<(usize, usize)> {
        let Some(positions) = &self.plain_positions else { return Vec::new() };
        let origin_at =
            |index| self.writer.copies.origin(self.writer.plain.live_descending(&[positions.get(index)])[0]);
        let unmoved = pieces.iter().enumerate().filter_map(|(at, piece)| {
            let Piece::Open(element) = piece else { return None };
            element.origin.as_stored().filter(|stored| !stored.is_moved).map(|stored| (at, stored))
        });

        if is_aligned {
            let shown = unmoved.filter(|(_, stored)| stored.values.contains(&origin_at(stored.index)));
            return shown.map(|(at, stored)| (at, stored.index)).collect();
        }

        let plain_index_of: BTreeMap<Serial, usize> =
            (0..positions.len()).map(|index| (origin_at(index), index)).collect();
        let pairs = unmoved
            .filter_map(|(at, stored)| Some((at, *stored.values.iter().find_map(|value| plain_index_of.get(value))?)));
        ascending(&pairs.collect::<Vec<_>>())
    }

    fn write_new(&mut self, item: Item<'_>, origin: &ElementOrigin) {
        let id = self.writer.written.next();
        let destination = Destination::new(self.after_previous(), self.insert_plain(id));
        let needs_identity = !self.array.lists.is_empty() && !matches!(origin, ElementOrigin::Added);
        let shape = if let ElementOrigin::Differed = origin { item.new_shape() } else { Digest::default() };

        self.writer.write_item(item, &destination);
        self.previous.position = Some(id);
        self.previous.identity = if needs_identity {
            PreviousIdentity::Known(self.identify(id, origin, shape))
        } else {
            PreviousIdentity::Unique(id)
        };
    }

    /// `plain_index` says where the element stays in the plain list. Without one, it is inserted there again.
    fn write_stored(&mut self, item: Item<'_>, stored: &StoredElement, plain_index: Option<usize>) {
        let merged = self.writer.merged;
        let id = self.writer.written.next();
        let parts = self.array.layout.parts(stored.index);

        let plain_slot = plain_index.and_then(|index| self.keep_plain(index..index + 1));
        let plain = match plain_slot {
            Some(slot) => Some(self.writer.plain.target(slot)),
            None => self.insert_plain(id),
        };

        if stored.is_moved {
            // Without a plain list, no insertion can carry the move. A copy of nothing adds no merged value.
            if self.host.is_none() {
                self.writer.put_placeholder();
                self.writer.written.role(id, OpRole::Copy(Vec::new()));
            }
            let [insertions, supersedes] = [&parts.insertions, &parts.markers].map(|serials| merged.pool.ids(serials));
            self.writer.written.role(id, OpRole::Move { insertions, supersedes, to: self.after_previous() });
            self.writer.written.has_effect = true;
            self.previous.position = Some(id);
            self.previous.identity = PreviousIdentity::StoredAt(stored.index);
        } else {
            let position = self.pass_stored(stored.index);
            if self.host.is_some() && plain_slot.is_none() {
                self.writer.written.role(id, OpRole::Shows(position));
            }
        }

        // The merged tree stores an element's value at its insertion, even after a move.
        let destination = Destination {
            merged: merged.target(parts.insertions[0]),
            plain,
            plain_values: self.writer.plain.live_descending(plain_slot.as_slice()),
            is_suspect: self.is_suspect || self.writer.drift.is_touched(&parts.slots, plain_slot.as_slice()),
        };
        self.writer.write_item(item, &destination);
    }

    /// Chooses an identity that no other element has, for the element that `id` inserts.
    fn identify(&mut self, id: Id, origin: &ElementOrigin, shape: Digest) -> Digest {
        let merged = self.writer.merged;
        let neighbour = match self.previous.identity {
            PreviousIdentity::Known(identity) => identity,
            PreviousIdentity::StoredAt(index) => merged.identity(self.array.layout.slots(index)[0]),
            PreviousIdentity::Unique(id) => Digest::unique(id),
        };

        self.writer.written.identify(id, origin, neighbour, shape, |identity| {
            let holders: Serials =
                self.array.lists.iter().flat_map(|list| merged.with_identity(*list, identity)).collect();
            let is_in_use = holders.iter().any(|holder| merged.has_live_value(*holder) && !self.freed.contains(holder));
            !is_in_use && self.taken.insert(identity)
        })
    }

    /// Makes an unmoved element the previous one in the merged list, and returns its position.
    fn pass_stored(&mut self, index: usize) -> Id {
        let merged = self.writer.merged;
        let position = self.array.layout.position(index);
        let id = merged.id(position);
        self.previous.list = merged.id(merged.container(position));
        self.previous.position = Some(id);
        self.previous.identity = PreviousIdentity::StoredAt(index);
        id
    }

    /// Lets these plain elements stay, and returns the position of the last.
    fn keep_plain(&mut self, indexes: Range<usize>) -> Option<Serial> {
        let last = self.plain_positions.as_ref()?.get(indexes.end - 1);
        self.previous.plain_position = Some(self.writer.plain.id(last));
        self.staying.push(indexes);
        Some(last)
    }

    /// The target with which the operation `id` inserts the next plain element.
    fn insert_plain(&mut self, id: Id) -> Option<Target> {
        Some(Target { container: self.host?, key: OpKey::After(self.previous.plain_position.replace(id)) })
    }

    /// Where a new or moved element goes in the merged list.
    const fn after_previous(&self) -> Target {
        Target { container: self.previous.list, key: OpKey::After(self.previous.position) }
    }
}

/// The indexes below `len` that are in none of these disjoint ranges.
fn gaps(mut ranges: Vec<Range<usize>>, len: usize) -> impl Iterator<Item = usize> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut end = 0;
    ranges
        .into_iter()
        .chain(std::iter::once(len..len))
        .flat_map(move |range| std::mem::replace(&mut end, range.end)..range.start)
}
