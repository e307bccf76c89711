//! Record checksums of format 3: `key sum (4) | record sum (8) | value`.
//!
//! The key sum covers table and key, and the record sum adds the value. A valid key sum identifies a damaged record.

use knot_engine::storage::Table;
use twox_hash::XxHash3_128;

const KEY_SUM_BYTES: usize = 4;

/// A redb table whose records have checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Section {
    Rows(Table),
    /// The store's own record about the file.
    State,
    /// Copies of records that no peer can supply, on a separate page.
    Spare,
}

/// Which checksum of a record has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mismatch {
    /// It is unknown which row is damaged.
    Key,
    /// The key is intact, so only this record is lost.
    Value,
}

impl Section {
    /// All sections, in ascending order.
    pub(super) const ALL: [Self; 5] =
        [Self::Rows(Table::Meta), Self::Rows(Table::Documents), Self::Rows(Table::Changes), Self::State, Self::Spare];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rows(Table::Meta) => "meta",
            Self::Rows(Table::Documents) => "documents",
            Self::Rows(Table::Changes) => "changes",
            Self::State => "state",
            Self::Spare => "spare",
        }
    }

    /// Puts the checksums before a value.
    pub(super) fn seal(self, key: &[u8], value: &[u8]) -> Vec<u8> {
        let key_hash = self.key_hash(key);
        [&key_hash.to_le_bytes()[..KEY_SUM_BYTES], &hash(key_hash, value).to_le_bytes(), value].concat()
    }

    /// Reverses [`Section::seal`].
    pub(super) fn verify<'a>(self, key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], Mismatch> {
        let (key_hash, rest) = self.verify_key(key, stored)?;
        let (sum, value) = rest.split_first_chunk().ok_or(Mismatch::Value)?;
        if *sum == hash(key_hash, value).to_le_bytes() { Ok(value) } else { Err(Mismatch::Value) }
    }

    /// Returns the key's hash and the bytes after the key sum.
    pub(super) fn verify_key<'a>(self, key: &[u8], stored: &'a [u8]) -> Result<(u64, &'a [u8]), Mismatch> {
        let key_hash = self.key_hash(key);
        let rest = stored.strip_prefix(&key_hash.to_le_bytes()[..KEY_SUM_BYTES]).ok_or(Mismatch::Key)?;
        Ok((key_hash, rest))
    }

    fn key_hash(self, key: &[u8]) -> u64 {
        let number = match self {
            Self::Rows(Table::Meta) => 0,
            Self::Rows(Table::Documents) => 1,
            Self::Rows(Table::Changes) => 2,
            Self::State => 3,
            Self::Spare => 4,
        };
        hash(number, key)
    }
}

fn hash(seed: u64, bytes: &[u8]) -> u64 {
    (XxHash3_128::oneshot_with_seed(seed, bytes) >> 64) as u64
}
