//! Lists the values that lose a conflict in an old log, so that an unplaced edit does not hide them.
//!
//! An entry shows the document as JSON, with one value for each field. Suppose that `city` has the conflict of
//! `"Leeds"` and `"York"` in the old log, and that `"York"` wins. If the document is listed, one entry has it with
//! `"York"`, and another entry before that has the same document with `"Leeds"`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::documents::{Conflict, exact, pointer_tokens};

/// The JSON pointer of each conflict, with its losers as JSON text. Stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Losers(Vec<(String, Vec<String>)>);

impl Losers {
    /// Takes the losers of the nodes that are `is_selected`, unless the `known` conflicts have them too.
    pub(crate) fn new(conflicts: &[Conflict], known: &[Conflict], is_selected: impl Fn(&str) -> bool) -> Self {
        let mut all = Vec::new();
        for Conflict { pointer, values } in conflicts {
            let Some((winner, losers)) = values.split_first() else { continue };
            let known = known.iter().filter(|known| known.pointer == *pointer).flat_map(|known| &known.values);
            let mut shown: Vec<&Value> = known.chain([winner]).map(|side| &side.value).collect();

            let mut texts = Vec::new();
            for loser in losers {
                if is_selected(&loser.node) && !shown.contains(&&loser.value) {
                    shown.push(&loser.value);
                    texts.push(loser.value.to_string());
                }
            }
            if !texts.is_empty() {
                all.push((pointer.clone(), texts));
            }
        }
        Self(all)
    }

    /// The winners of the same conflicts, as far as their nodes are selected.
    pub(crate) fn winners(&self, conflicts: &[Conflict], is_selected: impl Fn(&str) -> bool) -> Self {
        let mut all = Vec::new();
        for Conflict { pointer, values } in conflicts {
            if let Some(winner) = values.first().filter(|winner| is_selected(&winner.node))
                && self.0.iter().any(|(own, _)| own == pointer && !pointer.ends_with("/-"))
            {
                all.push((pointer.clone(), vec![winner.value.to_string()]));
            }
        }
        Self(all)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps only the conflicts inside these fields.
    pub(super) fn retain_within(&mut self, fields: &[String]) {
        self.0.retain(|(pointer, _)| fields.iter().any(|field| is_within(pointer, field)));
    }

    /// Copies of `value` that together show each loser: one with the first loser of each conflict, and so on.
    pub(crate) fn versions(&self, value: &Value) -> impl Iterator<Item = Value> {
        let count = self.0.iter().map(|(_, losers)| losers.len()).max().unwrap_or(0);
        (0..count).flat_map(move |rank| self.versions_of_rank(value, rank))
    }

    /// A loser replaces the conflicts inside its winner, so those get a further version.
    fn versions_of_rank(&self, value: &Value, rank: usize) -> Vec<Value> {
        let mut versions: Vec<(Value, Vec<&str>)> = Vec::new();
        for (pointer, losers) in &self.0 {
            let Some(loser) = losers.get(rank).and_then(|json| exact::value(json)) else { continue };
            let is_replaced = |outer: &&str| outer.len() < pointer.len() && is_within(pointer, outer);
            let free = versions.iter().position(|(_, shown)| !shown.iter().any(is_replaced));
            let index = free.unwrap_or(versions.len());
            if free.is_none() {
                versions.push((value.clone(), Vec::new()));
            }

            let (version, shown) = &mut versions[index];
            show(version, pointer, loser);
            shown.push(pointer);
        }
        versions.into_iter().map(|(version, _)| version).collect()
    }
}

/// Whether a JSON pointer is `outer`, or leads into it.
pub(super) fn is_within(pointer: &str, outer: &str) -> bool {
    pointer.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Puts a loser in the place of its winner. A removed element has none, and goes to the end of its array.
fn show(document: &mut Value, pointer: &str, loser: Value) {
    let (parent, _) = pointer.rsplit_once('/').unwrap_or_default();
    let last = pointer_tokens(pointer).and_then(|mut tokens| tokens.pop()).unwrap_or_default();
    match document.pointer_mut(parent) {
        Some(Value::Object(fields)) => drop(fields.insert(last, loser)),
        Some(Value::Array(elements)) => match last.parse().ok().and_then(|index: usize| elements.get_mut(index)) {
            Some(element) => *element = loser,
            None => elements.push(loser),
        },
        Some(Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_)) | None => {}
    }
}
