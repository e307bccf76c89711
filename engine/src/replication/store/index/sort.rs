//! Sorts all entries at the start, eight bytes of their keys at a time.
//!
//! Comparing two entries costs two cache misses. So each pass copies one word of every key beside its number and sorts
//! those pairs. Only entries with equal words need another pass.

use super::entries::{Entries, Entry, Number};

/// Marks a superseded pair. [`Entries`] never gives this number out.
const NONE: Number = Number::MAX;

/// Holds the result of the last sort. All sorts share its buffer, which keeps the peak of memory low.
#[derive(Default)]
pub(super) struct Sorter {
    pairs: Vec<(u64, Number)>,
}

impl Sorter {
    /// Of entries with equal keys, keeps the last and returns the others.
    ///
    /// `word` returns a key's word at an index, and `None` beyond its end. No key may be a prefix of another.
    pub(super) fn sort(
        &mut self,
        entries: &Entries,
        is_selected: impl Fn(&Entry) -> bool,
        word: impl Fn(&Entry, usize) -> Option<u64>,
    ) -> Vec<Number> {
        self.pairs.clear();
        self.pairs.reserve_exact(entries.len() as usize);
        let selected = (0..).zip(entries.iter()).filter(|(_, entry)| is_selected(entry));
        self.pairs.extend(selected.map(|(number, _)| (0, number)));
        let mut superseded = Vec::new();
        sort_from(&mut self.pairs, 0, &|number, index| word(&entries[number], index), &mut superseded);
        self.pairs.retain(|(_, number)| *number != NONE);
        superseded
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = Number> {
        self.pairs.iter().map(|(_, number)| *number)
    }

    /// The runs of entries with equal first words.
    pub(super) fn groups(&self) -> impl Iterator<Item = (u64, impl Iterator<Item = Number>)> {
        let groups = self.pairs.chunk_by(|(one, _), (other, _)| one == other);
        groups.map(|group| (group[0].0, group.iter().map(|(_, number)| *number)))
    }
}

/// The keys are equal before `index`, and the numbers ascend. Leaves the word at `index` in each pair.
fn sort_from(
    pairs: &mut [(u64, Number)],
    index: usize,
    word: &impl Fn(Number, usize) -> Option<u64>,
    superseded: &mut Vec<Number>,
) {
    let Some(((_, last), earlier)) = pairs.split_last_mut() else { return };
    if word(*last, index).is_none() {
        return superseded.extend(earlier.iter_mut().map(|(_, number)| std::mem::replace(number, NONE)));
    }
    for (key, number) in pairs.iter_mut() {
        *key = word(*number, index).unwrap_or(0);
    }
    pairs.sort_unstable_by_key(|(key, number)| u128::from(*key) << Number::BITS | u128::from(*number));
    for equal in pairs.chunk_by_mut(|(one, _), (other, _)| one == other).filter(|equal| equal.len() > 1) {
        let shared = equal[0].0;
        sort_from(equal, index + 1, word, superseded);
        equal.iter_mut().for_each(|(key, _)| *key = shared);
    }
}

/// The word at `index` of a name. Its last byte counts the bytes of the name in it, so the last word is never full.
pub(super) fn name_word(name: &[u8], index: usize) -> Option<u64> {
    const NAME_BYTES: u8 = 7;
    let rest = name.get(index * usize::from(NAME_BYTES)..)?;
    let mut word = [0; 8];
    for (count, byte) in (1..=NAME_BYTES).zip(rest) {
        (word[usize::from(count) - 1], word[usize::from(NAME_BYTES)]) = (*byte, count);
    }
    Some(u64::from_be_bytes(word))
}
