//! A tree updates the arrays that it has resolved. That must give what resolving them again gives.

use std::collections::BTreeMap;

use bytes::Bytes;
use knot_engine::documents::{Document, Edit};
use knot_engine::knobs;
use knot_measure::sampled;
use knot_testkit::draw::Draw;
use knot_testkit::replica::exchange;
use serde_json::{Value, json};

use super::plain_replica::Auto;

const STEPS: usize = 60;

/// What a step has written, and the value and the conflicts after it.
type Observation = (Option<Bytes>, Value, String);

#[test]
fn an_updated_array_gives_the_same_values_conflicts_and_changes_as_one_resolved_again() {
    for seed in 0..sampled(600) {
        let [updated, resolved] = [0, u32::MAX].map(|kept_positions_min| {
            knobs::set(BTreeMap::from([("kept_array_positions".to_owned(), kept_positions_min)]));
            observe(seed)
        });
        for (step, (updated, resolved)) in updated.iter().zip(&resolved).enumerate() {
            assert_eq!(updated, resolved, "seed {seed}, step {step}");
        }
    }
}

/// Three replicas edit one array and merge at random. Some have created it concurrently.
fn observe(seed: u64) -> Vec<Observation> {
    let mut draw = Draw::new(seed, "kept arrays");
    // The longer array begins just below a full block.
    let body = json!({"l": (0..*draw.pick(&[3, 62])).map(|id| json!({"id": id})).collect::<Vec<_>>()});
    let mut replicas = [1, 2, 3].map(Auto::new);
    for replica in &mut replicas[..=draw.index(3)] {
        replica.put(body.clone());
    }
    let [a, _, c] = &mut replicas;
    exchange(a, c);
    let [a, b, _] = &mut replicas;
    b.pull(a);

    let mut observations = Vec::new();
    for _ in 0..STEPS {
        let [replica, other] = replicas.get_disjoint_mut(*draw.pick(&[[0, 1], [1, 2], [2, 0], [1, 0]])).unwrap();
        if draw.index(3) == 0 {
            replica.pull(other);
        }
        let edit = random_edit(&mut draw, replica.doc.value());
        let change = replica.edit(&edit);
        observations.push((change, replica.doc.value(), format!("{:?}", replica.doc.conflicts())));
    }
    observations
}

/// The edits gather at the start of the array and use few values, so that concurrent ones meet.
fn random_edit(draw: &mut Draw, mut value: Value) -> Edit {
    let elements = value["l"].as_array_mut().unwrap();
    let mut index = || draw.index(elements.len().clamp(1, 4));
    let (from, to) = (index(), index());
    let new = json!({"id": 100 + draw.index(2)});

    let path = format!("/l/{to}");
    let operation = match if elements.is_empty() { 0 } else { draw.index(8) } {
        0..=2 => {
            elements.insert(to, new);
            return Edit::Put(value);
        }
        3 => json!({"op": "add", "path": *draw.pick(&[&path[..], "/l/-"]), "value": new}),
        4 => json!({"op": "move", "from": format!("/l/{from}"), "path": *draw.pick(&[&path[..], "/l/-"])}),
        5 => json!({"op": "remove", "path": path}),
        6 => json!({"op": "replace", "path": path, "value": new}),
        _ => json!({"op": "add", "path": format!("{path}/n"), "value": draw.index(9)}),
    };
    Edit::JsonPatch(json!([operation]))
}
