//! Finds damage in a data file before redb opens it, and copies the intact records into a new file.
//!
//! A checksum shows that a record was written, not that it is still current. Salvage therefore takes a record only from:
//!
//! - a leaf that verifies, down from the latest commit;
//! - a referenced leaf in which another record is damaged, which explains why the leaf does not verify;
//! - a leaf below a broken branch, if redb's allocator has it in use.
//!
//! Leaves and branches are the pages of redb's B-trees, and a *record* is one key and value in a leaf. A *catalog* maps
//! the names of tables to their trees. A *section* is one of our tables. Only the layout `Checked`, format 3, has a
//! checksum in each record. A *spare* is a second copy of a row that no peer can supply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::storage::Table;
use redb::StorageBackend;

use super::checksum::Section;
use super::new_file::NewFile;
use super::pages::{self, Catalog, Commit, Entries, Leaf, Pages, pages_in_use};
use super::tables::{
    FORMAT_CHECKED, FORMAT_NAME, FileState, JOURNAL_APPLIED, JOURNAL_KEY, JOURNAL_TABLE_NAME, Layout, STATE_KEY,
};
use crate::storage::error::StorageError;
use crate::storage::names::FILE_NAME;
use crate::storage::store::{Place, salvage_flag};

/// Verifies every page and record of the current commit.
pub(super) fn inspect(file: &dyn StorageBackend) -> Result<(), StorageError> {
    let pages = Pages::new(file)?;
    match current_commit(pages)? {
        Some(VerifiedCommit { damaged_pages: 0, .. }) => Ok(()),
        Some(VerifiedCommit { damaged_pages, .. }) => {
            Err(StorageError::Corrupt(format!("checksums fail in {damaged_pages} of its pages")))
        }
        None if pages.count() == 0 => Ok(()),
        None => Err(StorageError::Corrupt("its header does not verify".to_owned())),
    }
}

/// The format that a data file claims, unless that part of it is damaged.
pub(super) fn stored_format(file: &dyn StorageBackend) -> Result<Option<u32>, StorageError> {
    let pages = Pages::new(file)?;
    for commit in pages.commits()? {
        if let Some(tables) = pages.catalog(commit.user)? {
            return format_in(pages, &tables);
        }
    }
    Ok(None)
}

/// Copies the intact, current records of a damaged data file of format 2 or 3 into an empty file, which then belongs to
/// the same journal. A server that starts on the copy looks for incomplete documents.
///
/// `needs_journal` says that the journal may have newer writes. Without the journal's key any record may then be stale.
///
/// # Errors
/// [`StorageError::Corrupt`] if no record is known to be current. Other errors when a disk is full or fails.
pub fn salvage(
    damaged: &dyn StorageBackend,
    empty: Arc<dyn StorageBackend>,
    needs_journal: bool,
) -> Result<(), StorageError> {
    let pages = Pages::new(damaged)?;
    let (tables, mut unvisited) = match current_commit(pages)? {
        Some(VerifiedCommit { commit, .. }) => (pages.catalog(commit.user)?, pages_in_use(pages, commit)?),
        None => (search_catalog(pages)?, BTreeSet::new()),
    };
    let layout = tables.as_ref().map_or(Layout::Checked, layout_of);
    let tables = tables.unwrap_or_default();

    let target = NewFile::create(empty, Layout::Checked)?;
    let mut copy =
        Salvage { target, layout, state: read_state(pages, &tables)?, kept: BTreeMap::new(), ends: LogEnds::default() };
    copy.keep_referenced(pages, &tables, &mut unvisited)?;
    if layout == Layout::Checked {
        copy.keep_unreferenced(pages, unvisited)?;
    }

    if copy.state.is_none() && (needs_journal || copy.kept.is_empty()) {
        return Err(StorageError::Corrupt(format!("no record of {FILE_NAME} is known to be current")));
    }
    copy.finish(&tables)
}

/// The copy that a salvage is writing.
struct Salvage {
    target: NewFile,
    /// The layout of the damaged file.
    layout: Layout,
    state: Option<FileState>,
    /// How many records of each table were copied.
    kept: BTreeMap<Section, u64>,
    ends: LogEnds,
}

impl Salvage {
    /// Copies the leaves that the tables lead to, and removes their pages from `unvisited`.
    fn keep_referenced(
        &mut self,
        pages: Pages<'_>,
        tables: &Catalog,
        unvisited: &mut BTreeSet<u64>,
    ) -> Result<(), StorageError> {
        for section in Section::ALL {
            let tree = tables.get(section.name()).copied().unwrap_or_default();
            for leaf in pages.leaves(tree, None) {
                let leaf = leaf?;
                for page in leaf.extent.clone() {
                    unvisited.remove(&page);
                }

                let is_current =
                    leaf.is_intact || (self.layout == Layout::Checked && is_damaged_in_place(section, &leaf));
                if is_current {
                    self.keep(section, &leaf.entries)?;
                } else {
                    self.ends.on_gap(section);
                }
            }
        }
        Ok(())
    }

