//! One document with its log. This file is compiled once for each engine, so its signatures use no types of either.

use bytes::Bytes;
use serde_json::json;

use super::engine::Wall;
use super::engine::documents::{
    Actor, AutomergeDocument, Document, DocumentId, Edit, IdempotencyKey, Judgement, Log, Scope, Signature, judge,
};
use crate::changes::{Author, Verdict};
use crate::request::{Body, Reading, Request};

#[derive(Clone)]
pub(crate) struct Replica {
    pub(super) document: AutomergeDocument,
    actor: Actor,
    log: Log,
    /// All accepted changes, in the order of the log.
    pub(super) changes: Vec<Bytes>,
    /// The length of the log when the document took its snapshot, or zero if it has none.
    compacted_at: usize,
}

impl Replica {
    pub(crate) fn new(author: Author) -> Self {
        Self {
            document: AutomergeDocument::new(&id()),
            actor: Actor(author.to_vec().into()),
            log: Log::new(&AutomergeDocument::genesis_hash(&id())),
            changes: Vec::new(),
            compacted_at: 0,
        }
    }

    /// Serves a request, and returns its changes or the refusal.
    pub(crate) fn edit(&mut self, request: &Request) -> Result<Vec<Bytes>, String> {
        let edit = match request.body.clone() {
            Body::Put(value) => Edit::Put(value),
            Body::MergePatch(patch) => Edit::MergePatch(patch),
            Body::JsonPatch(patch) => Edit::JsonPatch(patch),
            Body::Increment { pointer, by } => Edit::Increment { pointer, by },
            Body::Delete => Edit::Delete,
        };
        let mut by = Signature::new(&self.actor, Wall(7));
        by.key = request.key.map(|key| IdempotencyKey::new(key.to_string().as_bytes()));
        if let Some(key) = by.key
            && self.document.has_applied(&edit, None, key).map_err(|refusal| refusal.to_string())?
        {
            return Ok(Vec::new());
        }

        let held = self.changes.len();
        for change in self.document.edit_signed(by, &edit, !self.exists()).map_err(|refusal| refusal.to_string())? {
            self.log.push(&change.header, None);
            self.changes.push(change.chunk);
        }
        Ok(self.changes[held..].to_vec())
    }

    /// Judges untrusted changes in one trial, and keeps the valid ones.
    pub(crate) fn receive(&mut self, changes: &[Bytes]) -> Verdict {
        let mut log = self.log.clone();
        let mut headers = Vec::new();
        for change in changes {
            let header = AutomergeDocument::header(change).map_err(|malformed| malformed.to_string())?;
            if judge(&log, &header) != Judgement::Admit || log.displaces(&header) {
                return Err("not admitted by the gate".to_owned());
            }

            // A snapshot serves only changes that have seen everything that was known when it was taken.
            if log.missing_from(&header.deps).iter().any(|unseen| *unseen < self.compacted_at) {
                self.reload();
            }
            log.push(&header, None);
            headers.push(header);
        }

        let trial = self.take_document().trial(changes).or_else(|_needs_history| {
            self.reload();
            self.take_document().trial(changes)
        });
        let trial = trial.expect("a document with its whole history can judge any change");
        self.document = trial.document;

        for (change, header) in changes.iter().zip(&headers) {
            if trial.refused.iter().all(|(hash, _)| *hash != header.hash) {
                self.log.push(header, None);
                self.changes.push(change.clone());
            }
        }
        if trial.refused.is_empty() { Ok(()) } else { Err(format!("{:?}", trial.refused)) }
    }

    pub(crate) fn read(&mut self) -> Reading {
        let json = self.document.json(usize::MAX).expect("there is no limit");
        let json = String::from_utf8(json).expect("JSON is text");
        assert_eq!(json, self.document.value().to_string(), "both ways to read agree");

        let conflicts = self.document.conflicts().iter().map(|conflict| json!(conflict).to_string()).collect();
        Reading { exists: self.exists(), json, conflicts }
    }

    /// The first correction that a server would write after loading the whole history.
    pub(crate) fn correction(&self) -> Option<String> {
        let mut document = AutomergeDocument::new(&id());
        document.apply(&self.changes).expect("accepted changes load");
        // It has no public fields, so we compare its debug output.
        document.correction(&|_| true).map(|correction| format!("{correction:?}"))
    }

    pub(crate) fn counters(&self) -> Vec<String> {
        self.document.clone().counters().into_iter().collect()
    }

    /// Replaces all but at least `lag` changes with a snapshot, if possible.
    pub(crate) fn compact(&mut self, lag: usize) -> Option<Bytes> {
        let snapshot = self.document.compact(&self.log.cut(lag)?)?;
        self.compacted_at = self.changes.len();
        Some(snapshot)
    }

    /// Loads the snapshot that the other engine has just taken with the same `lag`.
    pub(crate) fn resume(&mut self, lag: usize, snapshot: &Bytes) {
        let cut = self.log.cut(lag).expect("both engines have this cut");
        let replaced = usize::try_from(cut.changes()).expect("histories are short");
        self.document = AutomergeDocument::resume(&id(), &cut, snapshot).expect("the other engine's snapshot loads");
        self.document.apply(&self.changes[replaced..]).expect("the changes after the snapshot load");
        self.compacted_at = self.changes.len();
    }

    /// Loads the whole history, without a snapshot.
    pub(crate) fn reload(&mut self) {
        self.document = AutomergeDocument::new(&id());
        self.document.apply(&self.changes).expect("accepted changes load");
        self.compacted_at = 0;
    }

    fn exists(&self) -> bool {
        !self.log.is_empty() && !self.log.is_deleted()
    }

    fn take_document(&mut self) -> AutomergeDocument {
        std::mem::replace(&mut self.document, AutomergeDocument::new(&id()))
    }
}

fn id() -> DocumentId {
    DocumentId::new(Scope::Global, "a", "b").expect("the names are valid")
}
