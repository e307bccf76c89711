//! Reads the final state of every document on every replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Etag;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::patches::{self, ChangeGraph};
use super::request::{Answer, Request, path};
use super::{Findings, Transport, joined, living};
use crate::checker::Invariant;
use crate::checker::convergence::Seen;
use crate::primitives::shared::Shared;
use crate::scenario::{Scenario, Target};

const REQUESTS_AT_ONCE: usize = 64;
const TRIES: u32 = 5;
const TRY_EVERY: Duration = Duration::from_secs(1);
/// Part of the error for a document that a server cannot read.
const DAMAGED: &str = "it is damaged on this server";

/// What one server shows of a document.
struct Replica {
    seen: Seen,
    /// The audit reads the history only of the documents that `patch` operations have edited.
    history: Option<ChangeGraph>,
}

/// The document, the server, and the result of reading the one from the other.
type ReplicaRead = (Target, usize, Result<Replica, String>);

/// Reads every document on every replica. After convergence, a failed read is a violation, unless the only
/// copy is damaged.
pub(super) async fn read_replicas<R: Transport>(
    transport: &R,
    scenario: &Scenario,
    findings: &Shared<Findings>,
) -> BTreeMap<Target, Vec<(usize, Seen)>> {
    let mut reads = start_reads(transport, scenario, findings);
    let mut seen: BTreeMap<Target, Vec<(usize, Seen)>> = BTreeMap::new();
    while let Some(read) = reads.join_next().await {
        let (target, node, result) = joined(read);
        match result {
            Ok(replica) => {
                // The checkers of histories need all changes, so they cannot judge a trimmed document.
                if let Some(history) = replica.history
                    && scenario.bounds.history_ms.is_none()
                {
                    findings.get().histories.entry(target.clone()).or_default().push((node, history));
                }
                seen.entry(target).or_default().push((node, replica.seen));
            }
            Err(why) if why.contains(DAMAGED) && has_lost_only_copy(scenario, &target, node) => {}
            Err(why) => {
                let detail = format!("{} cannot be read, in {TRIES} tries: {why}", target.id());
                findings.get().violation(Invariant::Answered, transport.now(), node, detail);
            }
        }
    }

    // The reads end in any order.
    for replicas in seen.values_mut() {
        replicas.sort_by_key(|(node, _)| *node);
    }
    for replicas in findings.get().histories.values_mut() {
        replicas.sort_by_key(|(node, _)| *node);
    }
    seen
}

/// Starts a task for each replica of each document that an operation has named.
fn start_reads<R: Transport>(transport: &R, scenario: &Scenario, findings: &Shared<Findings>) -> JoinSet<ReplicaRead> {
    let target_of = |index: &usize| scenario.operations[*index].target.clone();
    let asked: BTreeSet<Target> = findings.get().exchanges.keys().map(target_of).collect();
    let patched: BTreeSet<Target> = findings.get().patches.keys().map(target_of).collect();

    let living = living(scenario);
    let permits = Arc::new(Semaphore::new(REQUESTS_AT_ONCE));
    let mut reads = JoinSet::new();
    for target in &asked {
        let with_history = patched.contains(target);
        for &node in living.iter().filter(|node| target.is_held_in(&scenario.nodes[**node].zone)) {
            let permits = permits.clone();
            let target = target.clone();
            let transport = transport.clone();
            reads.spawn(async move {
                let _permit = permits.acquire().await;
                let result = read_with_retries(&transport, node, &target, with_history).await;
                (target, node, result)
            });
        }
    }
    reads
}

/// Whether a fault has corrupted the files of `node`, and no peer can restore `target`. The server must then say that
/// the document is damaged until an operator accepts the loss.
fn has_lost_only_copy(scenario: &Scenario, target: &Target, node: usize) -> bool {
    let is_holder = |other: &usize| target.is_held_in(&scenario.nodes[*other].zone);
    scenario.faults.iter().any(|fault| fault.kind.damages() == Some(node))
        && living(scenario).into_iter().filter(is_holder).eq([node])
}

async fn read_with_retries<R: Transport>(
    transport: &R,
    node: usize,
    target: &Target,
    with_history: bool,
) -> Result<Replica, String> {
    let mut tries = 0;
    loop {
        let result = read_once(transport, node, target, with_history).await;
        tries += 1;
        if result.is_ok() || tries == TRIES {
            return result;
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

async fn read_once<R: Transport>(
    transport: &R,
    node: usize,
    target: &Target,
    with_history: bool,
) -> Result<Replica, String> {
    if with_history {
        let seen = patches::read_with_conflicts(transport, node, target).await?;
        let history = patches::history(transport, node, target).await?;
        return Ok(Replica { seen, history: Some(history) });
    }

    let answer = Request::get(&path(target)).ask(transport, node).await.map_err(|error| error.to_string())?;
    Ok(Replica { seen: parse_document(answer)?, history: None })
}

/// Parses the response to a GET of a document. Only 404 and 410 mean that the document is absent.
pub(super) fn parse_document(answer: Answer) -> Result<Seen, String> {
    let Answer { status, etag: tag, body, .. } = answer;
    let known = tag.as_deref().and_then(etag);
    match status {
        200 if known.is_some() && body.is_object() => Ok(Seen { etag: known, value: Some(body), ..Seen::default() }),
        410 if known.is_some() => Ok(Seen { etag: known, ..Seen::default() }),
        404 => Ok(Seen::default()),
        _ => Err(format!("{status} {body}, its ETag {tag:?}")),
    }
}

fn etag(text: &str) -> Option<Etag> {
    text.trim_matches('"').parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn answer(status: u16, etag: Option<&str>, body: Value) -> Answer {
        Answer { status, etag: etag.map(str::to_owned), body, head: String::new() }
    }

    #[test]
    fn only_404_and_410_mean_absent() {
        let tag = format!("\"{}\"", "ab".repeat(16));
        let state = Some(Etag([0xab; 16]));
        let value = json!({ "w1": 1 });
        let here = parse_document(answer(200, Some(&tag), value.clone())).unwrap();
        assert_eq!((here.etag, here.value), (state, Some(value.clone())));
        assert_eq!(parse_document(answer(404, None, Value::Null)).unwrap(), Seen::default());
        let deleted = parse_document(answer(410, Some(&tag), Value::Null)).unwrap();
        assert_eq!((deleted.etag, deleted.value), (state, None));
        for not_read in [
            answer(503, None, Value::Null),
            answer(500, None, Value::Null),
            answer(200, None, value),
            answer(200, Some(&tag), Value::Null),
            answer(410, None, Value::Null),
        ] {
            assert!(parse_document(not_read.clone()).is_err(), "{not_read:?}");
        }
    }
}
