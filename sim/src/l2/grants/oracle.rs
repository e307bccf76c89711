//! Decides who may have a document, by matching its name against each grant that was in force.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use knot_engine::Instant;
use serde_json::{Value, json};

use crate::draw::Draw;

pub(super) const COLLECTIONS: [&str; 3] = ["todos", "app.a", "app.b"];
const PATTERNS: [&str; 6] = ["todos", "todos", "app.a", "app.*", "app*", "*"];
const PREFIXES: [&str; 6] = ["{user_id}:", "{user_id}:", "team:", "team:a", "pub", ""];

/// A credential of the user with this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Session(usize),
    Token(usize),
    Leaf(usize),
}

/// The record that has grants. A user's API token and leaf token get the same ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Role(usize),
    Tokens(usize),
}

#[derive(Debug)]
struct Rule {
    pattern: &'static str,
    prefix: &'static str,
    writes: bool,
}

/// Grants, from their request until every server must have replaced them.
#[derive(Debug)]
struct Period {
    rules: Vec<Rule>,
    from: Instant,
    until: Option<Instant>,
}

#[derive(Debug)]
struct Document {
    collection: &'static str,
    key: String,
    author: Option<Holder>,
    asked: Instant,
    answered: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Oracle {
    pub(super) user_ids: Vec<String>,
    periods: BTreeMap<Source, Vec<Period>>,
    /// By the number in their marks.
    documents: Vec<Document>,
    reported: BTreeSet<(usize, String)>,
}

impl Oracle {
    /// Returns the grants for the API. The earlier ones stay in force until [`Oracle::end_earlier`].
    pub(super) fn draw_grants(&mut self, draw: &mut Draw, source: Source, now: Instant) -> Value {
        let count = if draw.chance(100) { 0 } else { 2 + draw.index(3) };
        let rule = |_| Rule {
            pattern: PATTERNS[draw.index(PATTERNS.len())],
            prefix: PREFIXES[draw.index(PREFIXES.len())],
            writes: draw.chance(600),
        };
        let rules: Vec<Rule> = (0..count).map(rule).collect();
        let access = |rule: &Rule| if rule.writes { "write" } else { "read" };
        let grants = rules
            .iter()
            .map(|rule| json!({"collection": rule.pattern, "prefix": rule.prefix, "access": access(rule)}))
            .collect();
        self.periods.entry(source).or_default().push(Period { rules, from: now, until: None });
        grants
    }

    pub(super) fn end_earlier(&mut self, source: Source, at: Instant) {
        if let Some([.., earlier, _]) = self.periods.get_mut(&source).map(Vec::as_mut_slice) {
            earlier.until = Some(at);
        }
    }

    /// Returns the document's path and its mark.
    pub(super) fn new_document(&mut self, draw: &mut Draw, author: Option<Holder>, now: Instant) -> (String, String) {
        let owner = format!("{}:", draw.pick(&self.user_ids));
        let (start, mark) =
            (*draw.pick(&[&*owner, &owner, "team:a", "team:b", "pub", "x"]), format!("mark{}z", self.documents.len()));
        let document = Document {
            collection: COLLECTIONS[draw.index(COLLECTIONS.len())],
            key: format!("{start}{mark}"),
            author,
            asked: now,
            answered: None,
        };
        let path = format!("/api/documents/{}", document.name());
        self.documents.push(document);
        (path, mark)
    }

    pub(super) fn note_answer(&mut self, mark: &str, now: Instant) {
        marks(mark.as_bytes()).into_iter().for_each(|number| self.documents[number].answered = Some(now));
    }

    pub(super) fn any_path(&self, draw: &mut Draw) -> String {
        format!("/api/documents/{}", draw.pick(&self.documents).name())
    }

    /// The documents in `bytes` that the holder could not read at any time while it received them.
    pub(super) fn forbidden_in(&self, bytes: &[u8], holder: Holder, during: Range<Instant>) -> Vec<String> {
        let is_forbidden = |document: &&Document| {
            let was_in_force = |period: &Period| {
                period.from <= during.end
                    && period.until.is_none_or(|until| document.asked <= until && during.start <= until)
            };
            !self.allows(holder, document, false, was_in_force)
        };
        self.marked(bytes).filter(is_forbidden).map(Document::name).collect()
    }

    /// The documents in `bytes` that are outside the final grants. A leaf may keep its own refused writes.
    pub(super) fn lost_in(&self, bytes: &[u8], holder: Holder) -> Vec<String> {
        let is_lost =
            |document: &&Document| document.author != Some(holder) && !self.may_read_at_last(holder, document);
        self.marked(bytes).filter(is_lost).map(Document::name).collect()
    }

    pub(super) fn readable_among(&self, names: &BTreeSet<String>, holder: Holder) -> BTreeSet<String> {
        let readable = self.documents.iter().filter(|document| self.may_read_at_last(holder, document));
        readable.map(Document::name).filter(|name| names.contains(name)).collect()
    }

    pub(super) fn written_without_right(&self, names: &BTreeSet<String>) -> Vec<String> {
        let is_forbidden = |document: &&Document| {
            let Some(author) = document.author else { return false };
            // A leaf sends its write at some later time.
            let latest = document.answered.filter(|_| !matches!(author, Holder::Leaf(_)));
            let was_in_force = |period: &Period| {
                latest.is_none_or(|at| period.from <= at) && period.until.is_none_or(|until| document.asked <= until)
            };
            !self.allows(author, document, true, was_in_force)
        };
        self.documents.iter().filter(is_forbidden).map(Document::name).filter(|name| names.contains(name)).collect()
    }

    pub(super) fn is_first_report(&mut self, node: usize, what: &str) -> bool {
        self.reported.insert((node, what.split(" to /").next().unwrap_or(what).to_owned()))
    }

    fn marked(&self, bytes: &[u8]) -> impl Iterator<Item = &Document> {
        marks(bytes).into_iter().filter_map(|number| self.documents.get(number))
    }

    fn may_read_at_last(&self, holder: Holder, document: &Document) -> bool {
        self.allows(holder, document, false, |period| period.until.is_none())
    }

    fn allows(&self, holder: Holder, document: &Document, writes: bool, counts: impl Fn(&Period) -> bool) -> bool {
        let (Holder::Session(user) | Holder::Token(user) | Holder::Leaf(user)) = holder;
        let matches = |rule: &Rule| {
            let is_in_collection = match rule.pattern.split_once('*') {
                Some((start, _)) => document.collection.starts_with(start),
                None => document.collection == rule.pattern,
            };
            let key = document.key.replace(&self.user_ids[user], "{user_id}");
            is_in_collection && key.starts_with(rule.prefix) && (rule.writes || !writes)
        };
        let gives =
            |source| self.periods[&source].iter().any(|period| counts(period) && period.rules.iter().any(matches));
        gives(Source::Role(user)) && (holder == Holder::Session(user) || gives(Source::Tokens(user)))
    }
}

impl Document {
    fn name(&self) -> String {
        format!("{}/{}", self.collection, self.key)
    }
}

fn marks(bytes: &[u8]) -> BTreeSet<usize> {
    String::from_utf8_lossy(bytes)
        .split("mark")
        .skip(1)
        .filter_map(|rest| rest.split_once('z')?.0.parse().ok())
        .collect()
}
