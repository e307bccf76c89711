//! What the clients have seen of the `operations` of a plain scenario, which is one without the table `[swarm]`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::{ChangeHash, Etag, Instant};

use crate::checker::ChangeLinks;
use crate::checker::convergence::Seen;
use crate::harness::{Answer, is_refusal};
use crate::models::edits::{Base, Drawn};
use crate::models::ledger::Outcome;
use crate::scenario::Target;

/// The requests, their responses, and the final state of their documents.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    /// The requests that were sent, by the index of their operation.
    pub(crate) exchanges: BTreeMap<usize, Exchange>,
    /// The same indexes, each with the number of replies that had arrived before its own.
    pub(crate) reply_numbers: BTreeMap<usize, usize>,
    /// The time to converge, or the remaining difference.
    pub(crate) settled: Option<Result<Duration, String>>,
    /// The final state of each replica.
    pub(crate) seen: BTreeMap<Target, Vec<(usize, Seen)>>,
    /// What each `patch` operation has read and sent, by its index.
    pub(crate) patches: BTreeMap<usize, Patch>,
    pub(crate) observations: Vec<Observation>,
    /// The final history of each patched document on each replica.
    pub(crate) histories: BTreeMap<Target, Vec<(usize, ChangeGraph)>>,
    /// What the servers have trimmed and purged, if the run has a retention.
    pub(crate) expired: Option<Expired>,
}

/// One request and its response.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) asked: Instant,
    /// How many replies had arrived by then.
    pub(crate) earlier_replies: usize,
    /// The response with its time, if one has arrived.
    pub(crate) reply: Option<(Instant, Answer)>,
}

/// The changes of a document, as its route `history` lists them.
pub(crate) type ChangeGraph = Vec<(ChangeHash, ChangeLinks)>;

/// The state that a client has read, and the edit that it has drawn for that state.
#[derive(Clone, Debug)]
pub(crate) struct Patch {
    pub(crate) base: Base,
    pub(crate) drawn: Drawn,
}

/// A read before or after an edit.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
    pub(crate) node: usize,
    pub(crate) target: Target,
    pub(crate) asked: Instant,
    pub(crate) at: Instant,
    pub(crate) seen: Seen,
}

/// What the servers report at the end.
#[derive(Debug, Default)]
pub(crate) struct Expired {
    /// Trimmed changes and purged documents, since each server's last start.
    pub(crate) changes: u64,
    pub(crate) tombstones: u64,
    /// The writes that the values of unplaced edits show.
    pub(crate) unplaced: BTreeSet<u32>,
}

impl Operations {
    pub(crate) fn record_request(&mut self, index: usize, asked: Instant) {
        self.exchanges.insert(index, Exchange { asked, earlier_replies: self.reply_numbers.len(), reply: None });
    }

    pub(crate) fn record_reply(&mut self, index: usize, at: Instant, answer: Answer) {
        if let Some(exchange) = self.exchanges.get_mut(&index) {
            exchange.reply = Some((at, answer));
            self.reply_numbers.insert(index, self.reply_numbers.len());
        }
    }
}

/// What a response tells about its write.
pub(crate) fn outcome(at: Instant, answer: &Answer) -> Outcome {
    match answer.status {
        200..300 => Outcome::Acknowledged { at, changed: answer.body["changed"] != false },
        status if is_refusal(status) => Outcome::Refused(format!("{status} {}", answer.body["error"])),
        // After a shutdown or storage failure, the outcome is unknown.
        _ => Outcome::Unknown,
    }
}

/// Parses the response to a GET of a document. Only 404 and 410 mean that the document is absent.
pub(crate) fn parse_document(answer: Answer) -> Result<Seen, String> {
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
