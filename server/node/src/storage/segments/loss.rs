//! What the store writes in place of rows that do not verify.
//!
//! The engine finds an incomplete document by comparing its record with its changes. If the record is lost together with
//! the last changes, the rest would pass for a complete document, and an overwritten value would return. The last lost
//! change of such a document therefore stays as an empty row, until the engine rebuilds or gives up the document.
//! After the rebuild, only the engine's report shows the loss, so a lost report also stays as an empty row.
//!
//! A document's rows are its stored value, its *record* with its name and heads, and its changes. Together they are a
//! *group*, and a *run* is a range of them. A *spare* is the manifest's copy of a row that no peer can supply.
//!
//! | Lost row | Replacement |
//! |---|---|
//! | has a spare | the spare |
//! | a report of damage | an empty row |
//! | the last lost change of a document without a record | an empty row |
//! | any other | a removal |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::storage::Table;

use super::commit::cell_of;
use super::entry::Cell;
use super::index::{Index, Run};
use super::manifest::Contents;
use super::read::RowReader;
use super::rows::{FIRST_CHANGE, Group, RECORD, VALUE, rows_in};
use crate::marks::sometimes;
use crate::storage::error::StorageError;
use crate::storage::names::{DAMAGED_PREFIX, SALVAGED_KEY};
use crate::storage::store::{lost_commits_row, salvage_flag};

/// The damaged records of the documents in `damaged`, apart from those that it lists itself.
pub(super) fn damaged_records(damaged: &[Run], index: &Index) -> Result<Vec<Run>, StorageError> {
    let groups: BTreeSet<&Group> = damaged.iter().map(|run| &run.group).collect();
    let mut reader = RowReader::new(index);
    for group in groups.difference(&with_lost_record(damaged)) {
        for record in index.runs(group, &rows_in(Table::Documents)) {
            reader.read(&record)?;
        }
    }
    Ok(reader.damaged)
}

/// One cell for each row to write. Unless a spare restores a row or only values are lost, they include the salvage
/// flag, which has the next start search for incomplete documents. `index` still has the `lost` rows.
pub(super) fn replacements(lost: &[Run], index: &Index, spares: &BTreeMap<Bytes, Bytes>) -> Vec<(Group, Cell)> {
    let lost_records = with_lost_record(lost);
    // `None` removes the row.
    let mut rows: BTreeMap<(&Group, u32), Option<Bytes>> = BTreeMap::new();
    // The last lost change of each document that has no record.
    let mut last_changes: BTreeMap<&Group, u32> = BTreeMap::new();
    let mut needs_salvage_flag = false;

    for Run { group, rows: lost_rows, .. } in lost {
        if let Some(spare) = meta_key(group).and_then(|key| spares.get(key)) {
            rows.insert((group, RECORD), Some(spare.clone()));
            sometimes!("store spare used");
            continue;
        }
        needs_salvage_flag |= *lost_rows != (VALUE..RECORD);

        let is_damage_report = meta_key(group).is_some_and(|key| key.starts_with(DAMAGED_PREFIX));
        if is_damage_report {
            rows.insert((group, RECORD), Some(Bytes::new()));
            continue;
        }

        for row in lost_rows.clone() {
            rows.insert((group, row), None);
        }
        if matches!(group, Group::Document(_)) {
            // Otherwise the value of a document that has lost all else would stay for ever.
            rows.insert((group, VALUE), None);
        }

        let has_record =
            !lost_records.contains(group) && index.runs(group, &rows_in(Table::Documents)).next().is_some();
        if lost_rows.end > FIRST_CHANGE && !has_record {
            let last = last_changes.entry(group).or_default();
            *last = (lost_rows.end - 1).max(*last);
        }
    }

    for (group, row) in last_changes {
        rows.insert((group, row), Some(Bytes::new()));
        sometimes!("store last change kept");
    }

    // If the flag itself is lost, it is set again instead of being removed.
    rows.retain(|(group, _), _| !matches!(group, Group::Single(Table::Meta, key) if key == SALVAGED_KEY));
    let mut cells: Vec<_> =
        rows.into_iter().map(|((group, row), value)| (group.clone(), Cell::new(row, value))).collect();
    if needs_salvage_flag {
        cells.push(cell_of(&salvage_flag(true)));
    }
    cells
}

/// The rows that record lost commits, and the spares of rows that those commits may have replaced.
pub(super) fn after_lost_commits(contents: &Contents, index: &Index) -> Vec<(Group, Cell)> {
    let mut cells = Vec::new();
    for (key, spare) in &contents.spares {
        let group = Group::Single(Table::Meta, key.clone());
        if is_spare_current(&group, contents, index) {
            cells.push((group, Cell::Plain(RECORD, spare.clone())));
        }
    }

    if let Some(until) = contents.doubted_until {
        cells.push(cell_of(&lost_commits_row(until)));
    }
    cells.push(cell_of(&salvage_flag(true)));
    cells
}

/// Whether a spare should replace its row: the row is missing, or precedes the checkpoint that copied the spare.
fn is_spare_current(group: &Group, contents: &Contents, index: &Index) -> bool {
    let Some(run) = index.runs(group, &(RECORD..RECORD + 1)).next() else { return true };
    let position = (index.segment(run.extent.segment).id, run.extent.offset);
    contents.reached.is_some_and(|reached| position < reached)
}

/// The key of a single row of [`Table::Meta`].
fn meta_key(group: &Group) -> Option<&Bytes> {
    if let Group::Single(Table::Meta, key) = group { Some(key) } else { None }
}

/// The groups whose record is among `lost`.
fn with_lost_record(lost: &[Run]) -> BTreeSet<&Group> {
    lost.iter().filter(|run| run.rows.contains(&RECORD)).map(|run| &run.group).collect()
}
