//! An array of a [view](super), as a list of [`Piece`]s: ranges of closed elements, and single open ones.
//!
//! A stored array of 100 elements begins as `[Closed(0..100)]`. Editing index 7 and removing index 8 makes that
//! `[Closed(0..7), Open(7), Closed(9..100)]`. These numbers are the indexes in the stored array, which the edit does
//! not shift.

use std::ops::Range;

use super::{Item, Peek, Rival, ViewReader};
use crate::documents::automerge::format::Digest;
use crate::documents::automerge::read::shown::Shown;
use crate::documents::automerge::trees::{Layout, Serial, Serials};

/// Finding an index passes the pieces before it. With more than these, each element gets a piece of its own instead.
const SEARCHED_PIECES_MAX: usize = 256;

#[derive(Clone, Debug)]
pub(crate) struct Array<'a> {
    reader: ViewReader<'a>,
    /// The stored lists that hold its closed elements.
    pub(crate) lists: Serials,
    pub(crate) layout: Layout<'a>,
    /// None of them is empty.
    pieces: Vec<Piece<'a>>,
    len: usize,
    /// The rivals of elements that no longer exist.
    pub(crate) removed: Vec<Rival<'a>>,
}

#[derive(Clone, Debug)]
pub(crate) enum Piece<'a> {
    Closed(Range<usize>),
    Open(Box<Element<'a>>),
}

#[derive(Clone, Debug)]
pub(crate) struct Element<'a> {
    pub(crate) item: Item<'a>,
    pub(crate) origin: ElementOrigin,
}

/// How an element got into its array. For a new one, this decides whether a concurrent insertion merges with it.
#[derive(Clone, Debug)]
pub(crate) enum ElementOrigin {
    Stored(StoredElement),
    /// Inserted by the edit, as an element that equals no other.
    Added,
    /// Inserted by a PUT or merge patch. An equal insertion after the same element is the same element.
    Differed,
    /// Inserted by an edit with an idempotency key, or moved here. The digest names that request or the moved value,
    /// and insertions with equal digests are the same element.
    Given(Digest),
}

/// An element that the array had before the edit.
#[derive(Clone, Debug)]
pub(crate) struct StoredElement {
    /// Its stored index.
    pub(crate) index: usize,
    /// The `stored` values of its item before the edit.
    pub(crate) values: Serials,
    /// Whether the edit has moved the element within its array.
    pub(crate) is_moved: bool,
}

impl<'a> Array<'a> {
    /// The union of these stored lists. Without any, it is a new, empty array.
    pub(super) fn new(reader: ViewReader<'a>, lists: &[Serial]) -> Self {
        let layout = Layout::new(reader.tree(), lists);
        let mut removed: Vec<Rival<'a>> = layout.removed().flat_map(|slots| reader.stranded(slots)).collect();
        removed.sort_by_key(|rival| rival.item.id());

        let mut array = Self { reader, lists: Serials::from(lists), layout, pieces: Vec::new(), len: 0, removed };
        array.push(Piece::Closed(0..array.layout.len()));
        array
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn pieces(&self) -> &[Piece<'a>] {
        &self.pieces
    }

    pub(crate) fn peeks(&self) -> impl Iterator<Item = Peek<'a>> {
        self.pieces.iter().flat_map(move |piece| {
            (0..piece.len()).filter_map(move |offset| match piece {
                Piece::Closed(run) => {
                    Shown::from_slots(self.reader.tree(), &self.layout.slots(run.start + offset)).map(Peek::Stored)
                }
                Piece::Open(element) => Some(element.item.peek()),
            })
        })
    }

