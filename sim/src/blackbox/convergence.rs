//! Waits until the servers agree on their members and on the digests of their scopes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;

use super::request::{Answer, Request};
use super::{Findings, Transport, living, retention};
use crate::checker::settle_bound;
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The entries of `scopes` in a server's status, by a label such as `global` or `zone:gb`.
type Scopes = BTreeMap<String, Value>;

/// Polls the servers until they have converged. Returns the time since `quiet`, or the difference that remains.
pub(super) async fn settle<R: Transport>(
    transport: &R,
    scenario: &Scenario,
    findings: &Shared<Findings>,
    quiet: Instant,
) -> Result<Duration, String> {
    let deadline = quiet + settle_bound(scenario.nodes.len());
    while let Err(difference) = check_settled(transport, scenario, findings).await {
        if transport.now() >= deadline {
            return Err(difference);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(transport.now().since(quiet))
}

/// Fails unless the servers agree. With a retention, they must also have finished their purges and replays.
async fn check_settled<R: Transport>(
    transport: &R,
    scenario: &Scenario,
    findings: &Shared<Findings>,
) -> Result<(), String> {
    compare_servers(transport, scenario).await?;
    if scenario.bounds.history_ms.is_none() {
        return Ok(());
    }

    let expired = retention::expired(transport, scenario).await?;
    findings.get().expired = Some(expired);

    // A server may have replayed edits meanwhile.
    compare_servers(transport, scenario).await
}

/// Fails with the first difference between the members or the scopes of the servers.
async fn compare_servers<R: Transport>(transport: &R, scenario: &Scenario) -> Result<(), String> {
    let living = living(scenario);
    let names: BTreeSet<&str> = living.iter().map(|node| scenario.nodes[*node].name.as_str()).collect();

    let mut views = Vec::new();
    for node in living {
        let name = scenario.nodes[node].name.as_str();
        let view = cluster_view(transport, node).await.map_err(|why| format!("{name} {why}"))?;

        // Members outside a healed core may have any status.
        let alive: BTreeSet<&str> = view.alive.iter().map(String::as_str).collect();
        let has_right_members = if scenario.core.is_empty() { alive == names } else { names.is_subset(&alive) };
        if !has_right_members {
            return Err(format!("{name} sees {alive:?} alive"));
        }
        views.push((node, view.scopes));
    }

    let labels: BTreeSet<&String> = views.iter().flat_map(|(_, scopes)| scopes.keys()).collect();
    for label in labels {
        compare_scope(scenario, &views, label)?;
    }
    Ok(())
}

/// Compares one scope on all servers that should hold it.
fn compare_scope(scenario: &Scenario, views: &[(usize, Scopes)], label: &str) -> Result<(), String> {
    let zone = label.strip_prefix("zone:");
    let holders = views.iter().filter(|(node, _)| zone.is_none_or(|zone| scenario.nodes[*node].zone == zone));
    let mut held = holders.map(|(node, scopes)| (&scenario.nodes[*node].name, scopes.get(label)));

    let Some((first, known)) = held.next() else { return Ok(()) };
    let Some((name, other)) = held.find(|(_, other)| *other != known) else { return Ok(()) };

    let describe = |scope: Option<&Value>| scope.map_or_else(|| format!("nothing in {label}"), Value::to_string);
    Err(format!("{name} has {} and {first} has {}", describe(other), describe(known)))
}

/// What one server says about the cluster.
#[derive(Debug, PartialEq)]
struct ClusterView {
    alive: Vec<String>,
    scopes: Scopes,
}

async fn cluster_view<R: Transport>(transport: &R, node: usize) -> Result<ClusterView, String> {
    let ask = async |path| match Request::get(path).ask(transport, node).await {
        Ok(Answer { status: 200, body, .. }) => Ok(body),
        Ok(Answer { status, body, .. }) => Err(format!("answers {path} with {status} {body}")),
        Err(error) => Err(format!("does not answer {path}: {error}")),
    };
    let members = ask("/api/cluster?status=alive").await?;
    let status = ask("/api/cluster/status").await?;

    let without = |what: &str, body: &Value| format!("response lacks {what}: {body}");
    Ok(ClusterView {
        alive: alive(&members).ok_or_else(|| without("the names of members", &members))?,
        scopes: scopes(&status).ok_or_else(|| without("scopes", &status))?,
    })
}

/// The names in a response of `/api/cluster?status=alive`, or `None` if it is malformed.
pub(super) fn alive(members: &Value) -> Option<Vec<String>> {
    members["data"].as_array()?.iter().map(|member| Some(member["name"].as_str()?.to_owned())).collect()
}

/// The scopes in a server's status, or `None` if it is malformed. It skips empty scopes, because servers may omit them.
pub(super) fn scopes(status: &Value) -> Option<Scopes> {
    let mut held = BTreeMap::new();
    for scope in status["scopes"].as_array()? {
        if scope["documents"].as_u64()? + scope["deleted"].as_u64()? > 0 {
            held.insert(scope["scope"].as_str()?.to_owned(), scope.clone());
        }
    }
    Some(held)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn members_and_scopes_are_parsed() {
        assert_eq!(alive(&json!({ "data": [{ "name": "a" }] })), Some(vec!["a".to_owned()]));
        for none in [json!({}), json!({ "data": {} }), json!({ "data": [{}] }), Value::Null] {
            assert_eq!(alive(&none), None, "{none}");
        }
        let scope = |documents: u64| json!({ "scope": "global", "documents": documents, "deleted": 0, "root": "00" });
        let held = scopes(&json!({ "scopes": [scope(1)] })).unwrap();
        assert_eq!(held, BTreeMap::from([("global".to_owned(), scope(1))]));
        assert_eq!(scopes(&json!({ "scopes": [scope(0)] })), Some(BTreeMap::new()), "as if it were not named");
        for none in [json!({}), json!({ "scopes": null }), json!({ "scopes": [{ "scope": "global" }] })] {
            assert_eq!(scopes(&none), None, "{none}");
        }
    }
}
