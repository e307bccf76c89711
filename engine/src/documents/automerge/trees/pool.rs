//! The ids and texts of a document, which both of its [trees](super::tree) refer to by short numbers.
//!
//! An id takes 28 bytes, but the ids of one change are consecutive. So each operation gets a [`Serial`], a local
//! number, in the order of arrival, and the pool stores only where each range of ids begins. If A's operations 1 to 3
//! arrive before B's 1 and 2, they have the serials 1 to 5, in two ranges. Serials differ between servers, and never
//! decide a merge.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::documents::automerge::format::{Author, Id};

/// An array grows by this fraction. Doubling would leave half of a large document's memory unused after its first edit.
const GROWTH_SHARE: usize = 8;
/// Even a new array has this fraction to spare, so that the first edits of a document do not copy it.
const SPARE_SHARE: usize = 64;
/// From this size on, an array doubles for a large change.
const DOUBLING_BYTES_MIN: usize = 512 << 10;

/// The local number of an operation, and of the value or position that it created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Serial(pub(crate) u32);

/// A list of serials that usually has one.
pub(crate) type Serials = SmallVec<Serial, 4>;

/// A range of the pool's text, or of another array.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexRange {
    pub(crate) start: u32,
    pub(crate) len: u32,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pool {
    /// Where each run of consecutive ids begins, by ascending serial. [`Serial::ROOT`] is in none.
    runs: Vec<(Serial, Id)>,
    /// The serials of each run, by the author and counter of its first id.
    by_id: BTreeMap<(Author, u32), IndexRange>,
    /// The ids that are named somewhere, but whose operations the document does not hold.
    absent: BTreeMap<Id, Serial>,
    last: Serial,
    /// The field names and texts, overwritten ones included.
    text: String,
}

impl Serial {
    /// Stands for [`Id::ROOT`].
    pub(crate) const ROOT: Self = Self(0);
    /// Stands for an invalid reference. No tree holds it.
    pub(crate) const INVALID: Self = Self(u32::MAX);

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }
}

impl IndexRange {
    pub(crate) fn new(start: usize, end: usize) -> Self {
        let end = narrow(end);
        Self { start: narrow(start), len: end - narrow(start) }
    }

    pub(crate) const fn range(self) -> std::ops::Range<usize> {
        self.start as usize..self.start as usize + self.len as usize
    }

    pub(crate) const fn contains(self, serial: Serial) -> bool {
        serial.0.wrapping_sub(self.start) < self.len
    }
}

impl Pool {
    /// The serial that the next id gets.
    pub(crate) const fn next(&self) -> Serial {
        Serial(self.last.0 + 1)
    }

    /// Gives the next serials to `count` new ids from `first` on.
    pub(crate) fn add_ids(&mut self, first: Id, count: u32) {
        if count == 0 {
            return;
        }

        let start = self.next();
        let continues_last_run = self.id(self.last).plus(1) == Some(first);
        if continues_last_run
            && let Some((run_start, run)) = self.runs.last()
            && let Some(serials) = self.by_id.get_mut(&(run.author, run.counter))
            && serials.start == run_start.0
        {
            serials.len += count;
        } else {
            self.runs.push((start, first));
            self.by_id.insert((first.author, first.counter), IndexRange { start: start.0, len: count });
        }
        self.last.0 += count;
    }

    /// Gives an id a further serial, which [`Pool::serial`] does not return.
    pub(super) fn add_extra_serial(&mut self, id: Id) -> Serial {
        self.last = self.next();
        self.runs.push((self.last, id));
        self.last
    }

    /// The serial of an id that is only to be remembered, so its operation may be absent.
    pub(crate) fn intern(&mut self, id: Id) -> Serial {
        if let Some(serial) = self.serial(id).or_else(|| self.absent.get(&id).copied()) {
            return serial;
        }
        let serial = self.add_extra_serial(id);
        self.absent.insert(id, serial);
        serial
    }

    pub(crate) fn id(&self, serial: Serial) -> Id {
        let next_run = self.runs.partition_point(|(start, _)| *start <= serial);
        let Some((start, first)) = self.runs[..next_run].last() else { return Id::ROOT };
        Id { counter: first.counter.saturating_add(serial.0 - start.0), ..*first }
    }

    pub(crate) fn ids(&self, serials: &[Serial]) -> Vec<Id> {
        serials.iter().map(|serial| self.id(*serial)).collect()
    }

    pub(crate) fn serial(&self, id: Id) -> Option<Serial> {
        if id == Id::ROOT {
            return Some(Serial::ROOT);
        }
        let ((author, first), serials) = self.by_id.range(..=(id.author, id.counter)).next_back()?;
        let is_within_run = *author == id.author && id.counter - first < serials.len;
        is_within_run.then(|| Serial(serials.start + (id.counter - first)))
    }

    pub(crate) fn serial_or_invalid(&self, id: Id) -> Serial {
        self.serial(id).unwrap_or(Serial::INVALID)
    }

    pub(super) fn reserve_text(&mut self, bytes: usize) {
        if self.text.capacity() - self.text.len() < bytes {
            self.text.reserve_exact(bytes + self.text.len() / GROWTH_SHARE);
        }
    }

    #[inline]
    pub(super) fn add_text(&mut self, text: &str) -> IndexRange {
        let start = self.text.len();
        self.text.push_str(text);
        IndexRange::new(start, self.text.len())
    }

    /// Frees a text that nothing refers to, if it is the last one.
    pub(super) fn remove_text(&mut self, text: IndexRange) {
        if text.range().end == self.text.len() {
            self.text.truncate(text.range().start);
        }
    }

    #[inline(always)]
    pub(crate) fn text(&self, span: IndexRange) -> &str {
        if span.len == 0 { "" } else { &self.text[span.range()] }
    }

    #[inline(always)]
    pub(crate) fn bytes(&self, span: IndexRange) -> &[u8] {
        self.text.as_bytes().get(span.range()).unwrap_or_default()
    }

    /// Orders two names. Most differ in their first byte, which saves a call.
    #[inline(always)]
    pub(super) fn compare(&self, name: IndexRange, other: &[u8]) -> Ordering {
        let name = self.bytes(name);
        name.first().cmp(&other.first()).then_with(|| name.cmp(other))
    }

    /// The size of all field names and texts.
    pub(crate) const fn text_bytes(&self) -> usize {
        self.text.len()
    }

    /// Approximate heap bytes.
    pub(crate) fn weight(&self) -> usize {
        const RUN_BYTES: usize = 110;
        self.runs.len() * RUN_BYTES + self.text.capacity()
    }
}

/// Lengthens an array to `len` items, with little spare capacity.
pub(super) fn grow<T: Clone>(items: &mut Vec<T>, len: usize, filler: T) {
    if len > items.capacity() {
        // Large changes would otherwise copy the array each time, and leave the allocator with a hole of every size.
        let has_grown_much = size_of_val(&items[..]) >= DOUBLING_BYTES_MIN && len - items.len() > len / SPARE_SHARE;
        let spare = if has_grown_much { items.len() } else { items.len() / GROWTH_SHARE + len / SPARE_SHARE };
        items.reserve_exact(len - items.len() + spare);
    }
    items.resize(len.max(items.len()), filler);
}

/// Converts an index into one of a document's arrays.
#[inline]
pub(crate) fn narrow(index: usize) -> u32 {
    u32::try_from(index).expect("a document in memory has less than 4 GiB of each kind")
}
