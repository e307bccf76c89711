//! Documents and changes at the engine's real limits. They belong to the target `full`.

use knot_engine::Wall;
use knot_engine::documents::{CHANGE_OPS_MAX, Document, Edit, EditRefused, JSON_NODES_MAX};
use serde_json::{Map, Value, json};

use super::both_paths::create;
use super::long_lists::assert_list_reads_as_in_automerge;
use super::plain_replica::{Auto, Plain};
use super::rewrites::Rewrites;

#[test]
fn both_paths_reject_the_same_number_of_nodes() {
    let wide = |nodes: usize| json!({"a": vec![0; nodes - 1]});
    let broad = |nodes: usize| Value::Object((0..nodes).map(|n| (n.to_string(), json!(n))).collect::<Map<_, _>>());
    let cases = [
        (Edit::Put(wide(JSON_NODES_MAX)), None),
        (Edit::Put(wide(JSON_NODES_MAX + 1)), Some(EditRefused::TooManyNodes)),
        (Edit::Put(broad(JSON_NODES_MAX)), None),
        (Edit::MergePatch(broad(JSON_NODES_MAX + 1)), Some(EditRefused::TooManyNodes)),
    ];
    for (edit, refused) in cases {
        for deleted in [true, false] {
            assert_eq!(create(&edit, deleted, Wall(7)).err(), refused);
        }
    }
}

#[test]
fn a_change_of_too_many_operations_is_refused() {
    let mut a = Auto::new(1);
    let many = usize::try_from(CHANGE_OPS_MAX).unwrap() / 2 + 1;
    let fields = |letter: char| (0..many).map(|n| (format!("{letter}{n}"), 0)).collect::<Value>();
    a.put(fields('a'));
    assert_eq!(a.try_edit(&Edit::Put(fields('b'))).err(), Some(EditRefused::TooLarge));
    assert_eq!(a.doc.value(), fields('a'));
    a.put(json!({"a": 1}));
}

#[test]
fn an_array_whose_difference_does_not_fit_a_change_is_replaced_as_a_whole() {
    let (mut a, many) = (Auto::new(1), 50_001);
    let first = a.put(json!({"in": {"a/b": vec![0; many], "kept": [1]}, "gone": 1})).unwrap();
    let other = json!({"in": {"a/b": vec![1; many + 1], "kept": [1]}, "new": null});
    let second = a.put(other.clone()).unwrap();
    assert!(a.doc.value() == other && Plain::new(9, &[first, second]).value() == other);
}

#[test]
fn a_thousand_rewrites_leave_the_weight_bounded() {
    Rewrites::new(500, 1_000).assert_weight_is_bounded();
}

#[test]
fn lists_of_thousands_of_elements_merge_as_in_automerge() {
    for seed in 0..4 {
        assert_list_reads_as_in_automerge(seed, 3_000, 20);
    }
}
