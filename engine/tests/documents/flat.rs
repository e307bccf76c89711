//! The flat form gives the same change bytes, values and verdicts as the full state.

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use automerge::Change;
use bytes::Bytes;
use knot_engine::documents::{
    Actor, Authored, AutomergeDocument, Cut, Document, Edit, EditRefused, Editor, IdempotencyKey, JSON_DEPTH_MAX,
    JSON_NODES_MAX, Judgement, Log, Signature, judge,
};
use knot_engine::{Boot, Etag, NodeId, Random, Wall};
use knot_measure::sampled;
use knot_testkit::Backend;
use knot_testkit::draw::Draw;
use knot_testkit::edits::{self, Base};
use knot_testkit::replica::id;
use serde_json::{Value, json};

use super::first::{encoded, expanded, forge, sealed};
use super::hostile::{body, mutate};

/// One replica in both forms.
#[derive(Clone)]
struct Pair {
    either: AutomergeDocument,
    full: AutomergeDocument,
    log: Log,
    changes: Vec<Bytes>,
}

impl Pair {
    fn new() -> Self {
        let (either, mut full) = (AutomergeDocument::new(&id()), AutomergeDocument::new(&id()));
        full.forbid_flat_form();
        Self { either, full, log: Log::new(&AutomergeDocument::genesis_hash(&id())), changes: Vec::new() }
    }

    fn edit(&mut self, by: Signature<'_>, edit: &Edit) -> Result<usize, EditRefused> {
        if let Some(key) = by.key {
            let is_repeated = self.full.has_applied(edit, by.editor, key);
            assert_eq!(self.either.has_applied(edit, by.editor, key), is_repeated);
            if is_repeated? {
                return Ok(0);
            }
        }
        let (deleted, before) = (self.log.is_empty() || self.log.is_deleted(), self.full.value());
        let authored = self.full.edit_signed(by, edit, deleted);
        let plan = (self.changes.len() % 3 == 2).then(|| self.either.plan(by, edit, deleted)).flatten();
        assert_eq!(
            self.either.edit_signed(by.with_plan(plan.as_ref()), edit, deleted),
            authored,
            "{edit:?} on {before}"
        );
        let authored = authored?;
        for change in &authored {
            assert_is_automerges(change);
            self.log.push(&change.header, None);
            self.changes.push(change.chunk.clone());
        }
        self.compare();
        Ok(authored.len())
    }

    /// Returns whether the change was applied.
    fn receive(&mut self, chunk: &Bytes) -> bool {
        let Ok(header) = AutomergeDocument::header(chunk) else { return false };
        let change = Change::try_from(&chunk[..]).unwrap();
        assert_eq!((change.hash().0, change.len() as u64), (header.hash.0, header.ops), "{chunk:x}");
        if judge(&self.log, &header) != Judgement::Admit || self.log.displaces(&header) {
            return false;
        }
        let [either, full] = [&self.either, &self.full].map(|it| it.clone().trial(std::slice::from_ref(chunk)));
        let verdicts = [&either, &full].map(|trial| trial.as_ref().map(|trial| &trial.refused));
        assert_eq!(verdicts[0], verdicts[1], "{chunk:x}");
        if !verdicts[0].is_ok_and(Vec::is_empty) {
            return false;
        }
        (self.either, self.full) = (either.unwrap().document, full.unwrap().document);
        self.log.push(&header, None);
        self.changes.push(chunk.clone());
        self.compare();
        true
    }

    fn compare(&mut self) {
        let value = self.full.value();
        assert_eq!((&self.either.value(), self.either.conflicts()), (&value, self.full.conflicts()));
        let json = value.to_string().into_bytes();
        assert_eq!(self.either.json(json.len()), Some(json));
    }

    /// Continues from an image, if the flat form has one to give. Returns that.
    fn compact(&mut self, lag: usize) -> Option<Bytes> {
        let cut = self.log.cut(lag)?;
        let kept = self.either.compact(&cut);
        assert_eq!(kept, self.full.compact(&cut));
        self.compare();
        self.load_image(Some((&cut, &kept?)))
    }

