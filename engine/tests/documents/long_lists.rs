//! Compares lists that span many blocks of 64 elements with the Automerge library.

use knot_engine::documents::{Document, Edit};
use knot_testkit::draw::Draw;
use knot_testkit::replica::exchange;
use serde_json::json;

use super::plain_replica::{Auto, Plain};

/// A run can fill or empty a whole block.
const RUN_ELEMENTS_MAX: usize = 80;

/// In each round, three replicas insert and remove runs of elements concurrently, and then merge.
pub(super) fn assert_list_reads_as_in_automerge(seed: u64, elements: usize, rounds: usize) {
    let mut draw = Draw::new(seed, "long lists");
    let [mut a, mut b, mut c] = [1, 2, 3].map(Auto::new);
    a.put(json!({"l": (0..elements).collect::<Vec<_>>()}));
    b.pull(&a);
    c.pull(&a);
    let mut plain = Plain::new(9, &a.changes);

    // All elements differ, because the engine unites equal concurrent insertions.
    let mut unused = elements..;
    for round in 0..rounds {
        let known = a.changes.len();
        let len = a.doc.value()["l"].as_array().unwrap().len();
        let indexes = [0, len, draw.index(len + 1), draw.index(len + 1)];
        for replica in [&mut a, &mut b, &mut c] {
            let first = *draw.pick(&indexes);
            let count = 1 + draw.index(RUN_ELEMENTS_MAX);
            let add =
                |(index, value): (usize, usize)| json!({"op": "add", "path": format!("/l/{index}"), "value": value});
            replica.edit(&Edit::JsonPatch((first..first + count).zip(&mut unused).map(add).collect()));

            let remove = json!({"op": "remove", "path": format!("/l/{}", draw.index(len + 1))});
            replica.edit(&Edit::JsonPatch(vec![remove; count].into()));
        }

        a.pull(&c);
        exchange(&mut a, &mut b);
        exchange(&mut b, &mut c);
        plain.receive(&a.changes[known..]);
        assert_eq!(a.doc.value(), plain.value(), "seed {seed}, round {round}");
    }
}
