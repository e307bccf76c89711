//! JSON documents on Automerge 0.12.
//!
//! Automerge panics on hostile input, so bytes reach it only through [`chunk`] and remote changes only through
//! [`trial`]. Every edit sets the actor, because clones and forks randomise it. Chunks are never compressed.

mod align;
mod ancestry;
mod chunk;
mod counters;
mod encode;
mod joined;
mod live;
mod moved;
mod read;
mod shallow;
mod trial;
mod write;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use automerge::legacy::{Key, ObjectId, Op, OpId, OpType};
use automerge::transaction::{CommitOptions, Transactable};
use automerge::{ActorId, Automerge, Change, ExpandedChange, ObjId, ReadDoc};
use bytes::Bytes;
use serde_json::{Map, Value};

use self::joined::Joined;
use self::live::ConcurrentRefs;
use self::shallow::Shallow;
use self::write::Rival;
use super::gate::OPERATION_COUNTER_MAX;
use super::{
    Actor, Authored, CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, Conflict, Cut, Document, DocumentId, Edit,
    EditRefused, Editor, Malformed, Quarantine, Trial, json,
};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// Marks an empty change as a delete.
const DELETE_MESSAGE: &str = "delete";
const WEIGHT_EMPTY: usize = 13_200;
const WEIGHT_UNOPENED: usize = 128;

/// A JSON document backed by Automerge.
///
/// The Automerge instance is created lazily: it costs 13 kB and most of a write's time, and many documents are written
/// only once.
#[derive(Clone, Debug)]
pub struct AutomergeDocument {
    id: DocumentId,
    /// Boxed because it is 3.5 kB and documents move by value.
    doc: Option<Box<Automerge>>,
    /// The changes so far, while `doc` is `None`: a creation, and possibly its delete.
    unopened: Vec<Bytes>,
    applied_bytes: usize,
    view: View,
    /// Present if `doc` begins at a cut.
    shallow: Option<Box<Shallow>>,
}

/// The cached result of [`joined::join`].
#[derive(Clone, Debug, Default)]
enum View {
    #[default]
    Unknown,
    Native,
    Joined(Box<Joined>),
}

impl Document for AutomergeDocument {
    const COMPACTS: bool = true;

    fn genesis_hash(id: &DocumentId) -> ChangeHash {
        genesis(id).1
    }

    fn header(bytes: &Bytes) -> Result<ChangeHeader, Malformed> {
        chunk::parse(bytes).map(|(_, header)| header)
    }

    fn reread(bytes: &Bytes) -> Result<ChangeHeader, Malformed> {
        chunk::reread(bytes)
    }

    fn new(id: &DocumentId) -> Self {
        Self { id: id.clone(), doc: None, unopened: Vec::new(), applied_bytes: 0, view: View::Unknown, shallow: None }
    }

