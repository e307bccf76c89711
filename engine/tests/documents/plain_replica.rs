//! A replica that uses only the Automerge library.

use std::num::NonZeroU64;

use automerge::transaction::CommitOptions;
use automerge::{ActorId, AutoCommit, Change, ExpandedChange, ObjId, ObjType, Prop, ROOT, ReadDoc};
use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Judgement};
use knot_testkit::replica::{Replica, id};
use serde_json::Value;

pub(super) type Auto = Replica<AutomergeDocument>;

/// A replica that knows nothing of notes.
pub(super) struct Plain(pub(super) AutoCommit);

impl Plain {
    pub(super) fn new(number: u8, changes: &[Bytes]) -> Self {
        let actor = blake3::derive_key("knot 2026 automerge genesis, layout 1", id().to_string().as_bytes());
        let genesis = Change::from(ExpandedChange {
            operations: Vec::new(),
            actor_id: ActorId::from(&actor[..16]),
            hash: None,
            seq: 1,
            start_op: NonZeroU64::MIN,
            time: 0,
            message: None,
            deps: Vec::new(),
            extra_bytes: Vec::new(),
            author: None,
        });
        let mut plain = Self(AutoCommit::new().with_actor(ActorId::from(&[number; 24][..])));
        plain.0.apply_changes([genesis]).unwrap();
        plain.receive(changes);
        plain
    }

    pub(super) fn receive(&mut self, changes: &[Bytes]) {
        self.0.apply_changes(changes.iter().map(|bytes| Change::try_from(&bytes[..]).unwrap())).unwrap();
    }

    pub(super) fn send(&mut self, to: &mut Auto) {
        for change in self.0.get_changes(&[]).iter().filter(|change| !change.deps().is_empty()) {
            let verdict = to.receive(&Bytes::copy_from_slice(change.raw_bytes()));
            assert!(matches!(verdict, Judgement::Admit | Judgement::Known), "{verdict:?}");
        }
    }

    pub(super) fn delete_document(&mut self) {
        self.0.commit();
        self.0.empty_change(CommitOptions::default().with_message("delete"));
    }

    pub(super) fn at(&self, container: &ObjId, prop: impl Into<Prop>) -> ObjId {
        self.0.get(container, prop).unwrap().unwrap().1
    }

    pub(super) fn value(&self) -> Value {
        self.map(&[ROOT])
    }

    /// Every release reads concurrent maps as their union.
    fn map(&self, maps: &[ObjId]) -> Value {
        let keys = maps.iter().flat_map(|map| self.0.keys(map));
        keys.map(|key| (key.clone(), self.place(maps, &key.into()))).collect()
    }

    fn place(&self, containers: &[ObjId], prop: &Prop) -> Value {
        let mut held: Vec<_> = containers.iter().flat_map(|id| self.0.get_all(id, prop.clone()).unwrap()).collect();
        held.sort_by(|(_, one), (_, other)| one.cmp(other));
        let is_map = |value: &automerge::Value<'_>| value.to_objtype() == Some(ObjType::Map);
        match held.last().unwrap() {
            (winner, _) if is_map(winner) => {
                self.map(&held.iter().filter(|(value, _)| is_map(value)).map(|(_, id)| id.clone()).collect::<Vec<_>>())
            }
            (automerge::Value::Object(_), list) => {
                (0..self.0.length(list)).map(|index| self.place(std::slice::from_ref(list), &index.into())).collect()
            }
            (automerge::Value::Scalar(scalar), _) => serde_json::to_value(scalar).unwrap(),
        }
    }
}
