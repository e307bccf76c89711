//! After the final state: the operator applies the edits that servers list as unplaced, and leaves as refused.

use std::time::Duration;

use serde_json::json;

use super::writes::MERGE_PATCH;
use super::{Client, reads};
use crate::harness::{Request, path};
use crate::scenario::Target;
use crate::swarm::history::marks::LATER;
use crate::swarm::history::{Application, FinalState, ListedEdit};
use crate::swarm::scenario::LEASES;

/// A leaf has sent an edit within this time, and has heard whether the cluster refuses it.
const SYNCS_WITHIN: Duration = Duration::from_millis(700);
const ENTRIES_MAX: usize = 12;

pub(super) async fn apply_listed(client: &Client, end: &FinalState) {
    if !client.swarm.settings.applies {
        return;
    }

    for entry in end.listed.iter().take(ENTRIES_MAX) {
        let mut steps = client.swarm.steps.iter().filter(|step| step.action.is_write());
        if let Some(step) = steps.find(|step| entry.has_same_document(step)) {
            apply(client, entry, &step.target()).await;
        }
    }
}

/// Records nothing if the machine refuses.
async fn apply(client: &Client, entry: &ListedEdit, target: &Target) -> Option<()> {
    let ListedEdit { node, number, .. } = *entry;
    let read = reads::request_for(target);
    let before = reads::state(client, node, &read).await.ok()?;

    // The entry's number serves as a coin toss.
    let later = Request::json("PATCH", &path(target), &json!({ LATER: true })).with("content-type", MERGE_PATCH);
    let may_write = number % 2 == 1 && before.exists() && target.collection != LEASES;
    let has_later_write = may_write && client.send(node, &later).await.is_ok();

    let list = if client.swarm.is_leaf(node) { "leaf/refused" } else { "cluster/unplaced" };
    client.send(node, &Request::empty("POST", &format!("/api/{list}/{number}/apply"))).await.ok()?;
    tokio::time::sleep(SYNCS_WITHIN).await;

    let after = reads::lookup(client, node, target, &read).await;
    client.history.lock().applications.push(Application { entry: entry.clone(), before, has_later_write, after });
    Some(())
}