    fn apply(&mut self, changes: &[Bytes]) -> Result<(), Quarantine> {
        if changes.is_empty() {
            return Ok(());
        }
        let parsed = changes
            .iter()
            .map(|bytes| chunk::parse(bytes).map(|(change, _)| change))
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| Quarantine::Apply)?;
        let taken = match &mut self.shallow {
            Some(shallow) => parsed.iter().map(|change| shallow.take(change)).collect::<Option<Vec<_>>>(),
            None => Some(parsed),
        };
        let taken = taken.ok_or(Quarantine::Apply)?;
        catch_unwind(AssertUnwindSafe(|| trial::apply(self.open(), taken))).map_err(|_panic| Quarantine::Panic)??;
        self.applied_bytes += changes.iter().map(Bytes::len).sum::<usize>();
        self.view = View::Unknown;
        self.joined();
        Ok(())
    }

    fn trial(self, candidates: &[Bytes]) -> Result<Trial<Self>, Quarantine> {
        trial::run(self, candidates)
    }

    fn edit(&mut self, actor: &Actor, edit: &Edit, deleted: bool, wall: Wall) -> Result<Option<Authored>, EditRefused> {
        self.edit_by(actor, edit, deleted, wall, None).map(|mut authored| authored.pop())
    }

    fn edit_by(
        &mut self,
        actor: &Actor,
        edit: &Edit,
        deleted: bool,
        wall: Wall,
        editor: Option<&Editor>,
    ) -> Result<Vec<Authored>, EditRefused> {
        let mut authored = Vec::new();
        if matches!(edit, Edit::Delete) {
            if deleted {
                return Ok(authored);
            }
            if let Some(authored) = self.delete_unopened(actor, wall, editor) {
                return Ok(authored);
            }
            if editor.is_some() {
                authored.extend(self.edit_opened(actor, None, deleted, (wall, editor))?);
            }
        }
        let is_unwritten = self.doc.is_none() && self.unopened.is_empty();
        if is_unwritten && let Target::Value(fields) = target(edit, Map::new)? {
            authored.extend(self.create(actor, &fields, deleted, (wall, editor))?);
        } else {
            authored.extend(self.edit_opened(actor, Some(edit), deleted, (wall, editor))?);
        }
        Ok(authored)
    }

    fn editor(bytes: &Bytes) -> Option<Editor> {
        Editor::of_message(chunk::message(bytes)?)
    }

    fn value(&mut self) -> Value {
        match self.joined() {
            Some(joined) => Value::Object(joined.value.clone()),
            None => Value::Object(fields(self.open())),
        }
    }

    fn conflicts(&mut self) -> Vec<Conflict> {
        match self.joined() {
            Some(joined) => joined.conflicts.clone(),
            None => read::Conflicts::of(&*self.open()),
        }
    }

    fn counters(&mut self) -> BTreeSet<String> {
        counters::within(&*self.open(), &ObjId::Root)
    }

    fn weight(&self) -> usize {
        let joined = if matches!(self.view, View::Joined(_)) { self.applied_bytes } else { 0 };
        let names = self.shallow.as_ref().map_or(0, |shallow| shallow.weight());
        match &self.doc {
            Some(_) => WEIGHT_EMPTY + self.applied_bytes + self.applied_bytes / 2 + joined + names,
            None => WEIGHT_UNOPENED + self.applied_bytes,
        }
    }

    fn compact(&mut self, cut: &Cut) -> Option<Bytes> {
        self.joined();
        catch_unwind(AssertUnwindSafe(|| self.compacted(cut))).unwrap_or_default().map(|(document, kept)| {
            *self = document;
            kept
        })
    }

    fn resume(id: &DocumentId, cut: &Cut, kept: &Bytes) -> Option<Self> {
        let load = || {
            let first = live::decode(kept)?;
            let mut doc = Box::new(Automerge::new());
            doc.apply_changes(first.iter().cloned()).ok()?;
            Some((doc, Box::new(Shallow::new(genesis(id).1, &first, cut)?)))
        };
        let (doc, shallow) = catch_unwind(load).ok()??;
        let (applied_bytes, doc, shallow) = (kept.len(), Some(doc), Some(shallow));
        Some(Self { id: id.clone(), doc, unopened: Vec::new(), applied_bytes, view: View::Unknown, shallow })
    }
}

impl AutomergeDocument {
    /// A panic here leaves `self` unchanged.
    fn open(&mut self) -> &mut Automerge {
        let doc = self.doc.get_or_insert_with(|| first(&self.id, &self.unopened));
        self.unopened = Vec::new();
        doc
    }

    fn joined(&mut self) -> Option<&Joined> {
        if matches!(self.view, View::Unknown) {
            // Verified changes may still be hostile.
            let joined = self
                .doc
                .as_ref()
                .and_then(|doc| catch_unwind(AssertUnwindSafe(|| joined::join(doc))).unwrap_or_default());
            self.view = joined.map_or(View::Native, |joined| View::Joined(Box::new(joined)));
        }
        match &self.view {
            View::Joined(joined) => Some(joined),
            View::Unknown | View::Native => None,
        }
    }

