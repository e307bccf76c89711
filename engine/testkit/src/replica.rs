//! One document with the engine's validation of changes, but without an engine.

use bytes::Bytes;
use knot_engine::documents::{
    Actor, Authored, AutomergeDocument, Document, DocumentId, Edit, EditRefused, Judgement, Log, Quarantine, Scope,
    judge,
};
use knot_engine::{Boot, NodeId, Wall};
use serde_json::{Value, json};

/// The document that all replicas of a test hold.
pub fn id() -> DocumentId {
    crate::id(Scope::Global, "ada")
}

/// One node's copy of the document [`id`], which authors changes and receives those of other replicas.
#[derive(Clone, Debug)]
pub struct Replica<D> {
    /// The node to which `actor` is bound.
    pub node: NodeId,
    /// The author of this replica's edits.
    pub actor: Actor,
    /// The state after all changes that are not quarantined.
    pub doc: D,
    /// The graph of changes, with the reason for each quarantine.
    pub log: Log,
    /// The encoded changes, at their indices in `log`.
    pub changes: Vec<Bytes>,
}

impl<D: Document> Replica<D> {
    /// An empty replica. Replicas that exchange changes need distinct numbers.
    pub fn new(number: u8) -> Self {
        let node = NodeId([number; 16]);
        Self {
            node,
            actor: Actor::new(node, &Boot([9; 16]), &id(), 0),
            doc: D::new(&id()),
            log: Log::new(&D::genesis_hash(&id())),
            changes: Vec::new(),
        }
    }

    /// Applies an edit and returns its change, if any. Panics if that change is invalid.
    pub fn try_edit(&mut self, edit: &Edit) -> Result<Option<Bytes>, EditRefused> {
        let deleted = self.log.is_deleted();
        let Some(Authored { chunk, header }) = self.doc.edit(&self.actor, edit, deleted, Wall(1_000))? else {
            return Ok(None);
        };
        assert_eq!(D::header(&chunk).as_ref(), Ok(&header));
        assert_eq!(judge(&self.log, &header), Judgement::Admit);
        assert_eq!(self.log.push(&header, None), Vec::<usize>::new());
        self.changes.push(chunk.clone());
        Ok(Some(chunk))
    }

    /// Applies an edit and returns its change, or `None` if it changes nothing. Panics if it is refused.
    pub fn edit(&mut self, edit: &Edit) -> Option<Bytes> {
        self.try_edit(edit).expect("a valid edit")
    }

    /// [`Self::edit`] with a whole document.
    pub fn put(&mut self, value: Value) -> Option<Bytes> {
        self.edit(&Edit::Put(value))
    }

    /// [`Self::edit`] with an increment of the counter at the JSON pointer.
    pub fn increment(&mut self, pointer: &str, by: i64) -> Option<Bytes> {
        self.edit(&Edit::Increment { pointer: pointer.to_owned(), by })
    }

    /// Validates a remote change's metadata, and then tries to apply it. If either step fails, the change is
    /// quarantined.
    pub fn receive(&mut self, bytes: &Bytes) -> Judgement
    where
        D: Clone,
    {
        let Ok(header) = D::header(bytes) else {
            panic!("malformed");
        };
        let reason = match judge(&self.log, &header) {
            verdict @ (Judgement::Known | Judgement::Orphan { .. }) => return verdict,
            // The change wins against another with its actor and sequence number, which must leave the state first.
            Judgement::Admit if self.log.displaces(&header) => {
                self.log.push(&header, None);
                self.rebuild();
                let reason = self.try_out(bytes);
                if let Some(reason) = reason {
                    self.log.quarantine(self.changes.len(), reason);
                }
                reason
            }
            Judgement::Admit => {
                let reason = self.try_out(bytes);
                self.log.push(&header, reason);
                reason
            }
            Judgement::Quarantine(reason) => {
                self.log.push(&header, Some(reason));
                Some(reason)
            }
        };
        self.changes.push(bytes.clone());
        reason.map_or(Judgement::Admit, Judgement::Quarantine)
    }

    fn try_out(&mut self, bytes: &Bytes) -> Option<Quarantine>
    where
        D: Clone,
    {
        let candidates = std::slice::from_ref(bytes);
        let trial = self.doc.clone().trial(candidates).expect("an intact document");
        self.doc = trial.document;
        trial.refused.first().map(|(_, reason)| *reason)
    }

    fn rebuild(&mut self) {
        let is_live = |index: &usize| self.log.quarantined(*index).is_none();
        let live: Vec<_> = (0..self.changes.len()).filter(is_live).map(|index| self.changes[index].clone()).collect();
        self.doc = D::new(&id());
        self.doc.apply(&live).expect("live changes apply");
    }

    /// Receives every change that `other` holds and this replica lacks, in causal order.
    pub fn pull(&mut self, other: &Self)
    where
        D: Clone,
    {
        for index in other.log.missing_from(&self.log.heads()) {
            self.receive(&other.changes[index]);
        }
        assert!(self.log.knows_all(&other.log.heads()));
    }
}

/// Syncs both ways and asserts convergence.
pub fn exchange<D: Document + Clone>(a: &mut Replica<D>, b: &mut Replica<D>) {
    a.pull(b);
    b.pull(a);
    assert_eq!(a.log.heads(), b.log.heads());
    assert_eq!(a.doc.value(), b.doc.value());
}

/// A short history by two authors with every kind of edit, in causal order.
pub fn sample_history() -> Vec<Bytes> {
    let mut a = Replica::new(1);
    let mut b = Replica::new(2);
    a.put(json!({"name": "Ada", "tags": [1, 2, {"x": [3]}], "m": {"k": 1}, "f": 1.5}));
    b.put(json!({"m": {"l": 2}, "tags": ["y"]}));
    exchange::<AutomergeDocument>(&mut a, &mut b);
    a.increment("/n", 3);
    b.put(json!({"name": "Eve", "tags": [], "m": {"k": 5, "l": null}}));
    exchange(&mut a, &mut b);
    a.increment("/n", 4);
    a.edit(&Edit::JsonPatch(json!([{"op": "add", "path": "/list", "value": [1, 2, 3, 4]}])));
    a.edit(&Edit::JsonPatch(json!([{"op": "remove", "path": "/list/1"}])));
    a.edit(&Edit::Delete);
    a.changes
}

/// A replica with the changes before `index`.
pub fn replica_before(changes: &[Bytes], index: usize) -> Replica<AutomergeDocument> {
    let mut replica = Replica::new(7);
    for change in &changes[..index] {
        assert_eq!(replica.receive(change), Judgement::Admit);
    }
    replica
}
