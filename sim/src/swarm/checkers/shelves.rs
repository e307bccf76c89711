//! Checks that schemas and quotas refuse the right writes, and no others.
//!
//! The test documents are called *shelves*. Their schema requires a small number `n`, and limits the length of the
//! array `tags`. Their quotas limit the number and the bytes of all shelves together.
//!
//! - A server or leaf must refuse a write that adds a violation of the schema, and name the field.
//! - A server must refuse a write that raises the usage above a quota. Leaves do not check quotas.
//! - A single server never holds shelves that break either rule, whatever its leaves push.
//!
//! Merges can break both rules, so a write is judged by what its machine held. The client lists the shelves there
//! `before` and `after` the write. An unexpected response is a *breach*, or is *excused* if those lists may not show
//! what the machine held in between.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use super::{LOST_DISK, Promise, Verdicts, at_ms};
use crate::swarm::history::History;
use crate::swarm::history::shelves::{BYTES_MAX, DELETABLE, DOCUMENTS_MAX, NUMBER_MAX, ShelfWrite, Shelves, TAGS_MAX};
use crate::swarm::scenario::{SET_UP_MS, Swarm};

/// The lists before and after a write are this close to it.
const LISTS_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for write in &history.shelf_writes {
        let is_refused_by_schema = refused_field(write).is_some();
        let is_refused_by_quota = refusing_quota(write).is_some();
        let has_other_error = write.status >= 300 && !is_refused_by_schema && !is_refused_by_quota;
        if has_other_error {
            continue;
        }

        check_schema(history, write, verdicts);
        if !is_refused_by_schema && !swarm.is_leaf(write.step.node) {
            check_quota(history, write, verdicts);
        }
    }

    if swarm.servers().count() == 1 && history.losses.is_empty() {
        check_single_server(swarm, history, verdicts);
    }
}

/// A single server checks each write and each push against all that it holds, so no merge can break a rule.
fn check_single_server(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let (Some(end), Some(shelves)) = (history.settled(), &history.final_shelves) else { return };
    let server = swarm.first_server();
    let what = format!("the only server holds {:?}", shelves.documents);

    let are_valid = shelves.documents.values().all(|(_, value)| violations(Some(value)).is_empty());
    verdicts.judge(Promise::Schemas, are_valid, None, end.at, server, &what);

    // The permission to edit documents lifts the quota of a leaf's user, and so does a grant for all collections.
    let mut grants = swarm.steps.iter().flat_map(|step| &step.grants);
    if swarm.settings.grants && !grants.any(|grant| grant.writes && grant.pattern == "*") {
        let usage = Usage::of(shelves.documents.iter().map(|(key, (_, value))| (key, value)));
        let fits = usage.documents <= DOCUMENTS_MAX && usage.bytes <= BYTES_MAX;
        verdicts.judge(Promise::Quotas, fits, None, end.at, server, &what);
    }
}

fn check_schema(history: &History, write: &ShelfWrite, verdicts: &mut Verdicts) {
    let new_violations = &violations(write.wanted.as_ref()) - &violations(old_value(write));
    let is_correct = match refused_field(write) {
        Some(refused) => new_violations.iter().any(|(field, _)| *field == refused),
        None => new_violations.is_empty(),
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
    let ShelfWrite { step, before, after, .. } = write;
    let refused = refusing_quota(write);
    let exceeded = exceeded_quotas(write);
    let is_correct = match refused {
        Some(quota) => exceeded.contains(&quota),
        None => exceeded.is_empty(),
    };

    // Clients delete only the shelf `DELETABLE`. It alone can have used the quota without showing in either list.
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
    let mut losses = history.losses.iter().filter(|loss| loss.node == step.node && loss.until <= *at + LISTS_WITHIN);
    // The disk may have changed between the lists, or may lack the schema and the quota of the setup.
    if losses.any(|loss| *at <= loss.until + LISTS_WITHIN || loss.since < at_ms(SET_UP_MS)) {
        verdicts.excuse(promise, LOST_DISK);
    } else {
        let what = format!("{} = {wanted:?} gets {status} {body} beside {:?}", step.key, before.documents);
        verdicts.breach(promise, *at, step.node, &what);
    }
}

/// The field that the response names, if the schema has refused the write.
fn refused_field(write: &ShelfWrite) -> Option<&str> {
    write.body["field"].as_str()
}

/// The quota that the response names, if one has refused the write.
fn refusing_quota(write: &ShelfWrite) -> Option<&str> {
    write.body["quota"].as_str()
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

impl Usage {
    fn of<'a>(shelves: impl Iterator<Item = (&'a String, &'a Value)>) -> Self {
        let mut usage = Self::default();
        for (key, value) in shelves {
            usage.documents += 1;
            usage.bytes += key.len() + value.to_string().len();
        }
        usage
    }
}

/// The usage of the whole collection if the write's shelf has the value `own`.
fn usage_with(write: &ShelfWrite, own: Option<&Value>) -> Usage {
    let others = others(&write.before, &write.step.key).map(|(key, (_, value))| (key, value));
    Usage::of(others.chain(own.map(|value| (&write.step.key, value))))
}