    /// Returns the compacted document and its snapshot, unless compaction would alter reads.
    fn compacted(&self, cut: &Cut) -> Option<(Self, Bytes)> {
        let doc = self.doc.as_deref()?;
        let name = |hash: &ChangeHash| match &self.shallow {
            Some(shallow) => shallow.name(hash),
            None => Some(automerge::ChangeHash(hash.0)),
        };
        let heads = cut.heads().map(name).collect::<Option<Vec<_>>>()?;
        let then = doc.fork_at(&heads).ok()?;
        let originals = self.shallow.as_ref().map(|shallow| shallow.originals());
        let original = |hash: &automerge::ChangeHash| match &originals {
            Some(originals) => originals.get(hash).copied(),
            None => Some(ChangeHash(hash.0)),
        };
        let after = doc.get_changes(&heads);
        let hashes: Vec<automerge::ChangeHash> = after.iter().map(Change::hash).collect();
        let bytes: usize = after.iter().map(|change| change.raw_bytes().len()).sum();
        let after: Vec<ExpandedChange> = after.iter().map(Change::decode).collect();
        let first = live::changes(&then, cut.last_op(), &ConcurrentRefs::of(&after, &hashes, &heads));
        let mut copy = Automerge::new();
        copy.apply_changes(first.iter().cloned()).ok()?;
        reads_as(&copy, &then).then_some(())?;
        let kept = live::encode(&first);
        let mut shallow = Shallow::new(genesis(&self.id).1, &first, cut)?;
        let mut later = Vec::with_capacity(after.len());
        for (change, hash) in after.into_iter().zip(hashes) {
            let deps: Vec<ChangeHash> = change.deps.iter().filter_map(original).collect();
            later.push(shallow.carry(change, original(&hash)?, &deps));
        }
        let applied_bytes = kept.len() + bytes;
        copy.apply_changes(later).ok()?;
        let is_joined_alike = match (&self.view, joined::join(&copy)) {
            (View::Joined(known), Some(found)) => **known == found,
            (View::Native, None) => true,
            (_, _) => false,
        };
        (reads_as(&copy, doc) && is_joined_alike).then_some(())?;
        let (doc, shallow) = (Some(Box::new(copy)), Some(Box::new(shallow)));
        let view = self.view.clone();
        Some((Self { id: self.id.clone(), doc, unopened: Vec::new(), applied_bytes, view, shallow }, kept))
    }

    fn create(
        &mut self,
        actor: &Actor,
        fields: &Map<String, Value>,
        deleted: bool,
        (wall, editor): (Wall, Option<&Editor>),
    ) -> Result<Option<Authored>, EditRefused> {
        if fields.is_empty() && !deleted {
            return Ok(None);
        }
        let authored = encode::creation(Self::genesis_hash(&self.id), actor, fields, wall, editor)?;
        self.applied_bytes = authored.chunk.len();
        self.unopened = vec![authored.chunk.clone()];
        Ok(Some(authored))
    }

    /// Deletes a document that `actor` has only created, as a work queue does.
    fn delete_unopened(&mut self, actor: &Actor, wall: Wall, editor: Option<&Editor>) -> Option<Vec<Authored>> {
        let [creation] = &self.unopened[..] else { return None };
        let created = chunk::reread(creation).ok().filter(|created| created.actor == *actor)?;
        let named = editor.map(|editor| encode::empty(&created, wall, &editor.message()));
        let delete = encode::empty(named.as_ref().map_or(&created, |named| &named.header), wall, DELETE_MESSAGE);
        let authored: Vec<Authored> = named.into_iter().chain([delete]).collect();
        for Authored { chunk, .. } in &authored {
            self.applied_bytes += chunk.len();
            self.unopened.push(chunk.clone());
        }
        Some(authored)
    }

