//! The entries of one scope, sorted by their keys.
//!
//! The keys are hashes, so their leading bits name a bucket without a search. To grow, the set splits one bucket at a
//! time, from the first to the last. That is Litwin's linear hashing (1980), but on the leading bits, which keeps the
//! order. With two bits and one split bucket:
//!
//! ```text
//! fine     000 001
//! coarse   (split)  01  10  11
//! ```

use super::entries::{Entries, EntryNumber};
use crate::replication::store::records::DocKey;

/// Above this average of members, a bucket splits. Tests use short buckets, so that few documents reach every case.
const AVERAGE_MAX: usize = if cfg!(test) { 4 } else { 48 };
/// Below this average, two buckets join.
const AVERAGE_MIN: usize = AVERAGE_MAX / 2;
/// A bucket's capacity changes by this many members, where a `Vec` would double it.
const CAPACITY_STEP: usize = 8;

/// A set with at most one member for each key.
#[derive(Debug)]
pub(super) struct HashOrder {
    /// One bucket for each value of the leading `bits`. Those that are split are empty.
    coarse: Vec<Vec<Member>>,
    /// The halves of the first buckets of `coarse`.
    fine: Vec<Vec<Member>>,
    bits: u32,
    len: usize,
}

#[derive(Clone, Copy, Debug)]
struct Member {
    /// The start of the name hash. It decides nearly every comparison without the cache miss of reading the entry.
    hint: u32,
    number: EntryNumber,
}

impl Default for HashOrder {
    fn default() -> Self {
        Self { coarse: vec![Vec::new()], fine: Vec::new(), bits: 0, len: 0 }
    }
}

