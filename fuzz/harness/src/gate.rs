//! Forged changes against the gate and the trial.
//!
//! An input mutates up to four real changes, with lengths and checksums repaired. The document must stay readable and
//! writable, reopen, and match a replica that received the changes in another order.

pub mod forger;
pub mod parts;

use std::cell::OnceCell;

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Document, Edit, EditRefused, Judgement};
use knot_testkit::replica::{Replica, id, replica_before, sample_history};
use serde_json::json;

use self::forger::Pool;
use crate::{Script, Target};

/// A valid change of 100 bytes can expand to 100,000 operations, and a trial holds several copies.
pub const TARGET: Target = Target { name: "gate", run, memory_bytes_max: 512 << 20, memory_bytes_per_byte: 0 };

const FORGED_MAX: usize = 4;

thread_local! {
    static HISTORY: OnceCell<Vec<Bytes>> = const { OnceCell::new() };
    static BEFORE: OnceCell<Vec<Replica<AutomergeDocument>>> = const { OnceCell::new() };
}

pub fn history() -> Vec<Bytes> {
    HISTORY.with(|history| history.get_or_init(sample_history).clone())
}

/// A replica that holds the first `count` honest changes.
fn before(count: usize) -> Replica<AutomergeDocument> {
    let make = || {
        let changes = history();
        (0..=changes.len()).map(|count| replica_before(&changes, count)).collect()
    };
    BEFORE.with(|before| before.get_or_init(make)[count].clone())
}

/// Returns the number of admitted forgeries.
fn run(input: &[u8]) -> usize {
    let mut script = Script::new(input);
    let honest = history();
    let shared = script.index(honest.len() + 1);

    let mut pool = Pool::from_changes(&honest);
    let mut forged = Vec::new();
    for _ in 0..FORGED_MAX {
        if script.is_over() {
            break;
        }
        let change = forge(&mut script, &pool);
        if let Ok(header) = AutomergeDocument::header(&change) {
            assert!(!header.deps.is_empty());
            pool.add(&change);
            forged.push(change);
        }
    }
    if forged.is_empty() {
        return 0;
    }

    let mut replica = before(shared);
    let admitted = forged.iter().filter(|change| replica.receive(change) == Judgement::Admit).count();
    let forged_end = replica.changes.len();
    assert_usable(&mut replica);
    assert_order_independent(&replica, before(shared), forged_end, usize::from(script.byte()));
    admitted
}

fn forge(script: &mut Script<'_>, pool: &Pool) -> Bytes {
    let mut parts = pool.parts(script.index(pool.len()));
    let alterations = script.byte() % 8;
    for _ in 0..alterations {
        parts.alter(script, pool);
    }
    parts.chunk()
}

/// The document must still read, accept an edit and a delete, and reopen.
fn assert_usable(replica: &mut Replica<AutomergeDocument>) {
    replica.doc.value();
    replica.doc.conflicts();
    let after = json!({"after": [1, {"x": 2}]});
    match replica.try_edit(&Edit::Put(after.clone())) {
        Ok(Some(_)) => assert_eq!(replica.doc.value(), after),
        // The document is too large to clear in one change, or already has this value.
        Err(EditRefused::TooLarge) | Ok(None) => {}
        Err(refused) => panic!("an honest edit is refused: {refused}"),
    }

    // A delete has no operations, so it always fits.
    if !replica.log.is_deleted() {
        assert!(replica.edit(&Edit::Delete).is_some());
    }

    let changes = replica.changes.iter().enumerate();
    let live: Vec<_> = changes
        .filter(|(index, _)| replica.log.quarantined(*index).is_none())
        .map(|(_, change)| change.clone())
        .collect();
    let mut reopened = AutomergeDocument::new(&id()).trial(&live).expect("a new document is sound");
    assert_eq!(reopened.refused, vec![], "admitted changes must also pass as a batch");
    assert_eq!(reopened.document.value(), replica.doc.value());
}

/// Gives `other` the forged changes, rotated by `first`, and then the later edits. Both replicas must agree.
fn assert_order_independent(
    replica: &Replica<AutomergeDocument>,
    mut other: Replica<AutomergeDocument>,
    forged_end: usize,
    first: usize,
) {
    let (forged, since) = replica.changes[other.changes.len()..].split_at(forged_end - other.changes.len());
    let mut waiting: Vec<&Bytes> = forged.iter().collect();
    waiting.rotate_left(first % forged.len().max(1));
    waiting.extend(since);

    // Retry orphans until their dependencies have arrived.
    while !waiting.is_empty() {
        let before = waiting.len();
        waiting.retain(|change| matches!(other.receive(change), Judgement::Orphan { .. }));
        assert!(waiting.len() < before, "a change that was taken there is an orphan here");
    }

    assert_eq!(other.log.heads(), replica.log.heads());
    assert_eq!(other.log.live_heads(), replica.log.live_heads(), "equal heads, different quarantine");
    let mut shown = replica.doc.clone();
    assert_eq!(other.doc.value(), shown.value());
}
