//! What the tests in `runtime` share across tiers.

use std::path::PathBuf;

use knot_server::spaces::agent::Container;
use knot_server::spaces::runtime::{Owner, Runtime, Start};
use knot_server::spaces::spec::ContainerSpec;
use support::podman::{BUSYBOX, IMAGE};

pub fn spec(script: &str) -> ContainerSpec {
    ContainerSpec {
        image: IMAGE.to_owned(),
        hostname: "space".to_owned(),
        network: "none".to_owned(),
        command: [BUSYBOX, "sh", "-c", script].map(str::to_owned).into(),
        ..ContainerSpec::default()
    }
}

/// Runs until SIGTERM.
pub const WAIT: &str = "trap 'exit 0' TERM; while true; do /bin/busybox sleep 0.1; done";

pub async fn start(runtime: &Runtime, generation: u64, spec: &ContainerSpec) -> Result<String, String> {
    let started = runtime.start(Start { space_id: "s1", generation, spec }, &mut |_| ()).await;
    started.map_err(|error| error.to_string())
}

pub async fn held(runtime: &Runtime) -> Vec<(u64, Container)> {
    let here = runtime.list().await.unwrap();
    here.containers.iter().map(|seen| (seen.generation, seen.state)).collect()
}

pub async fn missing(sockets: &[PathBuf]) -> String {
    let owner = Owner { cluster: "test".to_owned(), node_id: "n1".to_owned() };
    Runtime::find(sockets, owner).await.unwrap_err().to_string()
}
