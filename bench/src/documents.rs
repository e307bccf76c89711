//! The documents that all systems store. Each follows from its number, so any response can be checked.

use std::io;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Keys have eight digits, so that their byte order is their numeric order.
pub(crate) const DOCUMENTS_MAX: u64 = 99_999_999;
/// The size of [`Collection::Small`].
pub(crate) const SMALL_DOCUMENTS: u64 = 100;
const TEXT_BYTES: usize = 100;

/// A collection of knot, and a key prefix of its rivals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Collection {
    /// Single writes: one field with 100 random characters.
    Writes,
    /// The imported [`Record`]s.
    Large,
    /// A few [`Record`]s.
    Small,
}

impl Collection {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes",
            Self::Large => "large",
            Self::Small => "small",
        }
    }

    /// The first version of a document.
    pub(crate) fn document(self, number: u64) -> Document {
        Document { collection: self, number, edited: false }
    }
}

/// One version of one document.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Document {
    pub(crate) collection: Collection,
    pub(crate) number: u64,
    /// Whether this is the second version, in which one field differs.
    pub(crate) edited: bool,
}

impl Document {
    pub(crate) fn key(self) -> String {
        format!("k{:08}", self.number)
    }

    /// `collection/key`, which is the whole key in etcd and Redis.
    pub(crate) fn name(self) -> String {
        format!("{}/{}", self.collection.name(), self.key())
    }

    pub(crate) fn json(self) -> String {
        match self.collection {
            Collection::Writes => {
                const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
                let bytes = self.noise().flat_map(u64::to_le_bytes).take(TEXT_BYTES);
                let text: String = bytes.map(|byte| char::from(ALPHABET[usize::from(byte) % 64])).collect();
                format!(r#"{{"v":"{text}"}}"#)
            }
            Collection::Large | Collection::Small => serde_json::to_string(&self.record()).expect("a record is JSON"),
        }
    }

    /// Fails unless `found` is this version. Spacing and the order of fields may differ.
    pub(crate) fn check(self, found: &[u8]) -> io::Result<()> {
        let expected = self.json();
        let parse = |json| serde_json::from_slice::<Value>(json).ok();
        if found == expected.as_bytes() || parse(found) == parse(expected.as_bytes()) {
            return Ok(());
        }

        let collection = self.collection.name();
        let found = String::from_utf8_lossy(found);
        Err(io::Error::other(format!("{collection}/{} is {found}, not {expected}", self.key())))
    }

    fn record(self) -> Record {
        let number = self.number;
        let note: Vec<u8> = self.noise().take(4).flat_map(u64::to_le_bytes).collect();
        Record {
            active: number.is_multiple_of(3),
            age: number % 80,
            city: ["Perth", "Leeds", "Austin"][(mix(number) % 3) as usize].to_owned(),
            email: format!("u{number}@example.org"),
            name: format!("user {number}"),
            note: data_encoding::HEXLOWER.encode(&note),
        }
    }

    /// Endless random numbers that depend only on the document's number and version.
    fn noise(self) -> impl Iterator<Item = u64> {
        let seed = mix(self.number * 2 + u64::from(self.edited));
        std::iter::successors(Some(seed), |state| Some(mix(*state)))
    }
}

/// A document of about 165 bytes. Its fields are sorted, as knot returns them, so most checks only compare bytes.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    active: bool,
    age: u64,
    city: String,
    email: String,
    name: String,
    note: String,
}

/// Checks that a scan returns each [`Record`] of a collection exactly once.
#[derive(Debug)]
pub(crate) struct Tally {
    collection: Collection,
    seen: Vec<bool>,
    count: u64,
    sorted: bool,
}

impl Tally {
    /// With `sorted`, the records must also arrive in the order of their keys.
    pub(crate) fn new(collection: Collection, documents: u64, sorted: bool) -> Self {
        Self { collection, seen: (0..documents).map(|_| false).collect(), count: 0, sorted }
    }

