//! Asks what `knot status` and `knot wait --in-sync` ask, and then looks whether it is so.

use std::time::Duration;

use knot_engine::Instant;
use serde_json::{Value, json};

use super::{Client, reads};
use crate::blackbox::{path, rows};
use crate::swarm::history::Claim;
use crate::swarm::scenario::Step;

/// `None` if the machine does not answer.
pub(super) async fn compare(client: &Client, step: Step) -> Option<()> {
    let (swarm, sent, target) = (&client.swarm, client.now(), step.target());
    let peers = if swarm.is_leaf(step.node) {
        let status = client.get(step.node, "/api/leaf").await.ok().filter(|status| status["connected"] == true)?;
        let name = status["server"].as_str()?.strip_prefix("http://")?.split(':').next();
        let agreed = (status["synced"] == true).then_some(&status["agreed_ms_ago"]);
        json!([{ "name": name, "agreed_ms_ago": agreed, "confirmed_ms_ago": status["confirmed_ms_ago"] }])
    } else {
        client.get(step.node, "/api/cluster/sync").await.ok()?["peers"].take()
    };
    let claim = |peer: &Value| {
        let node = swarm.holders(&target).into_iter().find(|node| peer["name"] == swarm.stage.nodes[*node].name)?;
        let ms_ago = ["agreed_ms_ago", "confirmed_ms_ago"].iter().filter_map(|field| peer[field].as_u64()).min()?;
        let agreed = sent.since(Instant::ZERO).checked_sub(Duration::from_millis(ms_ago))?;
        Some((node, Instant::ZERO + agreed))
    };
    for (peer, agreed) in rows(&peers).filter_map(claim).collect::<Vec<_>>() {
        let look = reads::look(client, peer, &target, &reads::request_for(&target)).await;
        client.history.get().claims.push(Claim { step: step.clone(), agreed, look });
    }
    Some(())
}

pub(super) async fn count_trimmed(client: &Client, step: Step) -> Option<()> {
    let (sent, path) = (client.now(), format!("{}/history?limit=1", path(&step.target())));
    let start = client.get(step.node, &path).await.ok()?["start"].as_u64()?;
    client.history.get().trimmed.push((step, sent, start));
    Some(())
}
