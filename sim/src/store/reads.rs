//! Checks the scans, lookups and snapshots of an open store.

use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;
use knot_engine::Table;
use knot_server::storage::{Place, Query, Storage, ValueLookup, ValueRows};

use super::model::{LossReport, Model, Source, Verdict};
use super::process::{Answer, Machine, Snapshot, is_in_range};
use super::rows::{self, Key, Rows, describe};
use crate::draw::Draw;

/// The store allows this many snapshots at once.
const SNAPSHOTS_MAX: usize = 4;

/// Makes one read of each kind.
pub(super) fn read(machine: &mut Machine, draw: &mut Draw) -> Verdict {
    look_up(machine, draw)?;
    for table in Table::ALL {
        let query = draw_query(&machine.model, table, draw);
        scan(machine, &query)?;
        for snapshot in machine.snapshots.clone() {
            scan_snapshot(machine, &snapshot, &query)?;
        }
    }
    visit_documents(machine)
}

/// Reads all rows.
pub(super) fn check_all(machine: &mut Machine) -> Verdict {
    let Some(found) = machine.read_all()? else { return Ok(()) };
    judge(&machine.model, &machine.model.rows, found, Source::Store)
}

pub(super) fn take_snapshot(machine: &mut Machine) -> Verdict {
    if machine.snapshots.len() == SNAPSHOTS_MAX {
        machine.snapshots.remove(0);
    }
    if let Answer::Done(snapshot) = machine.call(|store| store.snapshot())? {
        let rows = machine.model.rows.clone();
        machine.snapshots.push(Rc::new(Snapshot { snapshot, rows, was_intact: machine.model.damages == 0 }));
    }
    Ok(())
}

fn scan(machine: &mut Machine, query: &Query) -> Verdict {
    let Some(found) = machine.read_range(query, |store, page| store.scan(page))? else { return Ok(()) };
    let expected = within(&machine.model.rows, query);
    judge(&machine.model, &expected, found, Source::Store).map_err(|why| format!("{why}, in {query:?}"))
}

fn scan_snapshot(machine: &mut Machine, snapshot: &Snapshot, query: &Query) -> Verdict {
    let Some(mut found) = machine.read_range(query, |_, page| snapshot.snapshot.scan(page))? else { return Ok(()) };
    let expected = within(&snapshot.rows, query);

    // A backup must learn that it lacks a document, so a damaged record is shown as empty.
    let mut records = expected.keys().filter(|key| rows::is_record(key));
    if snapshot.was_intact
        && let Some(key) = records.find(|key| !found.contains_key(key))
    {
        return Err(format!("a snapshot has no trace of {}", describe(key)));
    }
    found.retain(|key, value| key.0 != Table::Documents || !value.is_empty() || expected.get(key) == Some(value));

    judge(&machine.model, &expected, found, Source::Snapshot).map_err(|why| format!("in a snapshot, {why}"))
}

fn visit_documents(machine: &mut Machine) -> Verdict {
    let mut visited = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        visited.push(((Table::Documents, Bytes::copy_from_slice(key)), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    };
    let Answer::Done(()) = machine.call(|store| store.for_each_document(&mut visit))? else { return Ok(()) };

    let found: Rows = visited.iter().cloned().collect();
    if found.len() < visited.len() {
        return Err("a visit of all documents has shown one twice".to_owned());
    }
    let all = Query { table: Table::Documents, start: Bytes::new(), end: Bytes::new(), bytes_max: 0 };
    let expected = within(&machine.model.rows, &all);
    judge(&machine.model, &expected, found, Source::Store).map_err(|why| format!("in a visit of all documents, {why}"))
}

fn look_up(machine: &mut Machine, draw: &mut Draw) -> Verdict {
    let records = machine.model.values.keys().filter(|key| rows::is_record(key) || rows::is_value(key));
    let mut places: Vec<Place> = records.filter_map(|key| rows::name(key)[..].try_into().ok()).collect();
    draw.shuffle(&mut places);
    places.truncate(*draw.pick(&[1, 4, 40]));
    let bytes_max = *draw.pick(&[1, 500, usize::MAX]);
    let may_block = draw.chance(500);

    let answer = machine.call(|store| {
        let has_values: Vec<bool> = places.iter().map(|place| store.has_value(place)).collect();
        let mut lookups: Vec<ValueLookup> = Vec::new();
        let mut bytes = 0;
        store.visit_values(&places, may_block, &mut |rows| {
            if let ValueRows::Found { value, .. } = rows {
                bytes += value.len();
            }
            lookups.push(rows.into());
            if bytes < bytes_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        Ok((has_values, lookups, store.has_failed() || store.damage().is_some()))
    })?;
    let Answer::Done((has_values, lookups, false)) = answer else { return Ok(()) };
    if lookups.len() > places.len() || (lookups.is_empty() && !places.is_empty()) {
        return Err(format!("a lookup of {} values has {} answers", places.len(), lookups.len()));
    }

    let model = &machine.model;
    for (place, has_value) in places.iter().zip(has_values) {
        let key = rows::value_key(place);
        if has_value != model.rows.contains_key(&key) && (has_value || !model.was_ever_hit(&key)) {
            return Err(format!("has_value is {has_value} for {}", describe(&key)));
        }
    }
    for (place, lookup) in places.iter().zip(&lookups) {
        if !is_right(model, place, lookup, may_block) {
            return Err(format!("a lookup of {} returns {lookup:?}", describe(&rows::value_key(place))));
        }
    }
    Ok(())
}

fn is_right(model: &Model, place: &Place, lookup: &ValueLookup, may_block: bool) -> bool {
    let value_key = rows::value_key(place);
    let expected = model.rows.get(&rows::record_key(place)).zip(model.rows.get(&value_key));
    if let ValueLookup::Found { record, value } = lookup {
        return expected == Some((record, value));
    }
    if *lookup == ValueLookup::WouldBlock {
        return !may_block;
    }

    // One read serves neighbouring values, so damage can make it miss intact ones. The caller then builds the value.
    expected.is_none() || model.damages > 0
}

fn judge(model: &Model, expected: &Rows, mut found: Rows, source: Source) -> Verdict {
    if !LossReport::take_from(&mut found).is_empty() && model.damages == 0 {
        return Err("the store reports a loss, although nothing is damaged".to_owned());
    }
    model.judge_read(expected, &found, source)
}

fn within(rows: &Rows, query: &Query) -> Rows {
    let wanted = rows.iter().filter(|((table, key), _)| *table == query.table && is_in_range(key, query));
    wanted.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn draw_query(model: &Model, table: Table, draw: &mut Draw) -> Query {
    let keys: Vec<&Key> = model.values.keys().filter(|key| key.0 == table).collect();
    let mut start = draw_bound(&keys, draw);
    let mut end = draw_bound(&keys, draw);
    if !end.is_empty() && end < start {
        std::mem::swap(&mut start, &mut end);
    }
    Query { table, start, end, bytes_max: *draw.pick(&[0, 100, 1_000, usize::MAX]) }
}

/// Draws no bound, a key, the least key above it, or a prefix of it.
fn draw_bound(keys: &[&Key], draw: &mut Draw) -> Bytes {
    if keys.is_empty() {
        return Bytes::new();
    }
    let (_, key) = draw.pick(keys);
    match draw.index(7) {
        0..3 => Bytes::new(),
        3 => [key, &[0][..]].concat().into(),
        4 => key.slice(..draw.index(key.len())),
        _ => key.clone(),
    }
}