    /// Without `edit`, commits an empty change that names the editor.
    fn edit_opened(
        &mut self,
        actor: &Actor,
        edit: Option<&Edit>,
        deleted: bool,
        (wall, editor): (Wall, Option<&Editor>),
    ) -> Result<Option<Authored>, EditRefused> {
        let is_unwritten = self.applied_bytes == 0;
        let joined = self.joined().cloned();
        let doc = self.open();
        let heads = doc.get_heads();
        if heads.len() >= CHANGE_DEPS_MAX {
            return Err(EditRefused::TooLarge);
        }
        doc.set_actor(ActorId::from(&actor.0[..]));
        let options = CommitOptions::default().with_time(wall.0);
        let options = match editor {
            Some(editor) => options.with_message(editor.message()),
            None => options,
        };
        let hash = match edit {
            None => Some(doc.empty_commit(options)),
            Some(Edit::Delete) => Some(doc.empty_commit(options.with_message(DELETE_MESSAGE))),
            Some(edit @ (Edit::Put(_) | Edit::MergePatch(_) | Edit::JsonPatch(_) | Edit::Increment { .. })) => {
                let mut rivals = BTreeSet::new();
                let written = write(doc, edit, State { is_unwritten, deleted, joined }, options, &mut rivals)?;
                written.map(|hash| if rivals.is_empty() { hash } else { amend_with_deletes(doc, &heads, hash, rivals) })
            }
        };
        let Some(hash) = hash else { return Ok(None) };
        let copy = doc.get_change_by_hash(&hash).expect("the change was just committed");
        let original = self.shallow.as_ref().map(|shallow| shallow.original(&copy));
        let change = original.as_ref().unwrap_or(&copy);
        let chunk = Bytes::copy_from_slice(change.raw_bytes());
        let header = chunk::own_header(&chunk, ChangeHash(change.hash().0))
            .ok()
            .filter(|header| header.start_op.saturating_add(header.ops) <= OPERATION_COUNTER_MAX);
        let Some(header) = header else {
            let doc = self.open();
            *doc = doc.fork_at(&heads).expect("these are former heads");
            return Err(EditRefused::TooLarge);
        };
        if let (Some(shallow), Some(original)) = (&mut self.shallow, &original) {
            shallow.record_local(original, &copy);
        }
        self.applied_bytes += chunk.len();
        self.view = View::Native;
        Ok(Some(Authored { chunk, header }))
    }
}

/// Amends the last change to delete `rivals`, and returns its new hash.
fn amend_with_deletes(
    doc: &mut Automerge,
    heads: &[automerge::ChangeHash],
    hash: automerge::ChangeHash,
    rivals: BTreeSet<Rival>,
) -> automerge::ChangeHash {
    let change = doc.get_change_by_hash(&hash).expect("the change was just committed");
    let mut change = change.decode();
    let operation = |id: &ObjId| match id {
        ObjId::Root => None,
        ObjId::Id(counter, actor, _) => Some(OpId(*counter, actor.clone())),
    };
    change.operations.extend(rivals.into_iter().map(|Rival { container, key, id }| Op {
        action: OpType::Delete,
        obj: operation(&container).map_or(ObjectId::Root, ObjectId::Id),
        key: Key::from(key),
        pred: operation(&id).into_iter().collect(),
        insert: false,
    }));
    let change = Change::from(change);
    let hash = change.hash();
    *doc = doc.fork_at(heads).expect("these are former heads");
    doc.apply_changes([change]).expect("the change was created at these heads");
    hash
}

fn first(id: &DocumentId, unopened: &[Bytes]) -> Box<Automerge> {
    let (genesis, _) = genesis(id);
    let chunks = std::iter::once(&genesis[..]).chain(unopened.iter().map(|chunk| &chunk[..]));
    let changes = chunks.map(|chunk| Change::try_from(chunk).expect("the chunk was encoded locally"));
    let mut doc = Box::new(Automerge::new());
    doc.apply_changes(changes).expect("they apply to an empty document");
    doc
}

fn reads_as(one: &Automerge, other: &Automerge) -> bool {
    match (read::document(one), read::document(other)) {
        (Ok(a), Ok(b)) => a == b && read::Conflicts::of(one) == read::Conflicts::of(other),
        (_, _) => false,
    }
}

struct State {
    is_unwritten: bool,
    deleted: bool,
    joined: Option<Joined>,
}

