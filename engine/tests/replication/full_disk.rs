//! Deletes on a disk that has only the store's reserve left.

use knot_engine::documents::{Edit, Scope};
use knot_engine::{EditError, EditOptions, EditRequest, Event, Wall};
use knot_testkit::cluster::Cluster;
use knot_testkit::id;
use serde_json::json;

#[test]
fn the_write_that_reaches_the_reserve_does_not_pause_deletes() {
    let mut cluster = Cluster::new(1);
    let [ann, bob] = ["ann", "bob"].map(|key| id(Scope::Global, key));
    cluster.patch(0, &ann, json!({"name": "Ann"}));
    cluster.patch(0, &bob, json!({"name": "Bob"}));

    // The driver reports the shortage together with the refusal.
    cluster.full.insert(0);
    let request = EditRequest::new(ann.clone(), Edit::MergePatch(json!({"city": "Perth"})));
    cluster.nodes[0].engine.edit_with(request, EditOptions::default(), Wall(1), cluster.now);
    cluster.nodes[0].engine.set_short_of_space(true);
    let refused = cluster.answer(0, |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None });
    assert_eq!(refused.err(), Some(EditError::DiskFull));
    cluster.full.clear();
    cluster.edit(0, &ann, Edit::Delete).unwrap();

    // Once the disk refuses a delete too, the engine pauses.
    cluster.full.insert(0);
    assert_eq!(cluster.edit(0, &bob, Edit::Delete).err(), Some(EditError::DiskFull));
    cluster.full.clear();
    assert_eq!(cluster.edit(0, &bob, Edit::Delete).err(), Some(EditError::DiskFull));
    cluster.run(1_000);
    cluster.edit(0, &bob, Edit::Delete).unwrap();
}