    fn load_image(&mut self, snapshot: Option<(&Cut, &Bytes)>) -> Option<Bytes> {
        let image = self.either.take_image(0)?;
        let changes = &self.changes[snapshot.map_or(0, |(cut, _)| cut.changes() as usize)..];
        self.either =
            AutomergeDocument::load_flat(&id(), snapshot, &image, &mut changes.iter().map(|it| (it, None))).unwrap();
        assert!(self.either.is_flat() && self.either.take_image(0).is_none());
        self.compare();
        Some(image)
    }

    /// Builds both forms from all changes, as a restart does.
    fn reload(&mut self) {
        let Self { either, full, .. } = Self::new();
        (self.either, self.full) = (either, full);
        assert_eq!((self.either.apply(&self.changes), self.full.apply(&self.changes)), (Ok(()), Ok(())));
        self.compare();
        self.load_image(None);
    }

    fn base(&mut self) -> Base {
        match (self.log.is_empty(), self.log.is_deleted()) {
            (true, _) => Base::Nothing,
            (_, true) => Base::Deleted(Etag([0; 16])),
            (_, _) => Base::Present(Etag([0; 16]), self.full.value()),
        }
    }
}

/// Automerge encodes the same operations as the same bytes, and a peer reads the same header.
fn assert_is_automerges(Authored { chunk, header }: &Authored) {
    assert_eq!((&encoded(expanded(chunk)), AutomergeDocument::header(chunk).as_ref()), (chunk, Ok(header)));
}

fn actor(number: usize) -> Actor {
    Actor::new(NodeId([u8::try_from(number + 1).unwrap(); 16]), &Boot([2; 16]), &id(), 0)
}

/// Few values, so that elements are often equal or share an identifier.
fn element(draw: &mut Draw) -> Value {
    let scalars = [json!(0), json!(1), json!(0.0), json!(-0.0), json!(1.0), json!("a"), json!(null), json!(u64::MAX)];
    let (one, other) = (draw.pick(&scalars).clone(), draw.pick(&scalars).clone());
    match draw.index(8) {
        0 | 1 => one,
        2 => json!([one, other]),
        3 => json!({"n": one}),
        4 => json!({"name": one, "n": other}),
        5 => json!({"id": one, "name": "a", "l": [other]}),
        _ => json!({"id": draw.index(12), "n": other, "l": [one]}),
    }
}

/// An edit of the list `l`, or of a list in one of its elements.
fn list_edit(draw: &mut Draw, mut value: Value) -> Edit {
    let Some(len) = value["l"].as_array().map(Vec::len) else {
        return Edit::MergePatch(json!({"l": [element(draw), element(draw), element(draw)]}));
    };
    let place = |draw: &mut Draw, below: &str| format!("/l/{}{below}", draw.index(len + 1));
    let operation = |draw: &mut Draw| {
        let (name, below) = *draw.pick(&[("add", ""), ("add", "/l/-"), ("remove", ""), ("replace", ""), ("add", "/n")]);
        json!({"op": name, "path": place(draw, below), "value": element(draw)})
    };
    match draw.index(20) {
        0 => return Edit::JsonPatch(json!([{"op": "move", "from": place(draw, ""), "path": place(draw, "")}])),
        1..4 => {
            return Edit::Increment { pointer: format!("/l/{}{}", draw.index(len + 1), draw.pick(&["", "/n"])), by: 2 };
        }
        4..10 => return Edit::JsonPatch((0..=draw.index(3)).map(|_| operation(draw)).collect()),
        _ => {}
    }
    let list = value["l"].as_array_mut().unwrap();
    for _ in 0..=draw.index(3) {
        let at = draw.index(list.len() + 1);
        match (draw.index(if list.len() > 8 { 3 } else { 5 }), list.get_mut(at)) {
            (0, Some(Value::Object(fields))) => drop(fields.insert("n".to_owned(), element(draw))),
            (1, Some(old)) => *old = element(draw),
            (0..3, Some(_)) => drop(list.remove(at)),
            (_, _) => list.insert(at, element(draw)),
        }
    }
    if draw.chance(500) { Edit::Put(value) } else { Edit::MergePatch(value) }
}