    /// Checks the next record of the scan.
    pub(crate) fn add(&mut self, key: &str, found: &Record) -> io::Result<()> {
        let wrong = |problem: &str| Err(io::Error::other(format!("the scan returned {key} {problem}")));
        let Some(index) = self.index_of(key) else { return wrong("although it was never written") };
        let document = self.collection.document(index as u64);

        if std::mem::replace(&mut self.seen[index], true) {
            return wrong("twice");
        }
        if self.sorted && document.number != self.count {
            return wrong(&format!("in place of {}", self.collection.document(self.count).key()));
        }
        if *found != document.record() {
            return wrong(&format!("as {found:?}, not {}", document.json()));
        }

        self.count += 1;
        Ok(())
    }

    /// Fails if the scan has left a document out.
    pub(crate) fn finish(self) -> io::Result<()> {
        if self.seen.contains(&false) {
            return Err(io::Error::other(format!("the scan returned {} of {} documents", self.count, self.seen.len())));
        }
        Ok(())
    }

    /// The number of the expected document that has exactly this key.
    fn index_of(&self, key: &str) -> Option<usize> {
        let index: usize = key.strip_prefix('k')?.parse().ok()?;
        let is_expected = index < self.seen.len() && self.collection.document(index as u64).key() == key;
        if is_expected { Some(index) } else { None }
    }
}

/// Maps `0..documents` to itself one to one, so that neighbours end up far apart.
pub(crate) fn scatter(index: u64, documents: u64) -> u64 {
    /// This prime is above [`DOCUMENTS_MAX`], and therefore coprime to `documents`.
    const PRIME: u64 = 2_654_435_761;
    index * PRIME % documents
}

/// The output function of SplitMix64.
pub(crate) fn mix(state: u64) -> u64 {
    let state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(numbers: &[u64], sorted: bool) -> io::Result<()> {
        let mut tally = Tally::new(Collection::Large, 3, sorted);
        for document in numbers.iter().map(|number| Collection::Large.document(*number)) {
            tally.add(&document.key(), &document.record())?;
        }
        tally.finish()
    }

    #[test]
    fn a_scan_must_return_each_document_once() {
        scan(&[0, 1, 2], true).unwrap();
        scan(&[2, 0, 1], false).unwrap();
        for (numbers, sorted, problem) in [
            (&[0, 1][..], false, "2 of 3"),
            (&[0, 1, 1], false, "twice"),
            (&[0, 1, 2, 3], false, "never written"),
            (&[0, 2, 1], true, "in place of k00000001"),
        ] {
            assert!(scan(numbers, sorted).unwrap_err().to_string().contains(problem), "{problem}");
        }
    }

    #[test]
    fn a_scan_must_return_the_right_values() {
        let edited = Document { edited: true, ..Collection::Large.document(0) };
        assert!(Tally::new(Collection::Large, 1, true).add(&edited.key(), &edited.record()).is_err());
    }

    #[test]
    fn a_check_accepts_other_spacing_but_no_other_version() {
        for collection in [Collection::Writes, Collection::Large] {
            let document = collection.document(7);
            let value: Value = serde_json::from_str(&document.json()).unwrap();
            document.check(format!("{value:#}").as_bytes()).unwrap();
            assert!(document.check(Document { edited: true, ..document }.json().as_bytes()).is_err());
            assert!(document.check(collection.document(8).json().as_bytes()).is_err());
            assert!(document.check(b"").is_err());
        }
    }

    #[test]
    fn documents_have_their_documented_sizes() {
        assert_eq!(Collection::Writes.document(1).json().len(), 108);
        assert!((163..=166).contains(&Collection::Large.document(123_456).json().len()));
    }

    #[test]
    fn scattering_reaches_every_document_once() {
        let mut numbers: Vec<u64> = (0..1_000).map(|index| scatter(index, 1_000)).collect();
        assert!(!numbers.is_sorted());
        numbers.sort_unstable();
        assert!(numbers.into_iter().eq(0..1_000));
    }
}
