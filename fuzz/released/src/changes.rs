//! Inspects encoded changes with the Automerge library, and with neither engine.

use automerge::Change;
use automerge::legacy::{Op, OpId};
use bytes::Bytes;

use crate::note::{Id, Note, Target};

pub(crate) type Author = [u8; 24];
/// Whether a replica has accepted all changes of a batch, or else why not.
pub(crate) type Verdict = Result<(), String>;

pub(crate) fn author(replica: usize) -> Author {
    [u8::try_from(replica + 1).expect("there are few replicas"); _]
}

pub(crate) fn parse(change: &Bytes) -> Change {
    Change::try_from(&change[..]).expect("Automerge parses the change")
}

pub(crate) fn depends_on(change: &Bytes, other: &Bytes) -> bool {
    parse(change).deps().contains(&parse(other).hash())
}

pub(crate) fn operations(change: &Bytes) -> Vec<(OpId, Op)> {
    let change = parse(change).decode();
    let ids = (change.start_op.get()..).map(|counter| OpId(counter, change.actor_id.clone()));
    ids.zip(change.operations).collect()
}

pub(crate) fn names(changes: &[Bytes]) -> String {
    format!("[{}]", changes.iter().map(name).collect::<Vec<_>>().join(" "))
}

/// Lists the operations and notes of changes, each on a new line.
pub(crate) fn describe(changes: &[Bytes]) -> String {
    let mut text = String::new();
    for change in changes {
        text += &format!("\n    change {}", name(change));
        for (id, op) in operations(change) {
            let Target { container, key } = Target::from_op(&op);
            let action = Note::from_op(&op).map_or_else(|| format!("{:?}", op.action), |note| format!("{note:?}"));
            let preds: Vec<Id> = op.pred.iter().map(Id::from).collect();
            text += &format!("\n      {:?} in {container:?} at {key:?} over {preds:?}: {action}", Id::from(&id));
        }
    }
    text
}

/// The start of a change's checksum, which follows four magic bytes.
fn name(change: &Bytes) -> String {
    format!("{:x}", change.slice(4..6))
}
