//! A node that lacks a write waits for each causal token that the manual says covers it, until the write arrives.
//!
//! A client writes one document on a partitioned node, and then carries its token through many writes elsewhere.

use knot_engine::causal::CausalToken;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::seal::{ClusterKey, KeyRing};
use serde_json::json;

use crate::cluster::Cluster;
use crate::components::Checked;
use crate::disk::Disk;
use crate::draw::Draw;

/// A token covers this many of the latest documents.
const LATEST_COVERED: u64 = 16;
/// This node lacks the write.
const BEHIND: usize = 0;
const AUTHOR: usize = 1;
/// This node issues the first token.
const ISSUER: usize = 2;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let is_session = draw.chance(500);
    let collection = if is_session { "knot.sessions" } else { "notes" };
    let lacked = DocumentId::new(Scope::Global, collection, "lacked").unwrap();
    let mut cluster = Cluster::new(0);
    cluster.keys = Some(KeyRing::new(ClusterKey::new("a-cluster-key-of-32-characters-1").unwrap(), []));
    for node in [BEHIND, AUTHOR, ISSUER] {
        cluster.start(node, Disk::new());
    }
    cluster.run(3_000);
    if draw.chance(500) {
        cluster.patch(BEHIND, &lacked, json!({ "common": true }));
    }

    // A concurrent edit gives the covered state a second head, which the node that is behind does hold.
    cluster.partition(&[AUTHOR]);
    let has_two_heads = draw.chance(500);
    if has_two_heads {
        cluster.patch(BEHIND, &lacked, json!({ "concurrent": true }));
    }
    cluster.patch(AUTHOR, &lacked, json!({ "lacked": true }));
    cluster.partition(&[BEHIND]);
    cluster.run_until(60_000, |cluster| cluster.nodes[ISSUER].engine.scopes() == cluster.nodes[AUTHOR].engine.scopes());

    // The server's own records outlast older documents, however many there are.
    let later_writes = draw.between(0, if is_session { 4 * LATEST_COVERED } else { LATEST_COVERED - 1 });
    let mut token = carry(&mut cluster, ISSUER, CausalToken::default(), &lacked);
    for number in 0..later_writes {
        let later = DocumentId::new(Scope::Global, "notes", &number.to_string()).unwrap();
        cluster.patch(BEHIND, &later, json!({ "later": true }));
        token = carry(&mut cluster, BEHIND, token, &later);
    }

    let case = format!("{lacked}, with two heads: {has_two_heads}, before {later_writes} later writes");
    if is_held(&mut cluster, BEHIND, token.clone()) {
        return Err(format!("a node that lacks the write does not wait for the token of {case}"));
    }
    cluster.heal();
    cluster.run(10_000);
    if !is_held(&mut cluster, BEHIND, token) {
        return Err(format!("a node that is in sync waits for the token of {case}"));
    }
    Ok(())
}

/// Adds the document to the token, and passes it through its text, as a response and the next request do.
fn carry(cluster: &mut Cluster, node: usize, mut token: CausalToken, id: &DocumentId) -> CausalToken {
    if !cluster.nodes[node].engine.cover(&mut token, id, None, cluster.now) {
        cluster.run(0);
        assert!(cluster.nodes[node].engine.cover(&mut token, id, None, cluster.now), "the log has loaded");
    }
    let engine = &cluster.nodes[node].engine;
    engine.open_token(&engine.seal_token(&token)).unwrap()
}

/// The first question can start the load of a log.
fn is_held(cluster: &mut Cluster, node: usize, mut token: CausalToken) -> bool {
    for _ in 0..2 {
        cluster.nodes[node].engine.remove_held(&mut token, cluster.now);
        cluster.run(0);
    }
    token.is_empty()
}
