//! What the store writes in place of rows that do not verify.
//!
//! The engine finds an incomplete document by comparing its record with its changes. If the record is lost together with
//! the last changes, the rest would pass for a complete document, and an overwritten value would return. The last lost
//! change of such a document therefore stays as an empty row, until the engine rebuilds or gives up the document.
//! After the rebuild, only the engine's report shows the loss, so a lost report also stays as an empty row.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::storage::{LOST_COMMITS_KEY, Table};

use super::entry::Cell;
use super::index::{Index, Run};
use super::log::cell_of;
use super::manifest::Contents;
use super::read::RowReader;
use super::rows::{FIRST_CHANGE, Group, RECORD, VALUE, rows_in};
use crate::storage::error::StorageError;
use crate::storage::names::{DAMAGED_PREFIX, SALVAGED_KEY};
use crate::storage::store::salvaged_mark;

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

/// One cell for each row to write. Unless a spare restores a row or only values are lost, they include the mark that has
/// the next start search for incomplete documents. `index` still has the `lost` rows.
pub(super) fn replacements(lost: &[Run], index: &Index, spares: &BTreeMap<Bytes, Bytes>) -> Vec<(Group, Cell)> {
    let (mut rows, mut is_salvaged) = (BTreeMap::new(), false);
    let (lost_records, mut last_changes) = (with_lost_record(lost), BTreeMap::new());
    for Run { group, rows: lost_rows, .. } in lost {
        if let Group::Single(Table::Meta, key) = group
            && let Some(spare) = spares.get(key)
        {
            rows.insert((group, RECORD), Some(spare.clone()));
            continue;
        }
        is_salvaged |= *lost_rows != (VALUE..RECORD);
        if matches!(group, Group::Single(Table::Meta, key) if key.starts_with(DAMAGED_PREFIX)) {
            rows.insert((group, RECORD), Some(Bytes::new()));
            continue;
        }
        // Otherwise the value of a document that has lost all else would stay for ever.
        let value = matches!(group, Group::Document(_)).then_some(VALUE);
        rows.extend(lost_rows.clone().chain(value).map(|row| ((group, row), None)));
        let has_record =
            !lost_records.contains(group) && index.runs(group, &rows_in(Table::Documents)).next().is_some();
        if lost_rows.end > FIRST_CHANGE && !has_record {
            let last: &mut u32 = last_changes.entry(group).or_default();
            *last = (lost_rows.end - 1).max(*last);
        }
    }
    rows.extend(last_changes.into_iter().map(|row| (row, Some(Bytes::new()))));
    rows.retain(|(group, _), _| !matches!(group, Group::Single(Table::Meta, key) if key == SALVAGED_KEY));
    let cell = |row: u32, value: Option<Bytes>| value.map_or(Cell::Removed(row..row + 1), |it| Cell::Plain(row, it));
    let cells = rows.into_iter().map(|((group, row), value)| (group.clone(), cell(row, value)));
    cells.chain(is_salvaged.then(|| cell_of(&salvaged_mark(true)))).collect()
}

/// The rows that record lost commits, and the spares of rows that those commits may have replaced.
pub(super) fn after_lost_commits(contents: &Contents, index: &Index) -> Vec<(Group, Cell)> {
    let meta = |key: &Bytes| Group::Single(Table::Meta, key.clone());
    let is_outdated = |key: &Bytes| {
        let position = |run: Run| (index.segment(run.extent.segment).id, run.extent.offset);
        index.runs(&meta(key), &(RECORD..RECORD + 1)).next().is_none_or(|run| Some(position(run)) < contents.reached)
    };
    let spares = contents.spares.iter().filter(|(key, _)| is_outdated(key)).map(|(key, it)| (meta(key), it.clone()));
    let doubt = contents.doubted_until.map(|until| Bytes::copy_from_slice(&until.to_be_bytes()));
    let rows = spares.chain(doubt.map(|value| (meta(&Bytes::from_static(LOST_COMMITS_KEY)), value)));
    rows.map(|(group, value)| (group, Cell::Plain(RECORD, value))).chain([cell_of(&salvaged_mark(true))]).collect()
}

fn with_lost_record(lost: &[Run]) -> BTreeSet<&Group> {
    lost.iter().filter(|run| run.rows.contains(&RECORD)).map(|run| &run.group).collect()
}
