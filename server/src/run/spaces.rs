//! Starts the spaces of a server.

pub(crate) mod nomad;

use std::sync::Arc;

use futures_util::FutureExt as _;
use knot_domain::accounts::Accounts;
use knot_domain::spaces::runtime::subnets::Addressing;
use knot_domain::spaces::{Source, Spaces};
use knot_node::net::BoxedNetwork;
use tokio::task::JoinSet;

use super::services::cluster_name;
use super::{Platform, RunError};
use crate::config::Settings;

/// Starts the service for spaces. Without `containers`, this server hosts none itself.
pub(super) fn start(
    settings: &Settings,
    platform: &Platform<BoxedNetwork>,
    accounts: &Arc<Accounts>,
    url: &str,
    containers: Option<Source>,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<Spaces>, RunError> {
    let config = &settings.config;
    let node_id = platform.node_key.node_id().to_string();
    let spaces = Spaces::new(accounts.clone(), node_id, &config.zone, url, platform.wall.clone());
    let spaces = spaces.with_stream_limits(settings.spaces.stream_limits);
    let agent =
        settings.spaces.nomad.as_ref().map(|given| nomad::agent(given, platform.network.clone())).transpose()?;
    let spaces = spaces.with_addressing(addressing(settings));
    let spaces = Arc::new(spaces.with_nomad(agent).with_server_variables(config.server_variables.clone()));

    if let Some(source) = containers {
        tasks.spawn(spaces.clone().host(source, cluster_name(config), config.cluster.is_none()).boxed());
    }
    tasks.spawn(spaces.clone().serve_streams().boxed());
    Ok(spaces)
}

/// The range for the networks of spaces, and the configured peers that those must avoid.
fn addressing(settings: &Settings) -> Addressing {
    let config = &settings.config;
    let seeds = config.cluster.iter().flat_map(|cluster| &cluster.peers).map(|peer| peer.host());
    let origins = config.origin.iter().map(|origin| &origin.server.at.host);

    let mut addressing = Addressing::default();
    addressing.range = settings.spaces.network_range;
    addressing.peers = seeds.chain(origins).map(|peer| peer.host().to_owned()).collect();
    addressing
}