/// Makes a random edit, which may be invalid. Returns whether the flat form has written a change.
fn any_edit(draw: &mut Draw, pair: &mut Pair, author: usize, of_lists: bool) -> bool {
    let edit = match pair.base() {
        Base::Present(_, value) if of_lists => list_edit(draw, value),
        base @ (Base::Nothing | Base::Deleted(_) | Base::Present(..)) => {
            edits::draw(draw, &base, Backend::Automerge, false).edit
        }
    };
    // An edit near the limits would make each later comparison slow.
    if matches!(&edit, Edit::Put(body) | Edit::MergePatch(body) | Edit::JsonPatch(body) if body.to_string().len() > 4_000)
    {
        return false;
    }
    let (actor, editor) = (actor(author), Editor::new("ann").filter(|_| draw.chance(300)));
    let mut by = Signature::new(&actor, Wall(7));
    by.editor = editor.as_ref();
    by.key = draw.chance(300).then(|| IdempotencyKey::new(&draw.between(0, 200).to_le_bytes()));
    pair.edit(by, &edit).is_ok_and(|changes| changes > 0) && pair.either.is_flat()
}

#[test]
fn the_layout_of_an_image_changes_only_with_its_version() {
    let (mut pair, actor) = (Pair::new(), actor(0));
    let mut by = Signature::new(&actor, Wall(7));
    pair.edit(by, &Edit::Put(json!({"l": [null, true, -1, u64::MAX, 0.5, "é", {}], "n": 1}))).unwrap();
    by.key = Some(IdempotencyKey::new(b"once"));
    pair.edit(by, &Edit::Increment { pointer: "/n".to_owned(), by: 2 }).unwrap();
    let image = pair.compact(0).unwrap();
    assert_eq!((image[0], &blake3::hash(&image).to_hex()[..16]), (2, "5c84c4603876a12f"), "raise VERSION in image.rs");
}

#[test]
fn an_image_fits_only_its_own_history() {
    let history = |last: u8, lag: usize| {
        let (mut pair, actor) = (Pair::new(), actor(0));
        for n in [0, 1, last] {
            pair.edit(Signature::new(&actor, Wall(7)), &Edit::Put(json!({"n": n}))).unwrap();
        }
        let cut = pair.log.cut(lag).unwrap();
        let kept = pair.either.compact(&cut).unwrap();
        (pair.changes.split_off(cut.changes() as usize), cut, kept, pair.either.take_image(0).unwrap())
    };
    let histories = [history(2, 0), history(3, 0), history(2, 1), history(3, 1), history(2, 2)];
    for (one, (changes, cut, kept, own)) in histories.iter().enumerate() {
        let loads = |image: &[u8], changes: &[Bytes]| {
            AutomergeDocument::load_flat(&id(), Some((cut, kept)), image, &mut changes.iter().map(|it| (it, None)))
                .is_some()
        };
        for (other, (.., image)) in histories.iter().enumerate() {
            assert_eq!(loads(image, changes), one == other, "{one} with the image of {other}");
        }
        assert!(changes.is_empty() || !loads(own, &changes[..changes.len() - 1]));
        for at in 0..own.len() {
            let mut damaged = own.to_vec();
            damaged[at] ^= 1;
            assert!(!loads(&damaged, changes) && !loads(&own[..at], changes));
        }
    }
}

