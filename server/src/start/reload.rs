//! Applies a changed configuration to the running server.

use std::fmt::Display;
use std::sync::Arc;

use knot_node::handle::Handle;
use knot_node::tls::Certificate;
use knot_node::websocket::Dialer;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, oneshot};

use super::certificate::vouch;
use super::record::ServerFile;
use super::{LOG_TARGET, LoadSettings, cluster_pins};
use crate::config::{Config, Settings};
use crate::logging;
use crate::run::Reloaded;

/// Reloads the configuration on SIGHUP and on request of the API. It applies the cluster keys and the log's limits.
pub(super) struct Reloader {
    pub(super) load: LoadSettings,
    /// Supplies the zone and the name, unless they are configured.
    pub(super) server_file: ServerFile,
    /// The settings that are in effect.
    pub(super) current: Settings,
    pub(super) certificate: Option<Arc<Certificate>>,
    pub(super) dialer: Dialer,
    pub(super) hang_up: Signal,
    pub(super) requests: mpsc::Receiver<oneshot::Sender<Result<Reloaded, String>>>,
}

impl Reloader {
    pub(super) async fn run(mut self, handle: Handle) {
        loop {
            let reply = tokio::select! {
                Some(()) = self.hang_up.recv() => None,
                Some(reply) = self.requests.recv() => Some(reply),
                else => return,
            };
            let outcome = self.reload(&handle).await;
            if let Some(reply) = reply {
                let _ = reply.send(outcome);
            }
        }
    }

    async fn reload(&mut self, handle: &Handle) -> Result<Reloaded, String> {
        let mut wanted = tokio::task::block_in_place(&self.load).map_err(refuse)?;
        self.server_file.apply(&mut wanted.config, wanted.host_defaults);

        if wanted.log_limits != self.current.log_limits {
            logging::apply(&wanted.log_limits).map_err(refuse)?;
            self.current.log_limits.clone_from(&wanted.log_limits);
        }
        self.apply_keys(handle, &wanted.config).await;
        if self.current.has_same_values(&wanted) {
            tracing::info!(target: LOG_TARGET, "reloaded the configuration");
            Ok(Reloaded::Whole)
        } else {
            tracing::warn!(target: LOG_TARGET, "settings have changed that need a restart: only cluster keys, `log_filter` and `log_rate` can be reloaded");
            Ok(Reloaded::Keys)
        }
    }

    async fn apply_keys(&mut self, handle: &Handle, wanted: &Config) {
        // Joining or leaving a cluster needs a restart.
        let Some(current) = &mut self.current.config.cluster else { return };
        let Some(wanted) = &wanted.cluster else { return };
        if current.keys == wanted.keys {
            return;
        }

        current.keys = wanted.keys.clone();
        self.renew_vouchers();
        if handle.set_keys(wanted.keys.clone()).await.is_ok() {
            let ids: Vec<_> = wanted.keys.iter().map(|key| key.id().to_string()).collect();
            tracing::info!(target: LOG_TARGET, keys = ids.join(", "), "reloaded the cluster keys, primary first");
        }
    }

    /// Makes the current cluster keys the ones under which this server vouches, and accepts vouchers.
    fn renew_vouchers(&self) {
        let config = &self.current.config;
        if let Some(certificate) = &self.certificate {
            tokio::task::block_in_place(|| vouch(certificate, config));
        }
        if let Err(error) = self.dialer.accept_vouchers(cluster_pins(config)) {
            tracing::error!(target: LOG_TARGET, "cannot trust certificates under the new keys: {error}");
        }
    }
}

fn refuse(error: impl Display) -> String {
    tracing::error!(target: LOG_TARGET, "cannot reload the configuration: {error}");
    error.to_string()
}
