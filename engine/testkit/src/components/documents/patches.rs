//! JSON Patches on arrays follow RFC 6902 or fail for the right reason.

use knot_engine::documents::{Actor, Document, Edit, ModelDocument};
use knot_engine::{Boot, EditError, NodeId, Wall};
use serde_json::{Value, json};

use crate::components::fixtures::note;
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::edits::{self, Expected};

const DOCUMENTS: usize = 4;
const PATCHES: usize = 25;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let id = note(None, "k");
    for _ in 0..DOCUMENTS {
        let actor = Actor::new(NodeId([1; 16]), &Boot([1; 16]), &id, 0);
        let mut document = ModelDocument::new(&id);
        let mut value = json!({ "list": list(draw), "lists": [list(draw), list(draw)], "in": { "list": list(draw) } });
        document.edit(&actor, &Edit::Put(value.clone()), true, Wall(1)).map_err(|why| format!("{value}: {why}"))?;

        for _ in 0..PATCHES {
            let is_test = draw.chance(200) && value != json!({});
            let (edit, expected) =
                if is_test { edits::near_miss_test(draw, &value) } else { edits::patch_of(draw, &value) };
            let made = document.edit(&actor, &edit, false, Wall(1)).map(drop).map_err(EditError::Refused);
            let is_expected = match (&expected, &made) {
                (Expected::Value(_), Ok(())) => true,
                (Expected::Refused(refusal), Err(refused)) => refusal.is_said_by(refused),
                _ => false,
            };
            check!(is_expected, edit, value, made, expected)?;

            // A refused patch must leave the document unchanged.
            if let Expected::Value(patched) = expected {
                value = patched;
            }
            let shown = document.value();
            check!(shown == value, edit, shown, value)?;
        }
    }
    Ok(())
}

fn list(draw: &mut Draw) -> Value {
    (0..draw.index(4)).collect()
}