impl HashOrder {
    /// Builds a set from `numbers`, whose keys must ascend strictly.
    pub(super) fn from_sorted(numbers: impl Iterator<Item = EntryNumber>, entries: &Entries) -> Self {
        let members: Vec<Member> = numbers.map(|number| Member { hint: hint(&entries[number].key), number }).collect();
        let bits = members.len().div_ceil(AVERAGE_MAX).next_power_of_two().ilog2();

        let mut coarse = vec![Vec::new(); 1 << bits];
        for bucket in members.chunk_by(|one, next| leading(one.hint, bits) == leading(next.hint, bits)) {
            coarse[leading(bucket[0].hint, bits)] = bucket.to_vec();
        }
        Self { coarse, fine: Vec::new(), bits, len: members.len() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn get(&self, key: &DocKey, entries: &Entries) -> Option<EntryNumber> {
        let bucket = self.bucket(self.position_of(key));
        search(bucket, key, entries).ok().map(|at| bucket[at].number)
    }

    /// Reads the key's bucket, so that the processor caches it. It does not branch on what it reads, so the misses of
    /// successive calls overlap.
    #[inline]
    pub(super) fn prefetch(&self, key: &DocKey) -> u32 {
        const CACHE_LINE_BYTES: usize = 64;

        let bucket = self.bucket(self.position_of(key));
        bucket.iter().step_by(CACHE_LINE_BYTES / size_of::<Member>()).fold(0, |read, member| read ^ member.hint)
    }

    /// The members from `key` on.
    pub(super) fn ascending_from(
        &self,
        key: &DocKey,
        entries: &Entries,
    ) -> impl Iterator<Item = EntryNumber> + use<'_> {
        let position = self.position_of(key);
        let first = self.bucket(position);
        let (Ok(at) | Err(at)) = search(first, key, entries);

        let later = (position + 1..self.buckets()).flat_map(|position| self.bucket(position));
        first[at..].iter().chain(later).map(|member| member.number)
    }

    /// Adds an entry whose key is not in the set.
    pub(super) fn insert(&mut self, number: EntryNumber, entries: &Entries) {
        let key = &entries[number].key;
        let bucket = self.bucket_mut(key);
        let at = search(bucket, key, entries).expect_err("a key has one entry");
        if bucket.len() == bucket.capacity() {
            bucket.reserve_exact(CAPACITY_STEP);
        }
        bucket.insert(at, Member { hint: hint(key), number });

        self.len += 1;
        if self.len > AVERAGE_MAX * self.buckets() {
            self.split();
        }
    }

    /// Removes the member that has the key of this entry.
    pub(super) fn remove(&mut self, number: EntryNumber, entries: &Entries) {
        let key = &entries[number].key;
        let bucket = self.bucket_mut(key);
        let Ok(at) = search(bucket, key, entries) else { return };
        bucket.remove(at);
        if bucket.capacity() - bucket.len() > 2 * CAPACITY_STEP || bucket.is_empty() {
            // An allocator may keep the whole allocation of a vector that shrinks in place.
            *bucket = bucket.to_vec();
        }

        self.len -= 1;
        if self.len < AVERAGE_MIN * self.buckets() && self.buckets() > 1 {
            self.join();
        }
    }

    /// Call just before the entry `from` moves to the slot `to`.
    pub(super) fn renumber(&mut self, from: EntryNumber, to: EntryNumber, entries: &Entries) {
        let key = &entries[from].key;
        let bucket = self.bucket_mut(key);
        if let Ok(at) = search(bucket, key, entries) {
            bucket[at].number = to;
        }
    }

    const fn buckets(&self) -> usize {
        self.coarse.len() + self.fine.len() / 2
    }

    /// The position of the key's bucket among all buckets that are in use.
    const fn position_of(&self, key: &DocKey) -> usize {
        let fine = leading(hint(key), self.bits + 1);
        if fine < self.fine.len() { fine } else { fine / 2 + self.fine.len() / 2 }
    }

    fn bucket(&self, position: usize) -> &[Member] {
        self.fine.get(position).unwrap_or_else(|| &self.coarse[position - self.fine.len() / 2])
    }

    fn bucket_mut(&mut self, key: &DocKey) -> &mut Vec<Member> {
        let position = self.position_of(key);
        let split = self.fine.len() / 2;
        self.fine.get_mut(position).unwrap_or_else(|| &mut self.coarse[position - split])
    }

    fn split(&mut self) {
        let bucket = std::mem::take(&mut self.coarse[self.fine.len() / 2]);
        let (lower, upper) =
            bucket.split_at(bucket.partition_point(|member| leading(member.hint, self.bits + 1) == self.fine.len()));
        self.fine.extend([lower.to_vec(), upper.to_vec()]);

        if self.fine.len() == 2 * self.coarse.len() {
            self.coarse = std::mem::take(&mut self.fine);
            self.bits += 1;
        }
    }

    /// Reverses [`HashOrder::split`].
    fn join(&mut self) {
        if self.fine.is_empty() {
            self.bits -= 1;
            self.fine = std::mem::replace(&mut self.coarse, vec![Vec::new(); 1 << self.bits]);
        }

        let halves = self.fine.split_off(self.fine.len() - 2);
        self.coarse[self.fine.len() / 2] = halves.concat();
    }
}

fn search(bucket: &[Member], key: &DocKey, entries: &Entries) -> Result<usize, usize> {
    // A binary search would wait for each cache miss in turn. These comparisons are independent, so their misses overlap.
    let wanted = hint(key);
    let mut at = bucket.iter().filter(|member| member.hint < wanted).count();

    while let Some(member) = bucket.get(at).filter(|member| member.hint == wanted) {
        match entries[member.number].key.cmp(key) {
            std::cmp::Ordering::Less => at += 1,
            std::cmp::Ordering::Equal => return Ok(at),
            std::cmp::Ordering::Greater => break,
        }
    }
    Err(at)
}

/// The four bytes after the scope tag.
const fn hint(key: &DocKey) -> u32 {
    let [_, _, _, _, _, _, _, _, a, b, c, d, ..] = key.0;
    u32::from_be_bytes([a, b, c, d])
}

const fn leading(hint: u32, bits: u32) -> usize {
    hint.unbounded_shr(u32::BITS - bits) as usize
}