    /// Copies the intact records of a leaf that is known to be current.
    fn keep(&mut self, section: Section, entries: &Entries) -> Result<(), StorageError> {
        for (key, stored) in entries {
            if let Section::Rows(table) = section {
                self.keep_rows(table, key, stored)?;
            } else if let Ok(value) = section.verify(key, stored) {
                if key == STATE_KEY {
                    self.state = FileState::decode(value);
                } else {
                    // A spare restores its row.
                    self.target.insert(Table::Meta, vec![(key.clone(), Bytes::copy_from_slice(value))])?;
                }
            }
        }
        Ok(())
    }

    /// Copies the rows of one record, or notes a gap if it is damaged.
    fn keep_rows(&mut self, table: Table, key: &[u8], stored: &[u8]) -> Result<(), StorageError> {
        let section = Section::Rows(table);
        let mut rows = Vec::new();
        if self.layout.unpack(table, key, stored, &mut rows).is_err() {
            self.ends.on_gap(section);
            return Ok(());
        }

        *self.kept.entry(section).or_default() += 1;
        for (row_key, _) in &rows {
            self.ends.on_row(table, row_key);
        }
        self.target.insert(table, rows)
    }

    /// Copies the leaves among pages that are in use. The checksums of a leaf's records identify its table.
    fn keep_unreferenced(&mut self, pages: Pages<'_>, mut unvisited: BTreeSet<u64>) -> Result<(), StorageError> {
        while let Some(page) = unvisited.pop_first() {
            let Leaf { extent, entries, .. } = pages.unreferenced_leaf(page)?;
            let owns = |section: &Section| entries.iter().any(|(key, stored)| section.verify(key, stored).is_ok());
            let Some(section) = Section::ALL.into_iter().find(owns) else { continue };
            self.keep(section, &entries)?;

            // The rest of a large leaf is a user's value, which must not be read as a leaf.
            if entries.last().is_some_and(|(key, stored)| section.verify(key, stored).is_ok()) {
                unvisited = unvisited.split_off(&extent.end);
            }
        }
        Ok(())
    }

    /// Logs the losses, marks the copy as salvaged, and closes it.
    fn finish(mut self, tables: &Catalog) -> Result<(), StorageError> {
        for section in Table::ALL.map(Section::Rows) {
            let kept = self.kept.get(&section).copied().unwrap_or(0);
            let lost = tables.get(section.name()).map(|tree| tree.records.saturating_sub(kept));
            tracing::warn!(table = section.name(), kept, lost, "salvaged the records of a table");
        }
        if self.state.is_none() {
            tracing::warn!("the journal's key is lost: unless the last stop was clean, the latest writes are lost too");
        }

        self.target.insert(Table::Changes, self.ends.doubtful_changes())?;
        self.target.write(salvage_flag(true))?;
        self.target.finish(self.state).map(drop)
    }
}

/// Finds the documents that have lost their row in `Table::Documents`, and may have lost their last changes too. Their
/// remaining changes would pass for a complete, older version.
#[derive(Default)]
struct LogEnds {
    /// The documents whose row in `Table::Documents` was kept, by its key.
    records: BTreeSet<Place>,
    /// The document and the number of the change that was kept last.
    last_change: Option<(Place, u32)>,
    /// The last kept change of each document that a gap in the table follows.
    before_gaps: BTreeMap<Place, u32>,
}

impl LogEnds {
    fn on_row(&mut self, table: Table, key: &[u8]) {
        let Some((place, order)) = key.split_first_chunk() else { return };
        if table == Table::Documents {
            self.records.insert(*place);
        } else if table == Table::Changes
            && let Ok(order) = order.try_into().map(u32::from_be_bytes)
        {
            self.last_change = Some((*place, order));
            self.before_gaps.entry(*place).and_modify(|last| *last = order.max(*last));
        }
    }

    fn on_gap(&mut self, section: Section) {
        if section == Section::Rows(Table::Changes)
            && let Some((place, order)) = self.last_change
        {
            self.before_gaps.entry(place).or_insert(order);
        }
    }

    /// An empty row behind each such log, which the engine takes for a damaged change.
    fn doubtful_changes(&self) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        for (place, last) in &self.before_gaps {
            if !self.records.contains(place) {
                let key: Vec<u8> = [&place[..], &last.saturating_add(1).to_be_bytes()].concat();
                rows.push((Bytes::from(key), Bytes::new()));
            }
        }
        rows
    }
}

/// Whether a damaged record explains why a leaf does not verify. If none does, the disk lost or misdirected a write and the
/// leaf is stale. A stale first page of a longer leaf also looks like a damaged record, so such a leaf never qualifies.
fn is_damaged_in_place(section: Section, leaf: &Leaf) -> bool {
    let is_one_page = leaf.extent.end - leaf.extent.start == 1;
    let fits = leaf.entries.last().is_some_and(|(_, stored)| !stored.is_empty());
    is_one_page && fits && has_damaged_record(section, leaf)
}

