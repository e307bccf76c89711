//! Checks the agent of `[server.nomad]`.

use knot_domain::spaces::nomad::Nomad;
use knot_domain::spaces::runtime::Owner;
use knot_node::net::{BoxedNetwork, OsNetwork};

use super::Outcome;
use crate::cli::output::printable;
use crate::config::spaces::nomad::NomadSettings;
use crate::run::spaces::nomad::agent;

/// A server starts while Nomad is down, so that is only a warning.
pub(super) async fn check(settings: &NomadSettings) -> Outcome {
    match agent(settings, BoxedNetwork::new(OsNetwork)) {
        Err(error) => Outcome::Failed(error.to_string()),
        Ok(agent) => match Nomad::find(agent.into(), Owner { cluster: String::new(), node_id: String::new() }).await {
            Ok(_) => Outcome::Passed(format!("namespace {} at {}", settings.namespace, settings.url)),
            Err(error) => Outcome::Warning(printable(&error.to_string())),
        },
    }
}
