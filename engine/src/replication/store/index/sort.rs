//! Sorts all entries at the start, eight bytes of their keys at a time.
//!
//! Comparing two entries costs two cache misses. So each pass copies one word of every key beside its number and sorts
//! those pairs. Only entries with equal words need another pass.

use super::entries::{Entries, EntryNumber, IndexEntry};

/// Marks a superseded pair. [`Entries`] never gives this number out.
const SUPERSEDED: EntryNumber = EntryNumber::MAX;

/// Holds the result of the last sort. All sorts share its buffer, which keeps the peak of memory low.
#[derive(Default)]
pub(super) struct Sorter {
    pairs: Vec<(u64, EntryNumber)>,
}

impl Sorter {
    /// Sorts the selected entries. If several have equal keys, keeps the last and returns the others.
    ///
    /// `word` returns a key's word at an index, and `None` beyond its end. No key may be a prefix of another.
    pub(super) fn sort(
        &mut self,
        entries: &Entries,
        is_selected: impl Fn(&IndexEntry) -> bool,
        word: impl Fn(&IndexEntry, usize) -> Option<u64>,
    ) -> Vec<EntryNumber> {
        self.pairs.clear();
        self.pairs.reserve_exact(entries.len() as usize);
        let selected = (0..).zip(entries.iter()).filter(|(_, entry)| is_selected(entry));
        self.pairs.extend(selected.map(|(number, _)| (0, number)));

        let mut superseded = Vec::new();
        sort_from(&mut self.pairs, 0, &|number, index| word(&entries[number], index), &mut superseded);
        self.pairs.retain(|(_, number)| *number != SUPERSEDED);
        superseded
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = EntryNumber> {
        self.pairs.iter().map(|(_, number)| *number)
    }

    /// The groups of entries with equal first words.
    pub(super) fn groups(&self) -> impl Iterator<Item = (u64, impl Iterator<Item = EntryNumber>)> {
        let groups = self.pairs.chunk_by(|(one, _), (other, _)| one == other);
        groups.map(|group| (group[0].0, group.iter().map(|(_, number)| *number)))
    }
}

/// Sorts `pairs` by the words from `index` on, and leaves the word at `index` in each pair.
///
/// The keys must be equal before `index`, and the numbers must ascend.
fn sort_from(
    pairs: &mut [(u64, EntryNumber)],
    index: usize,
    word: &impl Fn(EntryNumber, usize) -> Option<u64>,
    superseded: &mut Vec<EntryNumber>,
) {
    let Some(((_, last), earlier)) = pairs.split_last_mut() else { return };
    if word(*last, index).is_none() {
        // The keys end here, so they are all equal. The last entry supersedes the others.
        for (_, number) in earlier {
            superseded.push(*number);
            *number = SUPERSEDED;
        }
        return;
    }

    for (key, number) in pairs.iter_mut() {
        *key = word(*number, index).unwrap_or(0);
    }
    // The number breaks ties, so that numbers still ascend in the next pass.
    pairs.sort_unstable_by_key(|(key, number)| u128::from(*key) << EntryNumber::BITS | u128::from(*number));

    // The next word decides among equal ones.
    for equal in pairs.chunk_by_mut(|(one, _), (other, _)| one == other).filter(|equal| equal.len() > 1) {
        let shared = equal[0].0;
        sort_from(equal, index + 1, word, superseded);
        for (key, _) in equal {
            *key = shared;
        }
    }
}

/// The word at `index` of a name. Its last byte counts the bytes of the name in it, so the last word is never full.
pub(super) fn name_word(name: &[u8], index: usize) -> Option<u64> {
    const NAME_BYTES: u8 = 7;
    let rest = name.get(index * usize::from(NAME_BYTES)..)?;
    let mut word = [0; 8];
    for (count, byte) in (1..=NAME_BYTES).zip(rest) {
        word[usize::from(count) - 1] = *byte;
        word[usize::from(NAME_BYTES)] = count;
    }
    Some(u64::from_be_bytes(word))
}
