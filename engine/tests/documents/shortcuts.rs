//! A document's shortcuts alter neither the bytes of its changes, nor its values, conflicts and verdicts.
//!
//! | Step | The *usual* document | The *thorough* document |
//! |---|---|---|
//! | edit | looks for drift only where changes have written, and may use a plan | looks everywhere |
//! | receive | tries a quick trial first | always runs a whole trial |
//! | load | loads quickly, from an image if it has a snapshot | decodes the snapshot, and applies the changes |
//!
//! *Drift* is whatever an earlier release would read differently. Each edit repairs it.

use std::panic::{AssertUnwindSafe, catch_unwind};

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

/// One replica, held both ways. Each method asserts that the two documents agree.
#[derive(Clone)]
struct Pair {
    usual: AutomergeDocument,
    thorough: AutomergeDocument,
    /// The whole log, even after a snapshot.
    log: Log,
    changes: Vec<Bytes>,
    /// Where the snapshot of both documents ends.
    cut: Option<Cut>,
}

impl Pair {
    fn new() -> Self {
        Self {
            usual: AutomergeDocument::new(&id()),
            thorough: AutomergeDocument::new(&id()),
            log: Log::new(&AutomergeDocument::genesis_hash(&id())),
            changes: Vec::new(),
            cut: None,
        }
    }

    fn is_absent(&self) -> bool {
        self.log.is_empty() || self.log.is_deleted()
    }

    /// Returns the number of changes that the edit has written.
    fn edit(&mut self, by: Signature<'_>, edit: &Edit) -> Result<usize, EditRefused> {
        if let Some(key) = by.key {
            let is_repeated = self.thorough.has_applied(edit, by.editor, key);
            assert_eq!(self.usual.has_applied(edit, by.editor, key), is_repeated);
            if is_repeated? {
                return Ok(0);
            }
        }

        let before = self.thorough.value();
        let [usual, thorough] = self.edit_each(by, edit);
        assert_eq!(usual, thorough, "{edit:?} on {before}");

        let authored = usual?;
        for change in &authored {
            assert_is_automerges(change);
            self.log.push(&change.header, None);
            self.changes.push(change.chunk.clone());
        }
        self.compare();
        Ok(authored.len())
    }

    /// A forger may leave drift behind, which only the thorough document repairs. So the changes may differ.
    fn edit_after_forgery(mut self, edit: &Edit) {
        let [usual, thorough] = self.edit_each(Signature::new(&actor(3), Wall(7)), edit);
        assert_eq!(usual.err(), thorough.err(), "{edit:?}");
        assert_eq!(self.usual.value(), self.thorough.value(), "{edit:?}");
    }

    fn edit_each(&mut self, by: Signature<'_>, edit: &Edit) -> [Result<Vec<Authored>, EditRefused>; 2] {
        let deleted = self.is_absent();
        let plan = if self.changes.len() % 3 == 2 { self.usual.plan(by, edit, deleted) } else { None };
        let usual = self.usual.edit_signed(by.with_plan(plan.as_ref()), edit, deleted);

        self.thorough.suspect_everything();
        [usual, self.thorough.edit_signed(by, edit, deleted)]
    }

    /// Returns whether the change was applied.
    fn receive(&mut self, chunk: &Bytes) -> bool {
        let Ok(header) = AutomergeDocument::header(chunk) else { return false };
        let change = Change::try_from(&chunk[..]).unwrap();
        assert_eq!((change.hash().0, change.len() as u64), (header.hash.0, header.ops), "{chunk:x}");
        if judge(&self.log, &header) != Judgement::Admit || self.log.displaces(&header) {
            return false;
        }

        // Like the engine, give up a snapshot that is too recent for the change.
        if let Some(recent) = self.cut.as_ref().map(|cut| self.log.since(cut))
            && (!recent.suffices_for(&header) || judge(&recent, &header) != Judgement::Admit)
        {
            self.reload();
        }

        let usual = after_quick_trial(self.usual.clone(), chunk);
        let thorough = after_trial(self.thorough.clone(), chunk);
        assert_eq!(usual.is_some(), thorough.is_some(), "{chunk:x}");
        let Some((usual, thorough)) = usual.zip(thorough) else { return false };

        self.usual = usual;
        self.thorough = thorough;
        self.log.push(&header, None);
        self.changes.push(chunk.clone());
        self.compare();
        true
    }

