//! A durable stored value equals what the document's changes give.
//!
//! A *stored value* is a document's JSON in a row of its own, which lets a read skip the changes. Its *binding* ties it
//! to one state of the document's *record*, the row with its heads.
//!
//! The checker decodes the rows itself, and ignores the binding: the engine must not leave an outdated value on disk at
//! all. It takes the changes from the *tap*, the simulator's copy of all stored changes, and leaves out those that the
//! test kit's validation rules quarantine (`condemned`).

use std::collections::BTreeSet;

use bytes::Bytes;
use knot_engine::documents::{Document, DocumentId};
use knot_engine::{ChangeHash, Table};

use super::{Context, Facts, Invariant};
use crate::models::disk::{Batch, Image};
use crate::models::hostile::Hostile;
use crate::models::hostile::rules::{Changes, condemned};

/// The key of a stored value is this prefix and the key of its document.
const PREFIX: &[u8] = b"value/";
/// The version, the flags and the binding precede the JSON.
const HEADER_BYTES: usize = 10;
/// Each check applies the whole history, so a longer one is checked only at every [`STRIDE`]th change.
const ALWAYS_CHECKED_MAX: u32 = 32;
const STRIDE: u32 = 64;

/// A record begins with its format, id, heads, deleted and revived flags, sequence number, time and number of changes.
type RecordStart = (u8, DocumentId, Vec<ChangeHash>, bool, bool, u64, i64, u32);

/// Checks the documents whose records or values `batches` have written to `disk`.
pub(crate) fn check_values<D: Document>(
    cx: &mut Context<'_>,
    node: usize,
    disk: &Image,
    batches: &[Batch],
    hostile: &Hostile,
) {
    let document_keys = batches.iter().flat_map(|batch| &batch.writes).filter_map(|write| match write.table {
        Table::Documents => Some(&write.key[..]),
        Table::Meta => write.key.strip_prefix(PREFIX),
        Table::Changes => None,
    });
    for document_key in document_keys.collect::<BTreeSet<_>>() {
        if let Err(why) = check_value::<D>(cx.facts, disk, document_key, hostile) {
            cx.report(Invariant::ReplayEqual, node, || why);
        }
    }
}

/// Checks the stored value of one document, if it has one.
fn check_value<D: Document>(facts: &Facts, disk: &Image, document_key: &[u8], hostile: &Hostile) -> Result<(), String> {
    let Some(row) = disk.get(&(Table::Meta, [PREFIX, document_key].concat().into())) else { return Ok(()) };
    let stored = String::from_utf8_lossy(&row[HEADER_BYTES..]);

    let record = disk.get(&(Table::Documents, Bytes::copy_from_slice(document_key)));
    let record = record.and_then(|record| postcard::from_bytes::<RecordStart>(record).ok());
    let (_, id, heads, .., count) = record.ok_or_else(|| format!("the stored value {stored} has no record"))?;
    if count > ALWAYS_CHECKED_MAX && !count.is_multiple_of(STRIDE) {
        return Ok(());
    }

    let expected = value_at::<D>(facts, &id, &heads, disk, document_key, hostile);
    if expected.as_deref() == Some(&stored) {
        return Ok(());
    }
    Err(format!("the stored value of {id} is {stored}, but its changes give {expected:?}"))
}

/// The JSON that the changes up to `heads` give; `None` if the document is deleted, or its changes do not apply.
fn value_at<D: Document>(
    facts: &Facts,
    id: &DocumentId,
    heads: &[ChangeHash],
    disk: &Image,
    document_key: &[u8],
    hostile: &Hostile,
) -> Option<String> {
    let mut live: Vec<_> = facts.tap.ancestry(heads).into_iter().map(|number| facts.tap.change(number)).collect();
    if live.iter().any(|change| change.is_forged) {
        let headers = live.iter().filter_map(|change| facts.tap.header(&change.bytes));
        let changes: Changes = headers.map(|header| (header.hash, header)).collect();
        // An earlier release may have quarantined more than the rules do.
        let quarantined = quarantined_on_disk(facts, disk, document_key);
        let condemned = condemned(&changes, |hash| quarantined.contains(hash) || hostile.fails_verification(hash));
        live.retain(|change| !condemned.contains_key(&change.hash));
    }

    let parents: BTreeSet<&ChangeHash> = live.iter().flat_map(|change| &change.deps).collect();
    let exists = live.iter().any(|change| !change.is_delete && !parents.contains(&change.hash));
    if !exists {
        return None;
    }

    let mut document = D::new(id);
    document.apply(&live.iter().map(|change| change.bytes.clone()).collect::<Vec<_>>()).ok()?;
    Some(document.value().to_string())
}

/// The changes of a document whose rows give a quarantine reason.
fn quarantined_on_disk(facts: &Facts, disk: &Image, document_key: &[u8]) -> BTreeSet<ChangeHash> {
    let rows = disk.range((Table::Changes, Bytes::copy_from_slice(document_key))..);
    let rows = rows.take_while(|((_, key), _)| key.starts_with(document_key));

    // A row has a layout byte, the quarantine reason or 0, and then the change.
    let quarantined = rows.filter(|(_, row)| row[1] != 0);
    quarantined.filter_map(|(_, row)| Some(facts.tap.header(&row.slice(2..))?.hash)).collect()
}