/// Commits an edit other than a delete. Rolls back on error.
fn write(
    doc: &mut Automerge,
    edit: &Edit,
    state: State,
    options: CommitOptions,
    rivals: &mut BTreeSet<Rival>,
) -> Result<Option<automerge::ChangeHash>, EditRefused> {
    let State { is_unwritten, deleted, joined } = state;
    let present = fields(doc);
    let shown = joined.as_ref().map_or(&present, |joined| &joined.value);
    let target = target(edit, || if deleted { Map::new() } else { shown.clone() })?;
    if matches!(&target, Target::Value(fields) if !deleted && **fields == *shown) {
        return Ok(None);
    }
    let mut tx = doc.transaction();
    let adopted = joined.as_ref().map_or(Ok(()), |joined| write::adopt(&mut tx, &present, joined, rivals));
    let mut written = adopted.and_then(|()| match &target {
        Target::Value(fields) if is_unwritten => write::create(&mut tx, fields),
        Target::Value(fields) => write::put(&mut tx, shown, fields, rivals),
        Target::Increment { tokens, by } => {
            let cleared = if deleted { write::put(&mut tx, shown, &Map::new(), rivals) } else { Ok(()) };
            cleared
                .and_then(|()| write::increment(&mut tx, tokens, *by))
                .and_then(|()| read::document(&tx).map_err(|_| EditRefused::TooDeep))
                .and_then(|fields| json::check(&Value::Object(fields)))
        }
        Target::Nothing => Ok(()),
    });
    let ops = tx.pending_ops();
    if written.is_ok() && (ops + rivals.len()) as u64 > CHANGE_OPS_MAX {
        written = Err(EditRefused::TooLarge);
    }
    match (written, ops) {
        (Err(refused), _) => {
            tx.rollback();
            Err(refused)
        }
        (Ok(()), 0) => {
            tx.rollback();
            Ok(deleted.then(|| doc.empty_commit(options)))
        }
        (Ok(()), _) => Ok(tx.commit_with(options).0),
    }
}

fn fields(doc: &Automerge) -> Map<String, Value> {
    read::document(doc).unwrap_or_default()
}

enum Target<'a> {
    Value(Cow<'a, Map<String, Value>>),
    Increment { tokens: Vec<String>, by: i64 },
    Nothing,
}

fn target(edit: &Edit, base: impl FnOnce() -> Map<String, Value>) -> Result<Target<'_>, EditRefused> {
    let value = match edit {
        Edit::Put(value) => Cow::Borrowed(value),
        Edit::MergePatch(patch) => Cow::Owned(json::merge_patch(Value::Object(base()), patch)?),
        Edit::JsonPatch(patch) => Cow::Owned(json::json_patch(Value::Object(base()), patch)?),
        Edit::Increment { pointer, by } => {
            let tokens = json::pointer_tokens(pointer)
                .ok_or_else(|| EditRefused::Increment("the path is not a JSON pointer".to_owned()))?;
            return Ok(Target::Increment { tokens, by: *by });
        }
        Edit::Delete => return Ok(Target::Nothing),
    };
    json::check(&value)?;
    match value {
        Cow::Borrowed(Value::Object(fields)) => Ok(Target::Value(Cow::Borrowed(fields))),
        Cow::Owned(Value::Object(fields)) => Ok(Target::Value(Cow::Owned(fields))),
        Cow::Borrowed(other) => Err(EditRefused::NotAnObject(json::kind(other))),
        Cow::Owned(other) => Err(EditRefused::NotAnObject(json::kind(&other))),
    }
}

/// The empty first change. Its actor is a hash of the document id.
fn genesis(id: &DocumentId) -> (Vec<u8>, ChangeHash) {
    const LAYOUT: &str = "knot 2026 automerge genesis, layout 1";
    const ACTOR_LEN: u8 = 16;
    let hash = blake3::derive_key(LAYOUT, id.to_string().as_bytes());
    let mut body = vec![0, ACTOR_LEN];
    body.extend(hash.iter().take(ACTOR_LEN.into()));
    let (seq, start_op, time, message, other_actors, columns) = (1, 1, 0, 0, 0, 0);
    body.extend([seq, start_op, time, message, other_actors, columns]);
    encode::seal(&body)
}
