//! How the engine's rows are laid out in redb's tables. `docs/protocol.md` has the bytes.
//!
//! A *record* is one key and value in redb. It holds one of the engine's rows, or a [pack](mod@pack) of changes.
//!
//! A pack compresses one *block* of 256 consecutive changes. A *section* is one redb table. A *spare* is a second copy
//! of a row that no peer can supply. To *seal* a value is to put its checksums before it.

use std::io;

use bytes::Bytes;
use knot_engine::storage::{Query, Table, Write};
use redb::{
    Database, Error, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, TableError, WriteTransaction,
};

use super::checksum::{Mismatch, Section};
use super::journal::JournalKey;
use crate::storage::names::{NODE_KEY, TRIMMED_KEY};
use crate::storage::pack::{self, Block, PACK_BYTES_MAX};
use crate::storage::store::{is_past, salvage_flag};

pub(super) const FORMAT_NAME: &str = "format";
pub(super) const FORMAT: TableDefinition<'_, &str, u32> = TableDefinition::new(FORMAT_NAME);
pub(super) const FORMAT_KEY: &str = "version";
/// The last format that is a redb file.
pub(in crate::storage) const FORMAT_CHECKED: u32 = 3;
/// The last format without checksums.
pub(in crate::storage) const FORMAT_PLAIN: u32 = 2;
/// Where format 2 has its [`FileState`].
pub(super) const JOURNAL_TABLE_NAME: &str = "journal";
const JOURNAL: TableDefinition<'_, &str, &[u8]> = TableDefinition::new(JOURNAL_TABLE_NAME);
pub(super) const JOURNAL_KEY: &str = "key";
pub(super) const JOURNAL_APPLIED: &str = "applied";
/// The key of the [`FileState`] in [`Section::State`] and [`Section::Spare`].
pub(super) const STATE_KEY: &[u8] = b"state";
/// Rows of [`Table::Meta`] that have a copy in [`Section::Spare`].
const KEYS_WITH_SPARES: [&[u8]; 2] = [NODE_KEY, TRIMMED_KEY];

pub(super) type DamagedRows = Vec<(Table, Bytes)>;

/// How a file stores rows as records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// Formats 1 and 2 store them unchanged.
    Plain,
    /// Format 3 adds checksums, and packs old changes.
    Checked,
}

/// What the store records about a data file. [`Layout::Plain`] has only the first two fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FileState {
    pub(super) journal_key: JournalKey,
    /// The last generation of the journal that is in the file.
    pub(super) applied: u64,
    /// Identifies the latest commit if redb's header is lost.
    pub(super) commits: u64,
    /// The size of all keys and values.
    pub(super) live_bytes: u64,
    /// The highest `live_bytes` that this file has had.
    pub(super) peak_bytes: u64,
}

impl FileState {
    /// The state of a new file, with a random key for its journal.
    pub(super) fn generate() -> io::Result<Self> {
        let mut state = Self::default();
        getrandom::fill(&mut state.journal_key).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(state)
    }

    pub(super) fn read(database: &Database, layout: Layout) -> Result<Self, Error> {
        let transaction = database.begin_read()?;
        let state = match layout {
            Layout::Plain => {
                let table = transaction.open_table(JOURNAL)?;
                let get = |key| Ok::<_, Error>(table.get(key)?.map(|value| value.value().to_vec()));
                let key = get(JOURNAL_KEY)?;
                let applied = get(JOURNAL_APPLIED)?;
                Self::from_plain(key.as_deref(), applied.as_deref())
            }
            Layout::Checked => {
                let stored = transaction.open_table(definition(Section::State))?.get(STATE_KEY)?;
                stored.and_then(|stored| Self::decode(Section::State.verify(STATE_KEY, stored.value()).ok()?))
            }
        };
        state.ok_or_else(|| Error::Corrupted("the state record does not verify".to_owned()))
    }

    /// Decodes the records [`JOURNAL_KEY`] and [`JOURNAL_APPLIED`] of format 2.
    pub(super) fn from_plain(key: Option<&[u8]>, applied: Option<&[u8]>) -> Option<Self> {
        let applied = applied.and_then(|applied| applied.try_into().ok()).map_or(0, u64::from_le_bytes);
        Some(Self { journal_key: key?.try_into().ok()?, applied, ..Self::default() })
    }

