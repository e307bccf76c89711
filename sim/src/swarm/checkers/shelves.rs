//! A machine refuses exactly the writes that add a violation of the schema, and names the field. A server refuses
//! exactly those that raise a number above its quota. Each goes by what it holds, whatever merges have done.
//!
//! The documents called *shelves* have a schema and a quota.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{LOST_DISK, Promise, Verdicts};
use crate::swarm::history::History;
use crate::swarm::history::shelves::{BYTES_MAX, DELETABLE, DOCUMENTS_MAX, NUMBER_MAX, ShelfWrite, Shelves, TAGS_MAX};
use crate::swarm::scenario::Swarm;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for write in &history.shelf_writes {
        let breaks_schema = write.body["field"].is_string();
        let breaks_quota = write.body["quota"].is_string();
        let has_other_error = write.status >= 300 && !breaks_schema && !breaks_quota;
        if has_other_error {
            continue;
        }

        check_schema(history, write, verdicts);
        if !breaks_schema && !swarm.is_leaf(write.step.node) {
            check_quota(history, write, verdicts);
        }
    }
}

fn check_schema(history: &History, write: &ShelfWrite, verdicts: &mut Verdicts) {
    let added = &violations(write.wanted.as_ref()) - &violations(old_value(write));
    let is_correct = match write.body["field"].as_str() {
        Some(refused) => added.iter().any(|(field, _)| *field == refused),
        None => added.is_empty(),
    };

    if is_correct {
        verdicts.hold(Promise::Schemas);
    } else if !write.before.has_schema || !write.after.has_schema {
        verdicts.excuse(Promise::Schemas, "the schema had not arrived");
    } else {
        breach_unless_lost(history, write, Promise::Schemas, verdicts);
    }
}

fn check_quota(history: &History, write: &ShelfWrite, verdicts: &mut Verdicts) {
    let ShelfWrite { step, before, body, after, .. } = write;
    let refused = body["quota"].as_str();
    let exceeded = exceeded_quotas(write);
    let is_correct = match refused {
        Some(quota) => exceeded.contains(&quota),
        None => exceeded.is_empty(),
    };

    // A client can create and delete the deletable shelf between the two lists.
    let may_hide_change = refused.is_some() && step.key != DELETABLE && !before.documents.contains_key(DELETABLE);
    let has_changed = !others(before, &step.key).eq(others(after, &step.key));

    if is_correct {
        verdicts.hold(Promise::Quotas);
    } else if has_changed || may_hide_change {
        verdicts.excuse(Promise::Quotas, "another shelf may have changed");
    } else {
        breach_unless_lost(history, write, Promise::Quotas, verdicts);
    }
}

/// Records a wrong response, which only a lost disk of the same machine can still excuse.
fn breach_unless_lost(history: &History, write: &ShelfWrite, promise: Promise, verdicts: &mut Verdicts) {
    let ShelfWrite { step, at, before, wanted, status, body, .. } = write;
    if history.losses.iter().any(|loss| loss.node == step.node && loss.since <= *at) {
        verdicts.excuse(promise, LOST_DISK);
    } else {
        let what = format!("{} = {wanted:?} gets {status} {body} beside {:?}", step.key, before.documents);
        verdicts.breach(promise, *at, step.node, &what);
    }
}

fn old_value(write: &ShelfWrite) -> Option<&Value> {
    write.before.documents.get(&write.step.key).map(|(_, value)| value)
}

/// The key, the etag and the value of each shelf except `own`.
fn others<'a>(shelves: &'a Shelves, own: &str) -> impl Iterator<Item = (&'a String, &'a (String, Value))> {
    shelves.documents.iter().filter(move |(key, _)| *key != own)
}

/// The pointers of the fields that violate the schema, each with the rule that it breaks.
fn violations(shelf: Option<&Value>) -> BTreeSet<(&'static str, &'static str)> {
    let Some(shelf) = shelf else { return BTreeSet::new() };
    let broken = [
        shelf.get("n").is_none().then_some(("/n", "missing")),
        (shelf["n"].as_u64() > Some(NUMBER_MAX)).then_some(("/n", "large")),
        (shelf["tags"].as_array().map(Vec::len) > Some(TAGS_MAX)).then_some(("/tags", "long")),
    ];
    broken.into_iter().flatten().collect()
}

/// The names of the quotas that forbid the write. If merges have exceeded a quota, a write may keep that usage.
fn exceeded_quotas(write: &ShelfWrite) -> Vec<&'static str> {
    let old = usage_with(write, old_value(write));
    let new = usage_with(write, write.wanted.as_ref());

    let mut exceeded = Vec::new();
    if new.documents > DOCUMENTS_MAX.max(old.documents) {
        exceeded.push("documents");
    }
    if new.bytes > BYTES_MAX.max(old.bytes) {
        exceeded.push("bytes");
    }
    exceeded
}

/// What counts against the quotas.
#[derive(Default)]
struct Usage {
    documents: usize,
    bytes: usize,
}

/// The usage of the whole collection if the write's shelf has the value `own`.
fn usage_with(write: &ShelfWrite, own: Option<&Value>) -> Usage {
    let others = others(&write.before, &write.step.key).map(|(key, (_, value))| (key, value));
    let own = own.map(|value| (&write.step.key, value));

    let mut usage = Usage::default();
    for (key, value) in others.chain(own) {
        usage.documents += 1;
        usage.bytes += key.len() + value.to_string().len();
    }
    usage
}
