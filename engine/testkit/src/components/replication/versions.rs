//! An old version equals the replay of its ancestors, and concurrent requests are limited.

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::{ChangeHash, Event, Limits, ReadError, ReadId, VersionView};

use crate::components::fixtures::{Generated, hash_of, note, value_of};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};
use crate::rules::ancestors;

const CHANGES: usize = 14;
const ASKED: usize = 8;
const UNREADABLE_PER_MILLE: u64 = 200;

type Answer = Result<VersionView, ReadError>;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let versions = 1 + draw.index(4);
    let mut server = TestNode::shuffled(draw, Limits { versions, ..Limits::default() });
    let peer = server.connect(ZONE);
    let target = note(None, "k");
    let Generated { id, changes, chunks } = Generated::by_two(draw, &target, CHANGES);
    server.push(peer, &id, chunks.clone());

    for _ in 0..ASKED {
        let heads: Vec<ChangeHash> = (0..1 + draw.index(2)).map(|_| hash_of(draw.pick(&chunks))).collect();
        let ancestry = ancestors(&changes, &heads);
        let leading: Vec<Bytes> = chunks.iter().filter(|chunk| ancestry.contains(&hash_of(chunk))).cloned().collect();
        let expected = Ok(VersionView { value: value_of(&id, &leading)?, deleted: false });
        server.faults.reads_fail = draw.chance(UNREADABLE_PER_MILLE);
        let actual = ask(&mut server, &[(target.clone(), heads)]);
        let expected =
            if std::mem::take(&mut server.faults.reads_fail) { Err(ReadError::Unreadable) } else { expected };
        check!(actual == [expected.clone()], leading.len(), actual, expected)?;
    }

    // The error for an unknown version says whether the document, its zone or only the version is missing.
    let cases = [
        (note(None, "missing"), ReadError::NotFound),
        (note(Some("us"), "k"), ReadError::NotHeldHere),
        (target.clone(), ReadError::NoVersion),
    ];
    for (document, expected) in cases {
        let actual = ask(&mut server, &[(document, vec![ChangeHash([7; 32])])]);
        check!(actual == [Err(expected.clone())], actual, expected)?;
    }
    check!(server.depth("waiters") == Some(0))?;

    // Requests beyond the limit are refused.
    let first = vec![hash_of(&chunks[0])];
    let actual = ask(&mut server, &vec![(target.clone(), first); versions + 3]);
    let busy = actual.iter().filter(|answer| **answer == Err(ReadError::Busy)).count();
    check!(busy == 3, busy, versions + 3, versions)
}

/// Requests all `versions` at once, and returns the answers in the same order.
fn ask(server: &mut TestNode, versions: &[(DocumentId, Vec<ChangeHash>)]) -> Vec<Answer> {
    let now = server.now;
    let asked: Vec<ReadId> =
        versions.iter().map(|(document, heads)| server.engine.version(document, heads.clone(), now)).collect();
    server.settle();
    let mut answers: Vec<(ReadId, Answer)> = server.events.drain(..).filter_map(into_answer).collect();
    answers.sort_by_key(|(id, _)| asked.iter().position(|asked| asked == id));
    answers.into_iter().map(|(_, answer)| answer).collect()
}

fn into_answer(event: Event) -> Option<(ReadId, Answer)> {
    let Event::Version(id, answer) = event else { return None };
    Some((id, answer))
}