    /// Decodes the record of format 3.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let (journal_key, numbers) = value.split_first_chunk()?;
        let [applied, commits, live_bytes, peak_bytes] = numbers.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        Some(Self { journal_key: *journal_key, applied, commits, live_bytes, peak_bytes })
    }

    fn write(&self, transaction: &WriteTransaction, layout: Layout) -> Result<(), Error> {
        if layout == Layout::Plain {
            let mut table = transaction.open_table(JOURNAL)?;
            table.insert(JOURNAL_KEY, &self.journal_key[..])?;
            table.insert(JOURNAL_APPLIED, &self.applied.to_le_bytes()[..])?;
            return Ok(());
        }

        let numbers = [self.applied, self.commits, self.live_bytes, self.peak_bytes].map(u64::to_le_bytes);
        let value = [&self.journal_key, numbers.as_flattened()].concat();
        for section in [Section::State, Section::Spare] {
            transaction.open_table(definition(section))?.insert(STATE_KEY, &*section.seal(STATE_KEY, &value))?;
        }
        Ok(())
    }
}

impl Layout {
    pub(super) fn from_database(database: &Database) -> Result<Self, Error> {
        match database.begin_read()?.open_table(definition(Section::State)) {
            Ok(_) => Ok(Self::Checked),
            Err(TableError::TableDoesNotExist(_)) => Ok(Self::Plain),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates the tables that are missing, with the key for a new journal.
    pub(super) fn create(self, database: &Database) -> Result<(), Error> {
        let transaction = begin_write(database)?;
        let version = if self == Self::Plain { FORMAT_PLAIN } else { FORMAT_CHECKED };
        transaction.open_table(FORMAT)?.insert(FORMAT_KEY, version)?;
        for table in Table::ALL {
            transaction.open_table(definition(Section::Rows(table)))?;
        }
        FileState::generate()?.write(&transaction, self)?;
        Ok(transaction.commit()?)
    }

    /// Verifies one stored record and appends the rows that it holds.
    pub(super) fn unpack(
        self,
        table: Table,
        key: &[u8],
        stored: &[u8],
        rows: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<(), Mismatch> {
        let value = if self == Self::Plain { stored } else { Section::Rows(table).verify(key, stored)? };
        if self.packs(table) && pack::is_pack(key) {
            rows.extend(pack::decode(key, value).ok_or(Mismatch::Value)?);
        } else {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        }
        Ok(())
    }

    /// Visits rows until `take` returns false. Skips and returns damaged rows.
    pub(super) fn scan(
        self,
        snapshot: &ReadTransaction,
        query: &Query,
        mut take: impl FnMut(Bytes, Bytes) -> bool,
    ) -> Result<DamagedRows, Error> {
        let mut rows = Vec::new();
        let mut damaged = Vec::new();
        for entry in snapshot.open_table(definition(Section::Rows(query.table)))?.range(&*query.start..)? {
            let (key, stored) = entry?;
            let key = key.value();
            if self.ends_scan(query, key, stored.value()) {
                break;
            }

            match self.unpack(query.table, key, stored.value(), &mut rows) {
                Ok(()) => {}
                Err(Mismatch::Value) => damaged.push((query.table, pack::row_key(key))),
                Err(Mismatch::Key) => return Err(Error::Corrupted("the key of a record does not verify".to_owned())),
            }

            // A pack can have rows on both sides of the range.
            for (key, value) in rows.drain(..) {
                let is_in_range = key >= query.start && !is_past(&key, query);
                if is_in_range && !take(key, value) {
                    return Ok(damaged);
                }
            }
        }
        Ok(damaged)
    }

    /// Whether this record and all later ones lie behind the query's range.
    fn ends_scan(self, query: &Query, key: &[u8], stored: &[u8]) -> bool {
        // A pack sorts after its rows, so the start of its block counts.
        let is_pack = self.packs(query.table) && pack::is_pack(key);
        let first_key = if is_pack { pack::block_of(key).unwrap_or(key) } else { key };
        if !is_past(first_key, query) {
            return false;
        }

        // A damaged key must not end the scan early.
        self == Self::Plain || Section::Rows(query.table).verify_key(key, stored).is_ok()
    }

    /// Whether the table can hold packs.
    fn packs(self, table: Table) -> bool {
        self == Self::Checked && table == Table::Changes
    }
}

/// The format that a file claims, or `None` for a new file.
pub(super) fn read_format(database: &Database) -> Result<Option<u32>, Error> {
    match database.begin_read()?.open_table(FORMAT) {
        Ok(table) => Ok(table.get(FORMAT_KEY)?.map(|version| version.value())),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether a write makes the data unusable for a version that knows only format 2.
pub(super) fn requires_format_3(write: &Write) -> bool {
    write.table == Table::Meta && write.key == TRIMMED_KEY
}

/// A write transaction that also maintains checksums, packs, spares and the [`FileState`].
pub(super) struct Update {
    transaction: WriteTransaction,
    layout: Layout,
    /// Stored with the commit.
    pub(super) state: FileState,
    /// Damaged records that this transaction removes.
    removed: DamagedRows,
}

impl Update {
    pub(super) fn begin(database: &Database, layout: Layout) -> Result<Self, Error> {
        let transaction = begin_write(database)?;
        Ok(Self { transaction, layout, state: FileState::read(database, layout)?, removed: Vec::new() })
    }

    /// Applies writes. Of several writes to one key the last wins.
    pub(super) fn write<'a>(&mut self, writes: impl IntoIterator<Item = &'a Write>) -> Result<(), Error> {
        let mut writes: Vec<&Write> = writes.into_iter().collect();
        writes.sort_by_key(|write| (write.table, &write.key));
        for writes in writes.chunk_by(|one, next| one.table == next.table) {
            let table = writes[0].table;
            let mut records = self.open(Section::Rows(table))?;
            if records.layout.packs(table) {
                records.write_log(writes)?;
            } else {
                records.write_each(writes)?;
            }
        }

        writes.retain(|write| has_spare(write.table, &write.key));
        if self.layout == Layout::Checked {
            self.open(Section::Spare)?.write_each(&writes)?;
        } else if writes.into_iter().any(requires_format_3) {
            // The layout stays plain. The higher number only makes the release of format 2 refuse the file.
            self.transaction.open_table(FORMAT)?.insert(FORMAT_KEY, FORMAT_CHECKED)?;
        }
        Ok(())
    }

    /// Rewrites a record from its spare or from redb's cache. Removes it if there is no intact copy.
    pub(super) fn repair(&mut self, table: Table, key: &[u8]) -> Result<(), Error> {
        let spare = if has_spare(table, key) { self.open(Section::Spare)?.get(key)? } else { None };
        let mut records = self.open(Section::Rows(table))?;
        let intact = if spare.is_some() { spare } else { records.get(key)? };
        records.set(key, intact.as_deref())
    }

    /// Makes the transaction durable. Returns the damaged rows that it removed.
    pub(super) fn commit(mut self) -> Result<DamagedRows, Error> {
        if !self.removed.is_empty() {
            // The server may stop before the engine has recorded the loss.
            self.write([&salvage_flag(true)])?;
        }

        self.state.commits += 1;
        self.state.peak_bytes = self.state.peak_bytes.max(self.state.live_bytes);
        self.state.write(&self.transaction, self.layout)?;
        self.transaction.commit()?;
        Ok(self.removed)
    }

    fn open(&mut self, section: Section) -> Result<Records<'_>, Error> {
        let table = self.transaction.open_table(definition(section))?;
        Ok(Records {
            table,
            section,
            layout: self.layout,
            live_bytes: &mut self.state.live_bytes,
            removed: &mut self.removed,
        })
    }
}

/// One table that an [`Update`] has opened.
struct Records<'a> {
    table: redb::Table<'a, &'static [u8], &'static [u8]>,
    section: Section,
    layout: Layout,
    live_bytes: &'a mut u64,
    removed: &'a mut DamagedRows,
}

impl Records<'_> {
    fn write_each(&mut self, writes: &[&Write]) -> Result<(), Error> {
        for write in writes {
            self.set(&write.key, write.value.as_deref())?;
        }
        Ok(())
    }

    /// Applies writes in key order to a table with packs.
    fn write_log(&mut self, writes: &[&Write]) -> Result<(), Error> {
        for writes in writes.chunk_by(|one, next| pack::block_of(&one.key) == pack::block_of(&next.key)) {
            if let Some(key) = pack::block_of(&writes[0].key).map(pack::key_of)
                && let Some(packed) = self.get(&key)?
            {
                self.repack(&key, &packed, writes)?;
            } else {
                self.write_each(writes)?;
            }

            for write in writes {
                if write.value.is_some()
                    && let Some(block) = pack::due_block(&write.key)
                {
                    self.pack(&block)?;
                }
            }
        }
        Ok(())
    }

    /// Applies writes to a packed block. If it becomes too large for a pack, its rows become single records again.
    fn repack(&mut self, key: &[u8], packed: &[u8], writes: &[&Write]) -> Result<(), Error> {
        let undecodable = || Error::Corrupted("a pack does not decode".to_owned());
        let mut block = pack::decode(key, packed).ok_or_else(undecodable)?;
        for write in writes {
            match &write.value {
                Some(value) => block.insert(write.key.clone(), value.clone()),
                None => block.remove(&write.key),
            };
        }

        let packed = pack::encode(&block);
        if packed.is_none() {
            for (row_key, value) in &block {
                self.set(row_key, Some(value))?;
            }
        }
        self.set(key, packed.as_deref())
    }

    /// Replaces the single records of a block by a pack, unless they are too large or one is damaged.
    fn pack(&mut self, prefix: &[u8]) -> Result<(), Error> {
        let pack_key = pack::key_of(prefix);
        let mut rows = Vec::new();
        let mut bytes = 0;
        for entry in self.table.range(prefix..&*pack_key)? {
            let (key, stored) = entry?;
            bytes += stored.value().len();
            if bytes > PACK_BYTES_MAX
                || self.layout.unpack(Table::Changes, key.value(), stored.value(), &mut rows).is_err()
            {
                return Ok(());
            }
        }

        let block = Block::from_iter(rows);
        let Some(packed) = pack::encode(&block) else { return Ok(()) };
        for key in block.keys() {
            self.set(key, None)?;
        }
        self.set(&pack_key, Some(&packed))
    }

    /// Reads a record with a checksum. Removes it if it is damaged.
    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let found = self.table.get(key)?.map(|stored| self.section.verify(key, stored.value()).map(<[u8]>::to_vec));
        if let (Some(Err(_)), Section::Rows(table)) = (&found, self.section) {
            self.removed.push((table, pack::row_key(key)));
            self.set(key, None)?;
        }
        Ok(found.and_then(Result::ok))
    }

    /// Writes or removes one record, and updates the count of live bytes.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), Error> {
        let sealed = match self.layout {
            Layout::Checked => value.map(|value| self.section.seal(key, value)),
            Layout::Plain => None,
        };
        let stored = sealed.as_deref().or(value);
        let previous = match stored {
            Some(stored) => self.table.insert(key, stored)?,
            None => self.table.remove(key)?,
        };

        let size = |stored: &[u8]| (key.len() + stored.len()) as u64;
        let freed = previous.map_or(0, |previous| size(previous.value()));
        *self.live_bytes = (*self.live_bytes + stored.map_or(0, size)).saturating_sub(freed);
        Ok(())
    }
}

/// Salvage needs both effects of redb's quick repair. The commit has two phases, so a page that does not verify is damaged
/// and not torn. The commit also records which pages are in use.
fn begin_write(database: &Database) -> Result<WriteTransaction, Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

fn has_spare(table: Table, key: &[u8]) -> bool {
    table == Table::Meta && KEYS_WITH_SPARES.contains(&key)
}

fn definition(section: Section) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    TableDefinition::new(section.name())
}
