//! A document that merges long branches keeps only a few of their versions. Only its weight may show that.

use bytes::Bytes;
use knot_engine::Wall;
use knot_engine::documents::{Authored, AutomergeDocument, Document, Edit, IdempotencyKey, Signature};
use knot_measure::sampled;
use knot_testkit::draw::Draw;
use knot_testkit::laws::board;
use knot_testkit::pages::load_in_pages;
use knot_testkit::replica::id;
use serde_json::{Value, json};

use super::plain_replica::Auto;

#[test]
fn random_branches_read_and_need_corrections_as_without_pruning() {
    let mut corrected = 0;
    for seed in 0..sampled(1_500) {
        let mut draw = Draw::new(seed, "branches");
        let replicas = random_branches(&mut draw);

        // Each replica has the changes in another order.
        let mut readings = Vec::new();
        for replica in &replicas {
            let changes = with_headers(&replica.changes);
            let restart = draw.index(changes.len());
            let loaded = load_in_pages(&changes.iter().collect::<Vec<_>>(), restart);
            let mut pruned = loaded.unwrap_or_else(|why| panic!("seed {seed}: {why:?}"));
            let mut whole = unpruned(&replica.changes);

            assert_eq!((pruned.value(), pruned.conflicts()), (whole.value(), whole.conflicts()), "seed {seed}");
            readings.push((whole.value(), whole.conflicts()));

            let due = corrections(&mut whole);
            assert_eq!(corrections(&mut pruned), due, "seed {seed}");
            corrected += due.len();
        }
        readings.dedup();
        assert_eq!(readings.len(), 1, "seed {seed}: {readings:?}");
    }
    assert!(corrected > 0);
}

/// Three replicas that edit a board, rarely meet, get retries of each other's requests, and then hold all changes.
fn random_branches(draw: &mut Draw) -> [Auto; 3] {
    let mut replicas = [1, 2, 3].map(Auto::new);
    replicas[0].put(board::start());
    for to in 1..3 {
        pull(&mut replicas, to, 0);
    }

    let kinds: Vec<usize> = (0..*draw.pick(&[3, 6, 20])).map(|_| draw.index(board::KINDS.len())).collect();
    let pulls_per_mille = *draw.pick(&[0, 50, 200]);
    let keys_per_mille = *draw.pick(&[0, 500, 1_000]);
    for round in 0..draw.index(40) {
        let at = draw.index(3);
        let value = (!replicas[at].log.is_deleted()).then(|| replicas[at].doc.value());
        let number = (3 * round + draw.index(3)) * board::KINDS.len() + *draw.pick(&kinds);
        let edit = board::numbered(number, value.as_ref());

        let key = draw.chance(keys_per_mille).then(|| IdempotencyKey::new(&round.to_be_bytes()));
        send(&mut replicas[at], &edit, key);
        if key.is_some() && draw.chance(150) {
            send(&mut replicas[(at + 1) % 3], &edit, key);
        }
        if draw.chance(pulls_per_mille) {
            pull(&mut replicas, draw.index(3), at);
        }
    }

    for (to, from) in [(0, 1), (2, 0), (1, 2), (0, 2)] {
        pull(&mut replicas, to, from);
    }
    replicas
}

fn pull(replicas: &mut [Auto; 3], to: usize, from: usize) {
    if let Ok([to, from]) = replicas.get_disjoint_mut([to, from]) {
        to.pull(from);
    }
}

/// A retried edit may not fit the other replica's value, which then refuses it.
fn send(to: &mut Auto, edit: &Edit, key: Option<IdempotencyKey>) {
    let mut by = Signature::new(&to.actor, Wall(0));
    by.key = key;
    for made in to.doc.edit_signed(by, edit, to.log.is_deleted()).unwrap_or_default() {
        to.log.push(&made.header, None);
        to.changes.push(made.chunk);
    }
}

fn with_headers(chunks: &[Bytes]) -> Vec<Authored> {
    chunks
        .iter()
        .map(|chunk| Authored { chunk: chunk.clone(), header: AutomergeDocument::header(chunk).unwrap() })
        .collect()
}

fn unpruned(changes: &[Bytes]) -> AutomergeDocument {
    let mut document = AutomergeDocument::new(&id());
    document.stop_pruning();
    document.apply(changes).unwrap();
    document
}

fn corrections(document: &mut AutomergeDocument) -> Vec<String> {
    std::iter::from_fn(|| document.correction(&|_| true)).map(|correction| format!("{correction:?}")).collect()
}

/// Ways to rewrite a document of 40 parts. `turn` is unique, so each rewrite leaves nothing of the one before.
const REWRITES: [fn(usize) -> Value; 6] = [
    |turn| json!({"rows": (0..40).map(|row| json!({"host": row, "ms": turn})).collect::<Vec<_>>()}),
    |turn| json!({"rows": (0..40).map(|row| json!({"id": row, "ms": turn})).collect::<Vec<_>>()}),
    |turn| json!({"rows": (0..40).map(|row| json!({"id": 40 * turn + row})).collect::<Vec<_>>()}),
    |turn| json!({"rows": (0..40).map(|row| json!({"id": if turn % 2 == 0 { row } else { 39 - row }})).collect::<Vec<_>>()}),
    |turn| (0..40).map(|field| (format!("{turn}-{field}"), json!([turn]))).collect(),
    |turn| json!({"text": format!("{turn:4}").repeat(2_000)}),
];

#[test]
fn a_state_grows_by_its_history_alone_however_its_branches_rewrite_the_document() {
    /// A change's header and stamp.
    const CHANGE_BYTES_MAX: usize = 1_000;
    const TURNS: [usize; 2] = [4, 16];

    for (index, rewrite) in REWRITES.into_iter().enumerate() {
        let [short, long] = TURNS.map(|turns| {
            let changes = three_branches(turns, rewrite);
            let authored = with_headers(&changes);
            let mut pruned = load_in_pages(&authored.iter().collect::<Vec<_>>(), changes.len() - 1).unwrap();
            let mut whole = unpruned(&changes);
            assert_eq!((pruned.value(), pruned.conflicts()), (whole.value(), whole.conflicts()), "rewrite {index}");
            pruned.weight()
        });
        assert!(
            long < short + 3 * (TURNS[1] - TURNS[0]) * CHANGE_BYTES_MAX,
            "rewrite {index}: {short} and {long} bytes"
        );
    }
}

fn three_branches(turns: usize, rewrite: fn(usize) -> Value) -> Vec<Bytes> {
    let mut first = Auto::new(9);
    first.put(rewrite(0));

    let mut changes = first.changes.clone();
    for side in 1..=3 {
        let mut author = Auto::new(side);
        author.pull(&first);
        changes.extend((1..=turns).filter_map(|turn| author.put(rewrite(1_000 * usize::from(side) + turn))));
    }
    changes
}
