//! Removes the spaces of a temporary demo. Their containers would otherwise outlive the only servers that know them.

use std::time::Duration;

use hyper::Method;
use knot_api::Success;
use knot_api::spaces::{SpaceList, SpaceState};

use super::servers::Server;
use crate::cli::output::printable;
use crate::cli::typed::{NoFields, get, send};

/// A container has 10 s to stop.
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(200);

/// Deletes all spaces, and waits until they are gone. After the timeout, it names those that remain.
pub(super) async fn remove(servers: &[Server]) {
    let mut left: Vec<String> = Vec::new();
    let removing = async {
        loop {
            let names = delete_all(servers).await;
            if names.is_empty() {
                return;
            }
            if left.is_empty() {
                eprintln!("deleting the demo's spaces: {}", names.join(", "));
            }
            left = names;
            tokio::time::sleep(POLL).await;
        }
    };

    if Box::pin(tokio::time::timeout(TIMEOUT, removing)).await.is_err() && !left.is_empty() {
        eprintln!(
            "warning: the containers and volumes of {} remain; they have the label knot.space in Docker or Podman",
            left.join(", ")
        );
    }
}

/// Returns the names of the spaces that still exist. It asks every server, because the record of a space may be stored
/// only in its own zone.
async fn delete_all(servers: &[Server]) -> Vec<String> {
    let mut names = Vec::new();
    for client in servers.iter().filter_map(|server| server.client().ok()) {
        let Ok(list) = get::<SpaceList>(&client, "/api/spaces").await else { continue };
        for space in &list.spaces {
            if space.state != SpaceState::Deleting {
                // The next round retries.
                let path = format!("/api/spaces/{}", space.space_id);
                let _ = send::<Success>(&client, Method::DELETE, &path, &NoFields {}).await;
            }
            names.push(printable(&space.name));
        }
    }

    names.sort_unstable();
    names.dedup();
    names
}
