//! All short lists of edits by a cluster and two servers that are away.
//!
//! Each edit that writes a value writes its own *mark*, such as `"m0"`, so a reading shows whose value it has.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Ttl};
use knot_engine::{EditOptions, EditRequest};
use serde_json::{Value, json};

use crate::draw::Draw;

pub const CLUSTER: usize = 0;
const NODES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Set,
    Unset,
    SetInside,
    ReplaceObject,
    RemoveObject,
    Add,
    AddOnce,
    Reset,
    Append,
    AppendOnce,
    PutList,
    PutOnce,
    Insert,
    EditFirst,
    ReplaceFirst,
    RemoveFirst,
    MoveFirst,
    ReplaceList,
    Delete,
    Recreate,
    Expire,
}

/// Each edit with the node that accepts it.
#[derive(Clone, Debug)]
pub struct History(Vec<(usize, Verb)>);

pub fn start() -> Value {
    json!({"field": "old", "object": {"x": "old"}, "n": 100, "list": [{"id": "a"}, {"id": "b"}]})
}

impl Verb {
    const ALL: [Self; 21] = [
        Self::Set,
        Self::Unset,
        Self::SetInside,
        Self::ReplaceObject,
        Self::RemoveObject,
        Self::Add,
        Self::AddOnce,
        Self::Reset,
        Self::Append,
        Self::AppendOnce,
        Self::PutList,
        Self::PutOnce,
        Self::Insert,
        Self::EditFirst,
        Self::ReplaceFirst,
        Self::RemoveFirst,
        Self::MoveFirst,
        Self::ReplaceList,
        Self::Delete,
        Self::Recreate,
        Self::Expire,
    ];

    /// The top-level field that it edits. `None` if it concerns the whole document.
    const fn field(self) -> Option<&'static str> {
        match self {
            Self::Set | Self::Unset => Some("field"),
            Self::SetInside | Self::ReplaceObject | Self::RemoveObject => Some("object"),
            Self::Add | Self::AddOnce | Self::Reset => Some("n"),
            Self::Append
            | Self::AppendOnce
            | Self::PutList
            | Self::PutOnce
            | Self::Insert
            | Self::EditFirst
            | Self::ReplaceFirst
            | Self::RemoveFirst
            | Self::MoveFirst
            | Self::ReplaceList => Some("list"),
            Self::Delete | Self::Recreate | Self::Expire => None,
        }
    }

    fn edit(self, step: usize) -> Edit {
        let mark = mark(step);
        let patch =
            |op: &str, path: &str, value: Value| Edit::JsonPatch(json!([{"op": op, "path": path, "value": value}]));
        match self {
            Self::Set => patch("add", "/field", json!(mark)),
            Self::Unset => Edit::MergePatch(json!({"field": null})),
            Self::SetInside => patch("add", "/object/x", json!(mark)),
            Self::ReplaceObject => patch("add", "/object", json!({"y": mark})),
            Self::RemoveObject => Edit::MergePatch(json!({"object": null})),
            Self::Add => Edit::Increment { pointer: "/n".into(), by: 1 << step },
            Self::AddOnce => Edit::Increment { pointer: "/n".into(), by: 32 },
            Self::Reset => patch("add", "/n", json!(1_000 * (step + 1))),
            Self::Append => patch("add", "/list/-", json!({"id": mark})),
            Self::AppendOnce => patch("add", "/list/0", json!({"id": "once"})),
            Self::PutList => Edit::MergePatch(json!({"list": [{"id": "put"}, {"id": "a"}, {"id": "b"}]})),
            Self::PutOnce => {
                Edit::MergePatch(json!({"list": [{"id": "once"}, {"id": "next"}, {"id": "a"}, {"id": "b"}]}))
            }
            Self::Insert => patch("add", "/list/1", json!({"id": mark})),
            Self::EditFirst => patch("add", "/list/0/x", json!(mark)),
            Self::ReplaceFirst => patch("replace", "/list/0", json!({"id": mark})),
            Self::RemoveFirst => Edit::JsonPatch(json!([{"op": "remove", "path": "/list/0"}])),
            Self::MoveFirst => Edit::JsonPatch(json!([{"op": "move", "from": "/list/0", "path": "/list/1"}])),
            Self::ReplaceList => patch("add", "/list", json!([{"id": "c"}, {"id": "d"}])),
            Self::Delete => Edit::Delete,
            Self::Recreate => Edit::Put(json!({"new": mark})),
            Self::Expire => Edit::MergePatch(json!({})),
        }
    }

    fn options(self) -> EditOptions {
        let mut options = EditOptions::default();
        if matches!(self, Self::AddOnce | Self::AppendOnce | Self::PutOnce) {
            options.key = Some(IdempotencyKey::new(format!("{self:?}").as_bytes()));
        }
        if self == Self::Expire {
            options.ttl = Ttl::For(Duration::from_secs(1));
        }
        options
    }
}

