//! Document lists, view hashes, sync status and queue depths agree with a server's actual state.

use std::collections::BTreeSet;

use knot_engine::membership::{Member, Status};
use knot_engine::{ClusterId, Queue};

use super::{Context, Invariant};

const PAGE_KEYS: usize = 3;
/// The queues that need not drain: streams stay open, and an orphan's dependencies may never arrive.
const NEED_NOT_DRAIN: [&str; 4] = ["sessions", "runs", "orphans", "orphan_bytes"];

/// Checks that the full, paged and prefix listings give `keys`. `list` takes a prefix, the key after which to start,
/// and a limit.
pub(crate) fn check_list(
    cx: &mut Context<'_>,
    node: usize,
    collection: &str,
    keys: &BTreeSet<&str>,
    list: impl Fn(&str, Option<&str>, usize) -> Vec<String>,
) {
    let expected: Vec<&str> = keys.iter().copied().collect();

    let mut paged: Vec<String> = Vec::new();
    loop {
        let page = list("", paged.last().map(String::as_str), PAGE_KEYS);
        let is_last = page.len() < PAGE_KEYS;
        paged.extend(page);
        if is_last || paged.len() > expected.len() {
            break;
        }
    }

    let prefix = expected.last().map(|key| &key[..key.len().min(2)]).unwrap_or_default();
    let with_prefix: Vec<&str> = expected.iter().copied().filter(|key| key.starts_with(prefix)).collect();

    for (what, listed, expected) in [
        ("at once", list("", None, usize::MAX), &expected),
        ("in pages", paged, &expected),
        (prefix, list(prefix, None, usize::MAX), &with_prefix),
    ] {
        if listed != *expected {
            cx.report(Invariant::ViewsAgree, node, || {
                format!("{collection} is listed as {listed:?} ({what}), and has {expected:?}")
            });
        }
    }
}

/// Compares a collection's reported size with the documents that reads have `shown`. An empty collection must not be
/// listed.
pub(crate) fn check_collection(
    cx: &mut Context<'_>,
    node: usize,
    collection: &str,
    shown: usize,
    counted: Option<usize>,
) {
    if counted.unwrap_or(0) != shown || counted == Some(0) {
        cx.report(Invariant::ViewsAgree, node, || {
            format!("{collection} has {shown} documents, but reports {counted:?}")
        });
    }
}

/// All servers must have the same cluster id.
pub(crate) fn check_clusters(cx: &mut Context<'_>, clusters: &[(usize, ClusterId)]) {
    let Some(((first, cluster), others)) = clusters.split_first() else { return };
    if let Some((node, other)) = others.iter().find(|(_, other)| other != cluster) {
        cx.report(Invariant::ViewsAgree, *node, || {
            format!("belongs to cluster {other:?}, but n{first} to {cluster:?}")
        });
    }
}

/// Reports a server that does not see its peers as in sync. `behind` is one such peer, if known.
pub(crate) fn report_out_of_sync(cx: &mut Context<'_>, node: usize, behind: Option<usize>) {
    cx.report(Invariant::ViewsAgree, node, || match behind {
        Some(other) => format!("does not see n{other} as in sync"),
        None => "does not see all peers as in sync".to_owned(),
    });
}

/// One server's member table, sorted by id, and its hash.
#[derive(Debug)]
pub(crate) struct MemberTable {
    pub(crate) node: usize,
    pub(crate) members: Vec<Member>,
    pub(crate) hash: u64,
}

/// Equal member tables must have equal hashes, which are not zero.
pub(crate) fn check_view_hashes(cx: &mut Context<'_>, tables: &[MemberTable]) {
    let Some((first, others)) = tables.split_first() else { return };
    for table in others {
        let is_equal = first.members.len() == table.members.len()
            && first.members.iter().zip(&table.members).all(|(one, other)| is_same(one, other));
        if is_equal && (first.hash != table.hash || first.hash == 0) {
            cx.report(Invariant::ViewsAgree, table.node, || {
                format!(
                    "has the same member table as n{}, but their hashes are {:x} and {:x}",
                    first.node, table.hash, first.hash
                )
            });
        }
    }
}

/// An idle server has empty queues and knows that its data is replicated.
pub(crate) fn check_at_rest(cx: &mut Context<'_>, node: usize, queues: &[Queue], held_elsewhere: bool) {
    for queue in queues.iter().filter(|queue| queue.depth > 0 && !NEED_NOT_DRAIN.contains(&queue.name)) {
        cx.report(Invariant::ViewsAgree, node, || format!("is idle, but {} holds {}", queue.name, queue.depth));
    }
    if !held_elsewhere {
        cx.report(Invariant::ViewsAgree, node, || "does not see its data as replicated".to_owned());
    }
}

/// Suspects never compare equal. A restarted server lists the live members of its previous run as suspects, and
/// leaves them out of its hash until it hears of them.
fn is_same(one: &Member, other: &Member) -> bool {
    let compared_fields = |member: &Member| {
        let record = &member.record;
        (record.node, record.boot, record.incarnation, member.status, member.durable)
    };
    one.status != Status::Suspect && compared_fields(one) == compared_fields(other)
}
