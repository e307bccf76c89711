//! The parts of a server that depend on where it runs. [`run_server`](crate::run_server) chooses them once, at startup.

use std::sync::Arc;

use knot_domain::spaces::Source;
use knot_node::hooks::Hooks;
use knot_node::netcheck::OriginCheck;
use knot_node::websocket::Dialer;

use crate::config::Config;
use crate::origin_check;

pub(crate) struct Wiring {
    /// Selects the node's environment, and the planted bugs.
    pub(crate) hooks: Option<Hooks>,
    /// Adjusts the engine's configuration before the engine starts.
    pub(crate) tune: Arc<dyn Fn(&mut knot_engine::Config) + Send + Sync>,
    /// Whether passwords are hashed on the calling task instead of a thread.
    pub(crate) hashes_inline: bool,
    /// Whether a new installation gets the role Developer and an example template.
    pub(crate) adds_starter_records: bool,
    /// Where the containers of spaces run.
    pub(crate) containers: Option<Source>,
    /// A leaf's network check of the path to its origin.
    pub(crate) origin_check: Option<OriginCheck>,
}

impl Wiring {
    /// For a server that has a process to itself.
    pub(crate) fn real(config: &Config, dialer: &Dialer) -> Self {
        Self {
            hooks: None,
            tune: Arc::new(|_| {}),
            hashes_inline: false,
            adds_starter_records: true,
            containers: Some(Source::Runtime(config.spaces.clone(), config.data_dir.clone())),
            origin_check: origin_check::from_config(config, dialer),
        }
    }
}
