//! What the workloads of accounts and of spaces share: they record each request as a *call*, and have one audit.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::{Client, accounts, reads, spaces, text};
use crate::harness::Request;
use crate::swarm::history::administration::{AccountsView, Call, FinalViews, agreed};
use crate::swarm::scenario::{ACCOUNTS, Step, Verb};

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Allows for the repair of the records, several rounds of each host, and the pulls of images.
const SETTLES_WITHIN: Duration = Duration::from_secs(120);
/// The longest delay before servers with equal records have reassigned a duplicate name.
const RENAMES_WITHIN: Duration = Duration::from_secs(15);

/// Sends a request about the user, token or space `id` with the admin token, and records it.
pub(super) async fn call(client: &Client, step: &Step, id: &str, method: &'static str, path: &str, body: Value) {
    record(client, step, id, &Request::json(method, path, &body), body).await;
}

/// Creates a record of a kind such as `user`, with this token or session. Returns whether the server has done so.
pub(super) async fn create(client: &Client, step: &Step, kind: &str, token: &str, body: Value) -> bool {
    let request = Request::json("POST", &format!("/api/{kind}s"), &body).by(token);
    let index = record(client, step, "", &request, body).await;

    let call = &mut client.history.lock().administration.calls[index];
    if call.is_accepted() {
        call.id = text(&call.response[format!("{kind}_id")]);
    }
    call.is_accepted()
}

/// Sends a request whose body is `body`, and records it. Returns the index of the call.
pub(super) async fn record(client: &Client, step: &Step, id: &str, request: &Request, body: Value) -> usize {
    let sent = client.now();
    let call =
        Call { step: step.clone(), id: id.to_owned(), request: body, sent, answered: None, response: Value::Null };
    let index = {
        let calls = &mut client.history.lock().administration.calls;
        calls.push(call);
        calls.len() - 1
    };

    if let Ok(answer) = client.ask(step.node, request).await {
        // A crash can cut the body short, which is then a string. A creation is useless without its id.
        let is_cut_short = answer.status == 201 && !answer.body.is_object();
        let call = &mut client.history.lock().administration.calls[index];
        if answer.status < 500 && !is_cut_short {
            call.answered = Some((client.now(), answer.status));
        }
        call.response = answer.body;
    }
    index
}

/// One of the calls in which `verb` has created something under the step's key. The step's mark selects it.
pub(super) fn creation(client: &Client, step: &Step, verb: Verb) -> Option<Call> {
    let history = client.history.lock();
    let calls = history.administration.calls_to(verb);
    let created: Vec<&Call> = calls.filter(|call| call.step.key == step.key && !call.id.is_empty()).collect();
    if created.is_empty() { None } else { Some(select(step.mark, &created).clone()) }
}

/// The choice that any number selects. There must be at least one.
pub(super) fn select<T: Copy>(number: u32, choices: &[T]) -> T {
    choices[number as usize % choices.len()]
}

/// Polls the accounts and each space until they have settled or the time is up, and records the last views.
///
/// A view must be the same in two polls, because the replay of a late edit can still follow the first.
pub(super) async fn audit(client: &Client) {
    let swarm = &client.swarm;
    if !swarm.steps.iter().any(Step::is_administration) {
        return;
    }

    // Only the audit of a plain scenario has compared the servers' own records already.
    let accounts_deadline = client.now() + if swarm.is_plain { RENAMES_WITHIN } else { SETTLES_WITHIN };
    let deadline = client.now() + SETTLES_WITHIN;
    let mut awaits_accounts = swarm.steps.iter().any(|step| step.collection == ACCOUNTS);
    let mut awaited_spaces: Vec<Call> = client
        .history
        .lock()
        .administration
        .calls_to(Verb::CreateSpace)
        .filter(|call| call.is_accepted())
        .cloned()
        .collect();

    let mut end = FinalViews::default();
    while (awaits_accounts || !awaited_spaces.is_empty()) && client.now() < deadline {
        sleep(RETRY_INTERVAL).await;
        let is_idle = read_listed(client, &mut end.listed).await;

        if awaits_accounts {
            let views = accounts::read(client).await;
            let is_settled =
                is_idle && views == end.accounts && agreed(&views).is_ok_and(AccountsView::has_unique_names);
            awaits_accounts = !is_settled && client.now() < accounts_deadline;
            end.accounts = views;
        }

        for creation in std::mem::take(&mut awaited_spaces) {
            let space = spaces::read(client, &creation).await;
            let is_settled = is_idle && end.spaces.get(&creation.id) == Some(&space) && space.is_settled(swarm);
            end.spaces.insert(creation.id.clone(), space);
            if !is_settled {
                awaited_spaces.push(creation);
            }
        }
    }
    client.history.lock().administration.end = Some(end);
}

/// Adds the documents with unplaced edits to `listed`. Returns whether all servers have finished their replays.
async fn read_listed(client: &Client, listed: &mut BTreeSet<String>) -> bool {
    for node in client.swarm.living_servers() {
        let Ok(entries) = reads::unplaced(client, node).await else { return false };
        if entries.iter().any(|entry| entry["reason"] == "pending") {
            return false;
        }
        listed.extend(entries.iter().map(|entry| text(&entry["document"])));
    }
    true
}
