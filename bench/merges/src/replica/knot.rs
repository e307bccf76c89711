//! knot's engine, through the documented methods of its trait `Document`.

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document as _, DocumentId, Edit, Scope};
use knot_engine::{Boot, NodeId, Wall};
use serde_json::{Value, json};

use super::{COUNTER, LIST, Replica, Step};
use crate::Result;

pub(crate) struct Knot {
    document: AutomergeDocument,
    actor: Actor,
    unsent: Vec<Bytes>,
}

impl Knot {
    fn commit(&mut self, edit: &Edit) -> Result<()> {
        let authored = self.document.edit(&self.actor, edit, false, Wall(0))?;
        self.unsent.push(authored.ok_or("an edit changed nothing")?.chunk);
        Ok(())
    }
}

impl Replica for Knot {
    type Content = Value;

    fn new(index: u8) -> Result<Self> {
        let id = DocumentId::new(Scope::Global, "merges", "document")?;
        let actor = Actor::new(NodeId([index + 1; 16]), &Boot([0; 16]), &id, 0);
        Ok(Self { document: AutomergeDocument::new(&id), actor, unsent: Vec::new() })
    }

    fn create(&mut self, body: &Value) -> Result<()> {
        self.commit(&Edit::Put(body.clone()))
    }

    fn create_counter(&mut self) -> Result<()> {
        self.edit(Step::Increment)
    }

    fn edit(&mut self, step: Step) -> Result<()> {
        self.commit(&match step {
            Step::Set(field, number) => Edit::MergePatch(json!({field: number})),
            Step::Append(number) => {
                Edit::JsonPatch(json!([{"op": "add", "path": format!("/{LIST}/-"), "value": number}]))
            }
            Step::Increment => Edit::Increment { pointer: format!("/{COUNTER}"), by: 1 },
        })
    }

    fn take_changes(&mut self) -> Result<Vec<Bytes>> {
        Ok(std::mem::take(&mut self.unsent))
    }

    fn merge(self, changes: &[Bytes]) -> Result<Self> {
        // A server does not trust a peer's changes, so the cheaper `apply` would flatter knot.
        let trial = self.document.trial(changes)?;
        if let Some((_, reason)) = trial.refused.first() {
            return Err(format!("the trial refused a change: {reason}").into());
        }
        Ok(Self { document: trial.document, ..self })
    }

    fn read(&mut self) -> Result<Value> {
        Ok(self.document.value())
    }

    fn to_json(content: Value) -> Result<Value> {
        Ok(content)
    }

    fn has_conflict(&mut self, field: &str) -> Result<Option<bool>> {
        let pointer = format!("/{field}");
        Ok(Some(self.document.conflicts().iter().any(|conflict| conflict.pointer == pointer)))
    }
}