#[test]
fn a_large_edit_has_the_same_bytes_whether_or_not_it_is_applied() {
    let list =
        |step: usize| Edit::Put(json!({"l": (0..300).map(|n| json!({"id": n * step % 301})).collect::<Vec<_>>()}));
    let mut pair = Pair::new();
    for (turn, edit) in [list(1), list(2), list(3), Edit::Put(json!({"m": vec![0; 300]})), list(1)].iter().enumerate() {
        let actor = actor(turn / 2 % 2);
        let mut by = Signature::new(&actor, Wall(7));
        by.key = Some(IdempotencyKey::new(&turn.to_le_bytes()));
        let (mut document, deleted) = (pair.either.clone(), turn == 0);
        let (plan, before) = (document.plan(by, edit, deleted), document.value());
        let change = document.edit_unapplied(by.with_plan(plan.as_ref()), edit, deleted).unwrap();
        assert_eq!((pair.edit(by, edit), document.value()), (Ok(1), before));
        assert_eq!(pair.changes.last(), Some(&change.chunk));
    }
}

#[test]
fn large_nested_values_have_the_same_bytes_in_both_forms_and_stay_flat() {
    let rows = |turn: usize| (0..60).map(|n| json!({"at": [turn, [n]], "by": {"n": n}})).collect::<Vec<_>>();
    let add = |path: &str, turn| json!({"op": "add", "path": path, "value": rows(turn)});
    let edits = [
        Edit::Put(json!({"a": rows(0), "l": [1, 2], "z": 1})),
        Edit::MergePatch(json!({"b": {"rows": rows(1)}, "z": null})),
        Edit::JsonPatch(json!([add("/l/1", 2), add("/l/-", 3), add("/a/0/by", 4)])),
        Edit::Put(json!({"l": [rows(5), 1, rows(2), 2, rows(3), {"last": rows(6)}]})),
        Edit::Delete,
        Edit::Put(json!({"l": rows(7)})),
    ];
    let mut pair = Pair::new();
    for (turn, edit) in edits.iter().enumerate() {
        let actor = actor(turn % 2);
        let mut by = Signature::new(&actor, Wall(7));
        by.key = Some(IdempotencyKey::new(&turn.to_le_bytes()));
        assert_eq!(pair.edit(by, edit), Ok(1));
        assert!(pair.either.is_flat(), "{turn}");
    }
    pair.reload();
}

#[test]
fn both_forms_write_and_read_the_same_in_random_histories() {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in 0..sampled(160) {
        let (mut draw, mut pair) = (Draw::new(seed, "flat"), Pair::new());
        let (of_lists, mut was_full) = (seed % 2 == 0, false);
        for _ in 0..40 {
            match draw.index(24) {
                0 => pair.reload(),
                1..4 => drop(pair.compact(draw.index(3))),
                4 => {
                    pair.reload();
                    let mut other = pair.clone();
                    any_edit(&mut draw, &mut other, 2, of_lists);
                    let known = pair.changes.len();
                    any_edit(&mut draw, &mut pair, 0, of_lists);
                    other.changes[known..].iter().for_each(|chunk| assert!(pair.receive(chunk)));
                }
                _ => {
                    let author = draw.index(2);
                    let is_flat = any_edit(&mut draw, &mut pair, author, of_lists);
                    *counts.entry(if was_full { "flat again" } else { "flat" }).or_default() += usize::from(is_flat);
                }
            }
            was_full |= !pair.either.is_flat();
        }
    }
    assert!(counts.values().all(|count| *count > sampled(200)), "{counts:?}");
}

/// Each replica before a change that the flat form applies, with that change. Some have been through a full state.
fn samples() -> Vec<(Pair, Bytes)> {
    let mut samples = Vec::new();
    for seed in 0..24 {
        let (mut draw, mut pair) = (Draw::new(seed, "samples"), Pair::new());
        for turn in 0..16 {
            let mut before = pair.clone();
            if any_edit(&mut draw, &mut pair, turn % 2, seed % 4 > 0) && before.either.is_flat() {
                let chunk = pair.changes[before.changes.len()].clone();
                samples.extend((chunk.len() < 600).then_some((before, chunk)));
            } else if !pair.either.is_flat() {
                pair.compact(0);
            }
        }
    }
    samples
}