    /// Receives a peer's changes, and skips the known ones. Every new change must be accepted.
    fn pull(&mut self, changes: &[Bytes]) {
        for chunk in changes {
            assert!(self.changes.contains(chunk) || self.receive(chunk), "{chunk:x}");
        }
    }

    fn compare(&mut self) {
        let value = self.thorough.value();
        let conflicts = self.thorough.conflicts();
        assert!(conflicts.is_empty() || self.usual.may_have_conflicts());
        assert_eq!((&self.usual.value(), self.usual.conflicts()), (&value, conflicts));

        let json = value.to_string().into_bytes();
        assert_eq!(self.usual.json(json.len()), Some(json));
    }

    /// Takes a snapshot before the last `lag` changes, if possible. Returns the image that the usual document loads.
    fn compact(&mut self, lag: usize) -> Option<Bytes> {
        let cut = self.log.cut(lag)?;
        let snapshot = self.usual.compact(&cut);
        assert_eq!(snapshot, self.thorough.compact(&cut));
        let snapshot = snapshot?;

        let image = self.usual.take_image(0).unwrap();
        self.usual = load_quickly(Some((&cut, &snapshot)), &image, &self.changes[cut.changes() as usize..]).unwrap();
        assert_eq!(self.usual.take_image(0), None, "the image is stored already");
        self.cut = Some(cut);
        self.compare();
        Some(image)
    }

    /// Builds both documents from all changes, as a restart without a snapshot does.
    fn reload(&mut self) {
        self.usual = load_quickly(None, &Bytes::new(), &self.changes).unwrap();
        self.thorough = AutomergeDocument::new(&id());
        self.thorough.apply(&self.changes).unwrap();
        self.cut = None;
        self.compare();
    }

    fn base(&mut self) -> Base {
        match (self.log.is_empty(), self.log.is_deleted()) {
            (true, _) => Base::Nothing,
            (_, true) => Base::Deleted(Etag([0; 16])),
            (_, _) => Base::Present(Etag([0; 16]), self.thorough.value()),
        }
    }
}

fn load_quickly(snapshot: Option<(&Cut, &Bytes)>, image: &Bytes, changes: &[Bytes]) -> Option<AutomergeDocument> {
    AutomergeDocument::load_quickly(&id(), snapshot, image, &mut changes.iter().map(|chunk| (chunk, None)))
}

/// The document with the change, unless a trial refuses that.
fn after_trial(document: AutomergeDocument, chunk: &Bytes) -> Option<AutomergeDocument> {
    let trial = document.trial(std::slice::from_ref(chunk)).ok()?;
    trial.refused.is_empty().then_some(trial.document)
}