impl History {
    pub fn new(edits: &[(usize, Verb)]) -> Self {
        Self(edits.to_vec())
    }

    pub fn all(edits: u32) -> impl Iterator<Item = Self> {
        let choices = NODES * Verb::ALL.len();
        let nth = move |number: usize| {
            let digits = (0..edits).map(|place| number / choices.pow(place) % choices);
            Self(digits.map(|digit| (digit % NODES, Verb::ALL[digit / NODES])).collect())
        };
        (0..choices.pow(edits)).map(nth).filter(Self::is_distinct)
    }

    /// A random one of [`History::all`].
    pub(super) fn draw(draw: &mut Draw, edits: usize) -> Self {
        loop {
            // Edits of the array have the most kinds, and the most rules.
            let field = draw.pick(&Verb::ALL).field();
            let mut verbs = Verb::ALL.to_vec();
            verbs.retain(|verb| verb.field() == field || (verb.field().is_none() && draw.chance(400)));

            let mut history = Self((0..edits).map(|_| (draw.index(NODES), *draw.pick(&verbs))).collect());
            history.0.sort_by_key(|(node, _)| *node != CLUSTER);
            if history.is_distinct() {
                return history;
            }
        }
    }

    /// Leaves out what another history covers: the cluster's edits come first, because nobody sees them, and edits of
    /// different fields do not meet. Only the cluster has the majority that an expiry needs.
    fn is_distinct(&self) -> bool {
        let late = || self.0.iter().skip_while(|(node, _)| *node == CLUSTER);
        let fields: BTreeSet<_> = self.0.iter().filter_map(|(_, verb)| verb.field()).collect();
        late().any(|(node, _)| *node == 1)
            && late().all(|(node, verb)| *node != CLUSTER && *verb != Verb::Expire)
            && fields.len() <= 1
    }

    pub fn requests(&self, id: &DocumentId, steps: Range<usize>) -> Vec<(usize, EditRequest, EditOptions)> {
        let mut requests = Vec::new();
        for step in steps {
            let (node, verb) = self.0[step];
            if verb == Verb::Recreate {
                requests.push((node, EditRequest::new(id.clone(), Edit::Delete), EditOptions::default()));
            }
            requests.push((node, EditRequest::new(id.clone(), verb.edit(step)), verb.options()));
        }
        requests
    }

    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    /// The node of each edit.
    pub fn nodes(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|(node, _)| *node)
    }

    /// The step of the first edit by a server that is away.
    pub fn first_late(&self) -> usize {
        self.nodes().take_while(|node| *node == CLUSTER).count()
    }

    /// The field that it edits. No history has two.
    pub fn field(&self) -> Option<&'static str> {
        self.0.iter().find_map(|(_, verb)| verb.field())
    }

    /// The field that a server has edited while it was away, before it deleted the document.
    pub fn field_edited_before_late_delete(&self) -> Option<&'static str> {
        let late = &self.0[self.first_late()..];
        let delete = late.iter().rposition(|(_, verb)| *verb == Verb::Delete)?;
        late[..delete].iter().find_map(|(_, verb)| verb.field())
    }

    /// Whether an away side edits twice, while another side removes a value that can hold edits.
    pub fn may_resolve_own_conflict(&self) -> bool {
        use Verb::{Recreate, RemoveFirst, RemoveObject, ReplaceFirst, ReplaceList, ReplaceObject, Reset};
        let removers =
            self.nodes_with(&[Recreate, RemoveFirst, RemoveObject, ReplaceFirst, ReplaceList, ReplaceObject, Reset]);
        let edits_twice = |side: usize| self.nodes().filter(|node| *node == side).count() > 1;
        (1..NODES).any(|side| edits_twice(side) && removers.iter().any(|remover| *remover != side))
    }

    /// Whether it uses each of these verbs, and no other.
    pub fn has_exactly(&self, verbs: &[Verb]) -> bool {
        let is_used = |verb: &Verb| self.0.iter().any(|(_, used)| used == verb);
        self.0.iter().all(|(_, verb)| verbs.contains(verb)) && verbs.iter().all(is_used)
    }

    /// The nodes with one of these edits.
    pub fn nodes_with(&self, verbs: &[Verb]) -> BTreeSet<usize> {
        self.0.iter().filter(|(_, verb)| verbs.contains(verb)).map(|(node, _)| *node).collect()
    }

    /// The marks that no later edit can have seen, and so none can have overwritten.
    pub fn last_marks(&self, are_together: bool) -> impl Iterator<Item = (usize, String)> {
        let side = move |node: usize| if are_together { node.min(1) } else { node };
        let last_of = move |wanted: usize| self.0.iter().rposition(|(node, _)| side(*node) == wanted);
        (0..NODES).filter_map(last_of).map(|step| (self.0[step].0, mark(step)))
    }
}

impl fmt::Display for History {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(node, verb)| write!(formatter, "{node}:{verb:?} "))
    }
}

fn mark(step: usize) -> String {
    format!("m{step}")
}