/// Forges changes, and then edits the documents that have accepted them. Returns how many of those were still flat.
fn try_forgeries(count: usize, mut forged: impl FnMut(&mut Random, &Bytes) -> Option<Bytes>) -> usize {
    let (samples, mut random, mut draw) = (samples(), Random::new(&[8; 32], "forgeries"), Draw::new(0, "after"));
    let mut stays_flat = || {
        let (before, chunk) = &samples[random.index(samples.len())];
        let (chunk, mut pair) = (forged(&mut random, chunk).filter(|forged| forged != chunk)?, before.clone());
        (pair.receive(&chunk) && pair.either.is_flat()).then(|| any_edit(&mut draw, &mut pair, 3, true))
    };
    (0..count).filter_map(|_| stays_flat()).count()
}

#[test]
fn both_forms_judge_mutated_bytes_alike() {
    let flat = try_forgeries(sampled(20_000), |random, chunk| {
        let mut body = body(chunk);
        mutate(random, &mut body);
        Some(sealed(&body))
    });
    assert!(flat > sampled(200), "{flat}");
}

#[test]
fn both_forms_judge_forged_operations_alike() {
    let flat = try_forgeries(sampled(5_000), |random, chunk| {
        let mut change = Some(expanded(chunk)).filter(|change| !change.operations.is_empty())?;
        (0..=random.index(2)).for_each(|_| forge(random, &mut change));
        catch_unwind(|| encoded(change)).ok()
    });
    assert!(flat > sampled(40), "{flat}");
}

/// A note is postcard, packed with LZ4 and base64.
#[test]
fn both_forms_judge_forged_notes_alike() {
    use automerge::ScalarValue::Str;
    use automerge::legacy::OpType::Put;
    use data_encoding::BASE64_NOPAD;

    const PLAIN_NOTE: [u8; 6] = [0; 6];
    let flat = try_forgeries(sampled(8_000), |random, chunk| {
        let mut change = expanded(chunk);
        let [.., set, _] = &mut change.operations[..] else { return None };
        let Put(Str(text)) = &set.action else { return None };
        let packed = BASE64_NOPAD.decode(text.strip_prefix("k1")?.as_bytes()).ok()?;
        let mut note = lz4_flex::decompress_size_prepended(&packed).unwrap_or(PLAIN_NOTE.to_vec());
        let at = random.index(note.len());
        match random.index(8) {
            0 => note = PLAIN_NOTE.to_vec(),
            1 => mutate(random, &mut note),
            2..5 => note[at] = note[at].wrapping_add(1),
            _ => note[at] = note[at].wrapping_sub(1),
        }
        set.action = Put(Str(format!("k1{}", BASE64_NOPAD.encode(&lz4_flex::compress_prepend_size(&note))).into()));
        Some(encoded(change))
    });
    assert!(flat > sampled(40), "{flat}");
}

#[test]
fn two_elements_with_one_identity_are_left_to_the_full_state() {
    let (actor, mut pair) = (actor(0), Pair::new());
    let mut by = Signature::new(&actor, Wall(0));
    pair.edit(by, &Edit::Put(json!({"l": [0]}))).unwrap();
    by.key = Some(IdempotencyKey::new(b"once"));
    for _ in 0..3 {
        // A retry that has not asked `has_applied` would get a new identity, so forge its note.
        let mut retry = pair.clone();
        let append = Edit::JsonPatch(json!([{"op": "add", "path": "/l/-", "value": 1}]));
        let mut change = expanded(&retry.full.edit_signed(by, &append, false).unwrap()[0].chunk);
        if let Some(first) = pair.changes.get(1) {
            change.operations[1].action = expanded(first).operations[1].action.clone();
        }
        assert!(pair.receive(&encoded(change)));
    }
    assert_eq!((pair.either.value(), pair.either.is_flat()), (json!({"l": [0, 1, 1]}), false));
}