/// Like [`after_trial`], but a quick trial decides if it can. As in the engine, a panic counts as a failure.
fn after_quick_trial(mut document: AutomergeDocument, chunk: &Bytes) -> Option<AutomergeDocument> {
    let outcome = catch_unwind(AssertUnwindSafe(|| document.trial_quickly(std::slice::from_ref(chunk))));
    match outcome {
        Ok(Ok(true)) => Some(document),
        Ok(Ok(false)) => after_trial(document, chunk),
        Ok(Err(_)) | Err(_) => None,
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

/// A small random edit, which may be invalid.
fn draw_edit(draw: &mut Draw, pair: &mut Pair, of_lists: bool) -> Option<Edit> {
    let edit = match pair.base() {
        Base::Present(_, value) if of_lists => list_edit(draw, value),
        base @ (Base::Nothing | Base::Deleted(_) | Base::Present(..)) => {
            edits::draw(draw, &base, Backend::Automerge, false).edit
        }
    };
    // An edit near the limits would make each later comparison slow.
    if matches!(&edit, Edit::Put(body) | Edit::MergePatch(body) | Edit::JsonPatch(body) if body.to_string().len() > 4_000)
    {
        return None;
    }
    Some(edit)
}

/// Applies a random edit, and returns whether it has written a change.
fn any_edit(draw: &mut Draw, pair: &mut Pair, author: usize, of_lists: bool) -> bool {
    let Some(edit) = draw_edit(draw, pair, of_lists) else { return false };

    let actor = actor(author);
    let editor = if draw.chance(300) { Editor::new("ann") } else { None };
    let mut by = Signature::new(&actor, Wall(7));
    by.editor = editor.as_ref();
    by.key = draw.chance(300).then(|| IdempotencyKey::new(&draw.between(0, 200).to_le_bytes()));
    pair.edit(by, &edit).is_ok_and(|changes| changes > 0)
}

#[test]
fn the_layout_of_an_image_changes_only_with_its_version() {
    let actor = actor(0);
    let mut pair = Pair::new();
    let mut by = Signature::new(&actor, Wall(7));
    pair.edit(by, &Edit::Put(json!({"l": [null, true, -1, u64::MAX, 0.5, "é", {}], "n": 1}))).unwrap();
    by.key = Some(IdempotencyKey::new(b"once"));
    pair.edit(by, &Edit::Increment { pointer: "/n".to_owned(), by: 2 }).unwrap();
    let image = pair.compact(0).unwrap();
    assert_eq!((image[0], &blake3::hash(&image).to_hex()[..16]), (5, "5547ca9271ac7337"), "raise VERSION in image.rs");
}

#[test]
fn an_image_fits_only_its_own_snapshot() {
    let history = |last: u8, lag: usize| {
        let actor = actor(0);
        let mut pair = Pair::new();
        for n in [0, 1, last] {
            pair.edit(Signature::new(&actor, Wall(7)), &Edit::Put(json!({"n": n}))).unwrap();
        }
        let cut = pair.log.cut(lag).unwrap();
        let kept = pair.usual.compact(&cut).unwrap();
        (pair.changes.split_off(cut.changes() as usize), cut, kept, pair.usual.take_image(0).unwrap())
    };

    let histories = [history(2, 0), history(3, 0), history(2, 1), history(3, 1), history(2, 2)];
    for (one, (changes, cut, kept, own)) in histories.iter().enumerate() {
        let loads = |image: &Bytes| load_quickly(Some((cut, kept)), image, changes).is_some();

        // Histories that differ only after the cut can share an image.
        for (other, (_, other_cut, other_kept, image)) in histories.iter().enumerate() {
            assert_eq!(loads(image), cut == other_cut && kept == other_kept, "{one} with the image of {other}");
        }

        for at in 0..own.len() {
            let mut damaged = own.to_vec();
            damaged[at] ^= 1;
            assert!(!loads(&Bytes::from(damaged)) && !loads(&own.slice(..at)));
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
        let (mut document, deleted) = (pair.usual.clone(), turn == 0);
        let (plan, before) = (document.plan(by, edit, deleted), document.value());
        let change = document.edit_unapplied(by.with_plan(plan.as_ref()), edit, deleted).unwrap();
        assert_eq!((pair.edit(by, edit), document.value()), (Ok(1), before));
        assert_eq!(pair.changes.last(), Some(&change.chunk));
    }
}

#[test]
fn large_nested_values_have_the_same_bytes_with_shortcuts() {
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
    }
    pair.reload();
}

#[test]
fn shortcuts_do_not_alter_sequential_histories() {
    for seed in 0..sampled(120) {
        let mut draw = Draw::new(seed, "sequential");
        let mut pair = Pair::new();
        for _ in 0..40 {
            match draw.index(24) {
                0 => pair.reload(),
                1..4 => drop(pair.compact(draw.index(3))),
                step => _ = any_edit(&mut draw, &mut pair, step % 2, seed % 2 == 0),
            }
        }
    }
}

#[test]
fn shortcuts_do_not_alter_concurrent_histories() {
    let mut merging_edits: usize = 0;
    for seed in 0..sampled(400) {
        let mut draw = Draw::new(seed, "concurrent");
        let mut pairs = [Pair::new(), Pair::new(), Pair::new()];

        // One, two or all three replicas create the same body.
        let body = Edit::Put(json!({"n": 0, "l": (0..4).map(|_| element(&mut draw)).collect::<Vec<_>>()}));
        let creators = 1 + draw.index(3);
        for (author, pair) in pairs.iter_mut().enumerate() {
            pair.edit(Signature::new(&actor(author % creators), Wall(7)), &body).unwrap();
        }

        for _ in 0..40 {
            let remote = draw.pick(&pairs).changes.clone();
            let author = draw.index(3);
            let pair = &mut pairs[author];
            match draw.index(4) {
                0 => pair.pull(&remote[..draw.index(remote.len())]),
                _ => pair.pull(&remote),
            }
            match draw.index(16) {
                0 => pair.reload(),
                1 | 2 => drop(pair.compact(draw.index(3))),
                _ => {}
            }

            let is_merge = pair.log.heads().len() > 1;
            let has_written = any_edit(&mut draw, pair, author, seed % 3 > 0);
            merging_edits += usize::from(is_merge && has_written);
        }
    }
    assert!(merging_edits > sampled(1_200), "{merging_edits}");
}

/// Small changes, each with the replica before it. Some of the replicas have a snapshot.
fn samples() -> Vec<(Pair, Bytes)> {
    let mut samples = Vec::new();
    for seed in 0..24 {
        let mut draw = Draw::new(seed, "samples");
        let mut pair = Pair::new();
        for turn in 0..16 {
            let before = pair.clone();
            if any_edit(&mut draw, &mut pair, turn % 2, seed % 4 > 0) {
                let chunk = pair.changes[before.changes.len()].clone();
                samples.extend((chunk.len() < 600).then_some((before, chunk)));
            }
            if draw.chance(60) {
                pair.compact(0);
            }
        }
    }
    samples
}

/// Forges changes, and then edits the documents that have accepted them. Returns how many were accepted.
fn try_forgeries(count: usize, mut forged: impl FnMut(&mut Random, &Bytes) -> Option<Bytes>) -> usize {
    let samples = samples();
    let mut random = Random::new(&[8; 32], "forgeries");
    let mut draw = Draw::new(0, "after");

    let mut accepted = 0;
    for _ in 0..count {
        let (before, chunk) = &samples[random.index(samples.len())];
        let Some(forgery) = forged(&mut random, chunk) else { continue };
        let mut pair = before.clone();
        if forgery == *chunk || !pair.receive(&forgery) {
            continue;
        }

        accepted += 1;
        if let Some(edit) = draw_edit(&mut draw, &mut pair, true) {
            pair.edit_after_forgery(&edit);
        }
    }
    accepted
}

#[test]
fn both_documents_judge_mutated_bytes_alike() {
    let accepted = try_forgeries(sampled(20_000), |random, chunk| {
        let mut body = body(chunk);
        mutate(random, &mut body);
        Some(sealed(&body))
    });
    assert!(accepted > sampled(200), "{accepted}");
}

#[test]
fn both_documents_judge_forged_operations_alike() {
    let accepted = try_forgeries(sampled(5_000), |random, chunk| {
        let mut change = Some(expanded(chunk)).filter(|change| !change.operations.is_empty())?;
        (0..=random.index(2)).for_each(|_| forge(random, &mut change));
        catch_unwind(|| encoded(change)).ok()
    });
    assert!(accepted > sampled(40), "{accepted}");
}

/// A note is postcard, packed with LZ4 and base64.
#[test]
fn both_documents_judge_forged_notes_alike() {
    use automerge::ScalarValue::Str;
    use automerge::legacy::OpType::Put;
    use data_encoding::BASE64_NOPAD;

    const PLAIN_NOTE: [u8; 6] = [0; 6];
    let accepted = try_forgeries(sampled(8_000), |random, chunk| {
        let mut change = expanded(chunk);
        let [.., set, _] = &mut change.operations[..] else { return None };
        let Put(Str(text)) = &set.action else { return None };
        let packed = BASE64_NOPAD.decode(text.strip_prefix("k1")?.as_bytes()).ok()?;
        let mut note = lz4_flex::block::decompress_size_prepended(&packed).unwrap_or(PLAIN_NOTE.to_vec());
        let at = random.index(note.len());
        match random.index(8) {
            0 => note = PLAIN_NOTE.to_vec(),
            1 => mutate(random, &mut note),
            2..5 => note[at] = note[at].wrapping_add(1),
            _ => note[at] = note[at].wrapping_sub(1),
        }
        set.action =
            Put(Str(format!("k1{}", BASE64_NOPAD.encode(&lz4_flex::block::compress_prepend_size(&note))).into()));
        Some(encoded(change))
    });
    assert!(accepted > sampled(40), "{accepted}");
}

/// Receives an honest change and a concurrent one with a forged role, in both orders. `role` is the encoding of that
/// role up to its last field, which is the honest change's author. The honest change sets `b` to 1, the forgery to 2.
fn assert_verdict_in_any_order(role: &[u8], is_accepted: bool, b: u8) {
    use automerge::ScalarValue::Str;
    use automerge::legacy::OpType::Put;
    use data_encoding::BASE64_NOPAD;

    let mut start = Pair::new();
    start.edit(Signature::new(&actor(0), Wall(0)), &Edit::Put(json!({"a": 0}))).unwrap();
    let [honest, template] = [1, 2].map(|author| {
        let edit = Edit::MergePatch(json!({"b": author}));
        start.thorough.clone().edit(&actor(author), &edit, false, Wall(0)).unwrap().unwrap().chunk
    });

    let note = [&[0, 0, 0, 1], role, &actor(1).0[..], &[0, 0]].concat();
    let mut forged = expanded(&template);
    let text = format!("k1{}", BASE64_NOPAD.encode(&lz4_flex::block::compress_prepend_size(&note)));
    forged.operations[1].action = Put(Str(text.into()));
    let forged = encoded(forged);

    for order in [[&honest, &forged], [&forged, &honest]] {
        let mut pair = start.clone();
        let expected = order.map(|change| is_accepted || *change == honest);
        assert_eq!(order.map(|change| pair.receive(change)), expected);
        assert_eq!(pair.usual.value(), json!({"a": 0, "b": b}));
    }
}

#[test]
fn a_note_that_names_a_concurrent_author_has_one_verdict_in_any_order() {
    // Operation 0 is a copy of the other author's operation 2.
    assert_verdict_in_any_order(&[0, 1, 1, 2], true, 1);
}

#[test]
fn a_role_without_an_operation_is_refused_whichever_author_it_names() {
    // Operation 0 shows the other author's position 2. The change has no operation 1.
    assert_verdict_in_any_order(&[0, 4, 2], true, 2);
    assert_verdict_in_any_order(&[1, 4, 2], false, 1);
}

#[test]
fn both_documents_read_elements_with_one_identity_alike() {
    let actor = actor(0);
    let mut pair = Pair::new();
    let mut by = Signature::new(&actor, Wall(0));
    pair.edit(by, &Edit::Put(json!({"l": [0]}))).unwrap();
    by.key = Some(IdempotencyKey::new(b"once"));
    for _ in 0..3 {
        // A retry that has not asked `has_applied` would get a new identity, so forge its note.
        let mut retry = pair.clone();
        let append = Edit::JsonPatch(json!([{"op": "add", "path": "/l/-", "value": 1}]));
        let mut change = expanded(&retry.thorough.edit_signed(by, &append, false).unwrap()[0].chunk);
        if let Some(first) = pair.changes.get(1) {
            change.operations[1].action = expanded(first).operations[1].action.clone();
        }
        assert!(pair.receive(&encoded(change)));
    }
    assert_eq!(pair.usual.value(), json!({"l": [0, 1, 1]}));
}

#[test]
fn both_documents_enforce_the_limits_alike() {
    let actor = actor(0);
    let mut pair = Pair::new();
    let by = Signature::new(&actor, Wall(0));
    let append = |value: Value| Edit::JsonPatch(json!([{"op": "add", "path": "/l/-", "value": value}]));
    let nested = |levels: usize| (0..levels).fold(json!(0), |inner, _| json!([inner]));
    pair.edit(by, &Edit::Put(json!({"l": []}))).unwrap();
    assert_eq!(pair.edit(by, &append(nested(JSON_DEPTH_MAX - 2))), Ok(1));
    assert_eq!(pair.edit(by, &append(nested(JSON_DEPTH_MAX - 1))), Err(EditRefused::TooDeep));
    let mut pair = Pair::new();
    pair.edit(by, &Edit::Put(json!({"l": vec![0; JSON_NODES_MAX - 2]}))).unwrap();
    assert_eq!(pair.edit(by, &append(json!(1))), Ok(1));
    assert_eq!(pair.edit(by, &append(json!(2))), Err(EditRefused::TooManyNodes));
}

#[test]
fn everyday_edits_have_the_same_bytes_after_a_load() {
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
        assert_eq!(pair.edit(by, edit), Ok(1), "{edit:?}");
        pair.reload();
    }
    let failed =
        pair.edit(Signature::new(&actor(0), Wall(0)), &patch(json!([{"op": "test", "path": "/n", "value": 0}])));
    assert_eq!(failed, Err(EditRefused::PatchTest(0)));
}