    /// Opens an element.
    pub(crate) fn get_mut(&mut self, index: usize) -> Option<&mut Element<'a>> {
        if index >= self.len {
            return None;
        }
        let at = self.isolate(index);
        if let Piece::Closed(run) = &self.pieces[at] {
            self.pieces[at] = Piece::Open(self.read(run.start));
        }
        if let Piece::Open(element) = &mut self.pieces[at] { Some(element) } else { None }
    }

    /// The index must not exceed the length.
    pub(crate) fn insert(&mut self, index: usize, element: Box<Element<'a>>) {
        let at = self.split(index);
        self.pieces.insert(at, Piece::Open(element));
        self.len += 1;
    }

    /// The index must be below the length.
    pub(crate) fn remove(&mut self, index: usize) -> Box<Element<'a>> {
        let at = self.isolate(index);
        let piece = self.pieces.remove(at);
        self.len -= 1;
        self.opened(piece)
    }

    pub(crate) fn push(&mut self, piece: Piece<'a>) {
        self.len += piece.len();
        match (self.pieces.last_mut(), piece) {
            (_, Piece::Closed(run)) if run.is_empty() => {}
            (Some(Piece::Closed(last)), Piece::Closed(run)) if last.end == run.start => last.end = run.end,
            (_, piece) => self.pieces.push(piece),
        }
    }

    /// Empties the array.
    pub(crate) fn take_pieces(&mut self) -> Vec<Piece<'a>> {
        self.len = 0;
        std::mem::take(&mut self.pieces)
    }

    /// Empties the array, and returns a piece for each element.
    pub(crate) fn take_elements(&mut self) -> Vec<Piece<'a>> {
        self.split_all();
        self.take_pieces()
    }

    /// Opens a piece of one element that was taken from this array.
    pub(crate) fn opened(&self, piece: Piece<'a>) -> Box<Element<'a>> {
        match piece {
            Piece::Closed(run) => self.read(run.start),
            Piece::Open(element) => element,
        }
    }

    /// Opens the elements whose slots are selected.
    pub(crate) fn open_where(&mut self, is_selected: impl Fn(&[Serial]) -> bool) {
        let indexes: Vec<usize> =
            (0..self.layout.len()).filter(|index| is_selected(&self.layout.slots(*index))).collect();
        self.open_stored(&indexes);
    }

    /// Opens the elements with these ascending stored indexes, as far as the array still has them.
    pub(crate) fn open_stored(&mut self, indexes: &[usize]) {
        if indexes.is_empty() {
            return;
        }
        for piece in self.take_pieces() {
            let Piece::Closed(Range { mut start, end }) = piece else {
                self.push(piece);
                continue;
            };

            let later = &indexes[indexes.partition_point(|index| *index < start)..];
            for &index in later.iter().take_while(|index| **index < end) {
                self.push(Piece::Closed(start..index));
                self.push(Piece::Open(self.read(index)));
                start = index + 1;
            }
            self.push(Piece::Closed(start..end));
        }
    }

    /// The open elements with their present indexes.
    pub(crate) fn open_elements(&self) -> impl Iterator<Item = (usize, &Element<'a>)> {
        let mut end = 0;
        self.pieces.iter().filter_map(move |piece| {
            end += piece.len();
            if let Piece::Open(element) = piece { Some((end - 1, &**element)) } else { None }
        })
    }

    pub(crate) fn open_items_mut(&mut self) -> impl Iterator<Item = &mut Item<'a>> {
        self.pieces
            .iter_mut()
            .filter_map(|piece| if let Piece::Open(element) = piece { Some(&mut element.item) } else { None })
    }

    fn read(&self, index: usize) -> Box<Element<'a>> {
        let item = self.reader.winner(&self.layout.slots(index)).expect("a shown element has a live value");
        let stored = StoredElement { index, values: item.stored.clone(), is_moved: false };
        Box::new(Element { item, origin: ElementOrigin::Stored(stored) })
    }

    /// Gives an element a piece of its own, and returns the index of that.
    fn isolate(&mut self, index: usize) -> usize {
        self.split(index + 1);
        self.split(index)
    }

    /// Makes a piece end after the first `elements` elements, and returns the number of pieces up to there.
    fn split(&mut self, mut elements: usize) -> usize {
        if self.pieces.len() > SEARCHED_PIECES_MAX {
            self.split_all();
            return elements;
        }

        let mut passed = 0;
        while elements > 0 {
            if let Piece::Closed(run) = &mut self.pieces[passed]
                && run.len() > elements
            {
                let rest = run.start + elements..run.end;
                run.end = rest.start;
                self.pieces.insert(passed + 1, Piece::Closed(rest));
            }
            elements -= self.pieces[passed].len();
            passed += 1;
        }
        passed
    }

    fn split_all(&mut self) {
        if self.pieces.len() == self.len {
            return;
        }
        for piece in std::mem::replace(&mut self.pieces, Vec::with_capacity(self.len)) {
            match piece {
                Piece::Closed(run) => self.pieces.extend(run.map(|index| Piece::Closed(index..index + 1))),
                Piece::Open(_) => self.pieces.push(piece),
            }
        }
    }
}

impl Piece<'_> {
    /// The stored indexes of its elements. `None` for a new element.
    pub(crate) fn stored_indexes(&self) -> Option<Range<usize>> {
        match self {
            Self::Closed(run) => Some(run.clone()),
            Self::Open(element) => element.origin.as_stored().map(|stored| stored.index..stored.index + 1),
        }
    }

    fn len(&self) -> usize {
        if let Self::Closed(run) = self { run.len() } else { 1 }
    }
}

impl ElementOrigin {
    pub(crate) const fn as_stored(&self) -> Option<&StoredElement> {
        if let Self::Stored(stored) = self { Some(stored) } else { None }
    }
}