#[test]
fn both_forms_enforce_the_limits_alike() {
    let (actor, mut pair) = (actor(0), Pair::new());
    let by = Signature::new(&actor, Wall(0));
    let append = |value: Value| Edit::JsonPatch(json!([{"op": "add", "path": "/l/-", "value": value}]));
    let nested = |levels: usize| (0..levels).fold(json!(0), |inner, _| json!([inner]));
    pair.edit(by, &Edit::Put(json!({"l": []}))).unwrap();
    assert_eq!((pair.edit(by, &append(nested(JSON_DEPTH_MAX - 2))), pair.either.is_flat()), (Ok(1), true));
    assert_eq!(pair.edit(by, &append(nested(JSON_DEPTH_MAX - 1))), Err(EditRefused::TooDeep));
    let mut pair = Pair::new();
    pair.edit(by, &Edit::Put(json!({"l": vec![0; JSON_NODES_MAX - 2]}))).unwrap();
    assert_eq!((pair.edit(by, &append(json!(1))), pair.either.is_flat()), (Ok(1), true));
    assert_eq!(pair.edit(by, &append(json!(2))), Err(EditRefused::TooManyNodes));
}

#[test]
fn everyday_edits_stay_flat_on_the_author_and_after_a_load() {
    let items = |last: i64| json!([{"id": 1, "n": 0}, {"id": 2, "n": 0}, {"id": 3, "n": last}]);
    let patch = |operations: Value| Edit::JsonPatch(operations);
    let increment = |pointer: &str| Edit::Increment { pointer: pointer.to_owned(), by: 1 };
    let edits = [
        Edit::Put(json!({"n": 0, "items": items(0)})),
        Edit::Put(json!({"n": 0, "items": items(1), "tags": ["a"]})),
        Edit::MergePatch(json!({"tags": ["b", "a"], "meta": {"by": "ann"}})),
        patch(json!([{"op": "test", "path": "/n", "value": 0}, {"op": "add", "path": "/items/-", "value": {"id": 4}}])),
        patch(json!([{"op": "remove", "path": "/items/0"}, {"op": "replace", "path": "/items/0/n", "value": 5}])),
        increment("/n"),
        increment("/n"),
        increment("/visits"),
        Edit::MergePatch(json!({"n": 0, "meta": null})),
        Edit::Delete,
        Edit::Put(json!({"items": items(2)})),
    ];
    let mut pair = Pair::new();
    for (turn, edit) in edits.iter().enumerate() {
        let actor = actor(turn % 3);
        let mut by = Signature::new(&actor, Wall(0));
        by.key = Some(IdempotencyKey::new(&turn.to_le_bytes()));
        assert_eq!((pair.edit(by, edit), pair.either.is_flat()), (Ok(1), true), "{edit:?}");
        pair.reload();
        assert!(pair.either.is_flat(), "{edit:?}");
    }
    let failed =
        pair.edit(Signature::new(&actor(0), Wall(0)), &patch(json!([{"op": "test", "path": "/n", "value": 0}])));
    assert_eq!((failed, pair.either.is_flat()), (Err(EditRefused::PatchTest(0)), true));
}

#[test]
fn a_document_is_flat_again_some_changes_after_a_merge_and_after_a_snapshot() {
    let put = |pair: &mut Pair, author: usize, patch: Value| {
        assert_eq!(pair.edit(Signature::new(&actor(author), Wall(0)), &Edit::MergePatch(patch)), Ok(1));
    };
    let mut pair = Pair::new();
    put(&mut pair, 0, json!({"l": [1, 2, 3]}));
    let mut other = pair.clone();
    put(&mut pair, 0, json!({"l": [3, 1, 2]}));
    put(&mut other, 1, json!({"a": 1}));
    assert!(pair.receive(&other.changes[1]) && !pair.either.is_flat());
    (0..16).for_each(|turn| put(&mut pair, 0, json!({"n": turn})));
    assert!(pair.either.is_flat());
    pair.compact(2);
    put(&mut pair, 0, json!({"l": [3, 4, 1, 2]}));
    assert!(pair.either.is_flat());
}