fn has_damaged_record(section: Section, leaf: &Leaf) -> bool {
    leaf.entries.iter().any(|(key, stored)| section.verify(key, stored).is_err())
}

/// A commit whose pages have all been checked.
struct VerifiedCommit {
    commit: Commit,
    damaged_pages: u64,
}

/// The latest intact commit, or else the least damaged one. Returns `None` if the header is damaged.
fn current_commit(pages: Pages<'_>) -> Result<Option<VerifiedCommit>, StorageError> {
    let mut candidates = Vec::new();
    for commit in pages.commits()? {
        let mut damaged_pages = 0_u64;
        for tree in [commit.user, commit.system] {
            damaged_pages += match pages.catalog(tree)? {
                Some(tables) => count_damaged(pages, &tables)?,
                None => 1,
            };
        }

        let verified = VerifiedCommit { commit, damaged_pages };
        if damaged_pages == 0 {
            return Ok(Some(verified));
        }
        let lacks_tables = pages.catalog(commit.user)?.is_none();
        candidates.push((lacks_tables, verified));
    }

    // A damaged catalog counts as one page but hides all tables, so such a commit is the last choice.
    let best = candidates.into_iter().min_by_key(|(lacks_tables, verified)| (*lacks_tables, verified.damaged_pages));
    Ok(best.map(|(_, verified)| verified))
}

/// Counts the damaged pages of all tables.
fn count_damaged(pages: Pages<'_>, tables: &Catalog) -> Result<u64, StorageError> {
    // The records of a newer format would all look damaged.
    if let Some(found) = format_in(pages, tables)?
        && found > FORMAT_CHECKED
    {
        return Err(StorageError::Version { found, known: FORMAT_CHECKED });
    }

    let is_checked = layout_of(tables) == Layout::Checked;
    let mut damaged = 0;
    for (name, tree) in tables {
        let section = Section::ALL.into_iter().find(|section| is_checked && section.name() == name);
        for leaf in pages.leaves(*tree, None) {
            let leaf = leaf?;
            // A write to a damaged leaf gives it a valid checksum, so the records are verified too.
            if !leaf.is_intact || section.is_some_and(|section| has_damaged_record(section, &leaf)) {
                damaged += 1;
            }
        }
    }
    Ok(damaged)
}

/// Finds the tables of the latest commit without the header. Damage elsewhere may hide a later commit, so the result has to
/// verify completely.
fn search_catalog(pages: Pages<'_>) -> Result<Option<Catalog>, StorageError> {
    let mut latest: Option<(u64, Catalog)> = None;
    for page in 1..pages.count() {
        if let Some(tables) = pages::catalog(&pages.unreferenced_leaf(page)?.entries)
            && Section::ALL.iter().all(|section| tables.contains_key(section.name()))
            && let Some(state) = read_state(pages, &tables)?
            && latest.as_ref().is_none_or(|(commits, _)| *commits < state.commits)
        {
            latest = Some((state.commits, tables));
        }
    }

    let Some((_, tables)) = latest else { return Ok(None) };
    Ok((count_damaged(pages, &tables)? == 0).then_some(tables))
}

fn format_in(pages: Pages<'_>, tables: &Catalog) -> Result<Option<u32>, StorageError> {
    let format = read_table(pages, tables, FORMAT_NAME)?;
    Ok(format.first().and_then(|(_, version)| version.first_chunk().copied()).map(u32::from_le_bytes))
}

fn read_state(pages: Pages<'_>, tables: &Catalog) -> Result<Option<FileState>, StorageError> {
    if layout_of(tables) == Layout::Plain {
        let entries = read_table(pages, tables, JOURNAL_TABLE_NAME)?;
        return Ok(FileState::from_plain(find_value(&entries, JOURNAL_KEY), find_value(&entries, JOURNAL_APPLIED)));
    }

    let entries = read_table(pages, tables, Section::State.name())?;
    Ok(entries.first().and_then(|(key, stored)| FileState::decode(Section::State.verify(key, stored).ok()?)))
}

/// All records of a table. A missing or damaged table has none.
fn read_table(pages: Pages<'_>, tables: &Catalog, name: &str) -> Result<Entries, StorageError> {
    Ok(pages.entries(tables.get(name).copied().unwrap_or_default())?.unwrap_or_default())
}

fn find_value<'a>(entries: &'a Entries, name: &str) -> Option<&'a [u8]> {
    entries.iter().find(|(key, _)| key == name).map(|(_, value)| &**value)
}

fn layout_of(tables: &Catalog) -> Layout {
    if tables.contains_key(Section::State.name()) { Layout::Checked } else { Layout::Plain }
}
