//! Clients create, start, move, stop and delete spaces, and remove containers without telling the servers.
//!
//! A step's key is the name of a space. Its *mark* is any number, which makes the action's choices:
//!
//! | Action | The mark selects | The mark without its last digit selects |
//! |---|---|---|
//! | `create_space` | the server whose zone gets the space | whether only that zone holds its record |
//! | `start_space` | the server of that zone that runs it | |
//! | `set_audience` | the audience | the web port |

use serde_json::{Value, json};

use super::administration::{RETRY_INTERVAL, call, create, creation, select};
use super::set_up::PASSWORD;
use super::{Client, text};
use crate::harness::site::Order;
use crate::harness::{Answer, ContainerEvent, Request, TOKEN, rows};
use crate::swarm::history::administration::{ADMIN_ROLE, Call, FinalSpace, SpaceView, WEB_PORTS};
use crate::swarm::scenario::{Step, Verb};

const AUDIENCES: [&str; 4] = ["private", "shared", "users", "public"];
/// One space in four is resident.
const RESIDENT: [bool; 4] = [false, false, false, true];

/// Carries out a step. It skips one whose space, owner or template no earlier step has created.
pub(super) async fn act(client: &Client, step: &Step) {
    if step.action == Verb::PrepareSpaces {
        prepare(client, step).await;
    } else if step.action == Verb::CreateSpace {
        create_space(client, step).await;
    } else if let Some(creation) = creation(client, step, Verb::CreateSpace) {
        change(client, step, &creation).await;
    }
}

async fn prepare(client: &Client, step: &Step) {
    // The role Admin includes Share Spaces, without which all web ports are private.
    let owner = json!({ "password": PASSWORD, "roles": [ADMIN_ROLE] });
    create_with_retries(client, step, "user", "username", owner).await;

    let ports = WEB_PORTS.map(|port| json!({ "port": port, "protocol": "http" }));
    let template = json!({ "job": "image: box:1\n", "ports": ports });
    create_with_retries(client, step, "template", "name", template).await;
}

/// Retries until the faults end. Each attempt has a new name, because only the response may have been lost.
async fn create_with_retries(client: &Client, step: &Step, kind: &str, name_field: &str, mut body: Value) {
    let mut attempt = 0_u32;
    while client.now() < client.swarm.scenario.quiet_at() {
        body[name_field] = format!("{}{attempt}", step.key).into();
        if create(client, step, kind, TOKEN, body.clone()).await {
            return;
        }
        attempt += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The id that [`prepare`] has received in this field of a response.
fn prepared_id(client: &Client, field: &str) -> Option<String> {
    let history = client.history.lock();
    history
        .administration
        .calls_to(Verb::PrepareSpaces)
        .find_map(|call| call.response[field].as_str().map(str::to_owned))
}

async fn create_space(client: &Client, step: &Step) {
    let Some(owner) = prepared_id(client, "user_id") else { return };
    let Some(template) = prepared_id(client, "template_id") else { return };

    let servers: Vec<usize> = client.swarm.servers().collect();
    let zone = &client.swarm.scenario.nodes[select(step.mark, &servers)].zone;
    let resident = select(step.mark / 10, &RESIDENT);
    let space =
        json!({ "name": step.key, "template_id": template, "user_id": owner, "zone": zone, "resident": resident });
    create(client, step, "space", TOKEN, space).await;
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest change no space")]
async fn change(client: &Client, step: &Step, creation: &Call) {
    let id = &creation.id;
    let (method, route, body) = match step.action {
        Verb::StartSpace => ("POST", "/start", json!({ "node": host_name(client, step, creation) })),
        Verb::StopSpace => ("POST", "/stop", json!({})),
        Verb::DeleteSpace => ("DELETE", "", json!({})),
        Verb::SetAudience => {
            let port = select(step.mark / 10, &WEB_PORTS);
            ("PUT", "/web-ports", json!({ "port": port, "audience": select(step.mark, &AUDIENCES) }))
        }
        Verb::RemoveContainer => return remove_container(client, step.node, id).await,
        _ => unreachable!("{step:?} changes no space"),
    };
    call(client, step, id, method, &format!("/api/spaces/{id}{route}"), body).await;
}

/// The server that the step asks to run the space.
fn host_name<'a>(client: &'a Client, step: &Step, creation: &Call) -> &'a str {
    let in_zone = client.swarm.scenario.nodes.iter().filter(|node| creation.request["zone"] == node.zone);
    let names: Vec<&str> = in_zone.map(|node| node.name.as_str()).collect();
    select(step.mark, &names)
}

/// Removes the space's container if this server reports that it runs it. The server must not create it again.
async fn remove_container(client: &Client, node: usize, id: &str) {
    let Ok(Some(SpaceView { state, host, generation, .. })) = read_view(client, node, id).await else { return };
    if state != "running" || host != client.swarm.scenario.nodes[node].name {
        return;
    }

    if client.carry_out(Order::RemoveContainer { node, space_id: id.to_owned(), generation }).await {
        let removal = ContainerEvent { at: client.now(), node, space_id: id.to_owned(), generation };
        client.history.lock().administration.removals.push(removal);
    }
}

/// Reads a space on each server that should hold its record, and then looks into all container runtimes.
pub(super) async fn read(client: &Client, creation: &Call) -> FinalSpace {
    let Call { id, request, .. } = creation;
    let servers = client.swarm.living_servers();
    let mut space = FinalSpace::default();
    for &node in &servers {
        if request["resident"] == false || request["zone"] == client.swarm.scenario.nodes[node].zone {
            space.views.insert(node, read_view(client, node, id).await);
        }
    }

    for node in servers {
        let resources = client.site.resources(node, id);
        space.running.extend(resources.running.iter().map(|generation| (node, *generation)));
        if resources.has_any {
            space.holders.push(node);
        }
    }
    space
}

async fn read_view(client: &Client, node: usize, id: &str) -> Result<Option<SpaceView>, String> {
    let request = Request::get(&format!("/api/spaces/{id}"));
    let Answer { status, body, .. } = client.ask(node, &request).await?;
    match status {
        200 => Ok(Some(SpaceView {
            state: text(&body["state"]),
            host: text(&body["node_hostname"]),
            generation: body["generation"].as_u64().unwrap_or_default(),
            audiences: rows(&body["web_ports"]).map(|port| text(&port["audience"])).collect(),
        })),
        // With 421, the server knows of a resident space but lacks its record.
        404 | 421 => Ok(None),
        _ => Err(format!("{status} {body}")),
    }
}
