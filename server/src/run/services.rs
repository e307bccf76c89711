//! Builds each service of a server from the configuration. The lower crates never see the configuration itself.

use std::sync::Arc;

use futures_util::FutureExt as _;
use knot_domain::accounts::{Accounts, Passwords, SignOnSettings};
use knot_domain::certificates::{AcmeCertificate, SharedCertificate};
use knot_domain::coordinator::Task;
use knot_domain::leaves::{self, Hub, Origin, Report, Uplink};
use knot_domain::spaces::Spaces;
use knot_engine::{Address, membership};
use knot_fetch::{Connect, Transport};
use knot_http::api::{self, ApiState, Indexes, LeafRole};
use knot_http::metrics::Metrics;
use knot_http::serve::{self, Serving};
use knot_netcheck::Pipe;
use knot_node::handle::Handle;
use knot_node::net::BoxedNetwork;
use knot_node::tls::{ServerTls, client_tls};
use knot_node::websocket::{Arrival, connect};
use knot_oidc::Provider;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::{Platform, RunError};
use crate::backups::ScheduledBackup;
use crate::config::acme::AcmeConfig;
use crate::config::{Config, Endpoint, OriginConfig, Settings};
use crate::wiring::Wiring;

pub(crate) const SHARED_WITHOUT_EFFECT: &str =
    "`shared` in [server.tls] has no effect: it requires TLS and a cluster key";

/// The open connections to the port for metrics.
const SCRAPES_MAX: usize = 32;

pub(super) fn engine_config<N>(
    settings: &Settings,
    platform: &Platform<N>,
    wiring: &Wiring,
    url: &str,
    advertised: &[Address],
) -> knot_engine::Config {
    let config = &settings.config;
    let defaults = membership::Config::default();
    let cluster = config.cluster.as_ref();
    let mut tuned = knot_engine::Config {
        node_key: platform.node_key.clone(),
        name: config.name.clone(),
        zone: config.zone.clone(),
        addresses: advertised.to_vec(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        url: url.to_owned(),
        cluster_name: cluster_name(config),
        cluster_keys: cluster.map(|cluster| cluster.keys.clone()),
        membership: membership::Config {
            failed_retention: cluster.map_or(defaults.failed_retention, |cluster| cluster.failed_retention),
            ..defaults
        },
        limits: settings.engine_limits(),
    };
    // A simulation may change these settings.
    (wiring.tune)(&mut tuned);
    tuned
}

/// Builds the service that shares one certificate in the cluster, if it is configured and can take effect.
pub(super) fn shared_certificate(
    settings: &Settings,
    tls: Option<&ServerTls>,
    accounts: &Arc<Accounts>,
) -> Option<Arc<SharedCertificate>> {
    let config = &settings.config;
    if !config.shared_certificate {
        return None;
    }

    let (Some(tls), Some(source), Some(_)) = (tls, config.tls.clone(), &config.cluster) else {
        tracing::warn!("{SHARED_WITHOUT_EFFECT}");
        return None;
    };
    let shared = SharedCertificate::new(accounts.clone(), source, config.data_dir.clone(), tls.certificate.clone());
    Some(Arc::new(shared.with_names(settings.certificate_names.clone())))
}

/// Builds the service that orders and presents a certificate from an ACME authority, if one is configured.
pub(super) fn acme_certificate(
    settings: &Settings,
    platform: &Platform<BoxedNetwork>,
    accounts: &Accounts,
) -> Result<Option<Arc<AcmeCertificate>>, RunError> {
    let (Some(acme), Some(tls)) = (&settings.acme, &platform.tls) else { return Ok(None) };
    let transport = acme_transport(acme, platform.network.clone())?;
    Ok(Some(Arc::new(AcmeCertificate::new(accounts, tls.certificate.clone(), &acme.settings, transport))))
}

pub(crate) fn acme_transport(acme: &AcmeConfig, network: BoxedNetwork) -> Result<Transport, RunError> {
    let tls = client_tls(acme.ca_file.as_slice()).map_err(|error| RunError::Acme(error.to_string()))?;
    Ok(Transport::new(connector(network), Some(tls)))
}

pub(super) fn cluster_name(config: &Config) -> String {
    config.cluster.as_ref().map_or_else(|| "knot".to_owned(), |cluster| cluster.name.clone())
}

pub(super) fn accounts(
    settings: &Settings,
    platform: &Platform<BoxedNetwork>,
    wiring: &Wiring,
    handle: &Handle,
) -> Result<Arc<Accounts>, RunError> {
    let config = &settings.config;
    let passwords = Passwords::new(config.password_cost, wiring.hashes_inline)?;
    let wall = platform.wall.clone();
    let defect = wiring.hooks.as_ref().and_then(|hooks| hooks.defect);

    let mut accounts = Accounts::new(handle.clone(), passwords, wall, &platform.seed, &config.zone)
        .retaining(config.retention.clone(), config.login_history)
        .adding_starter_records(wiring.adds_starter_records)
        .signing_up(settings.signup_role.clone(), settings.signups_per_hour)
        .allowing_self_deletion(settings.self_deletion)
        .limiting_users(settings.user_limits);
    if let Some(sign_on) = &settings.sign_on {
        let provider = identity_provider(sign_on, platform.network.clone())?;
        accounts = accounts.signing_on(sign_on.clone(), provider, settings.passwords);
    }
    Ok(Arc::new(accounts.revealing_tokens(config.reveal_tokens).with(defect)))
}

/// Builds the client of the OpenID Connect provider.
pub(crate) fn identity_provider(settings: &SignOnSettings, network: BoxedNetwork) -> Result<Provider, RunError> {
    let tls = if settings.registration.issuer.starts_with("http://") {
        None
    } else {
        Some(client_tls(settings.ca_file.as_slice()).map_err(|error| RunError::SignOn(error.to_string()))?)
    };

    Ok(Provider::new(settings.registration.clone(), knot_oidc::Transport(Transport::new(connector(network), tls))))
}

/// Opens the connections of a [`Transport`] on this network.
pub(crate) fn connector(network: BoxedNetwork) -> Connect {
    Box::new(move |address| {
        let network = network.clone();
        Box::pin(async move { Ok(Box::new(connect(&network, &address).await?.0) as Box<dyn Pipe>) })
    })
}

/// On a leaf, starts the *uplink*, which syncs with the origin. On any other server, starts the *hub*, which answers
/// the uplinks of leaves.
pub(super) fn start_leaf_role(
    settings: &Settings,
    platform: &Platform<BoxedNetwork>,
    spaces: &Arc<Spaces>,
    accounts: &Arc<Accounts>,
    tasks: &mut JoinSet<()>,
) -> LeafRole {
    let config = &settings.config;
    let Some(OriginConfig { server, token, collections, offline_login, .. }) = config.origin.clone() else {
        let is_allowed = config.allow_leaf_nodes && config.cluster.iter().all(|cluster| cluster.allow_leaf_nodes);
        let hub = Hub::new(accounts.clone(), is_allowed);
        tasks.spawn(hub.clone().run().boxed());
        return LeafRole::Hub(hub);
    };

    let origin = Origin { server: server.to_string(), token, collections: collections.clone() };
    let dial = leaves::dial(platform.dialer.clone(), platform.network.clone());
    let report =
        Report { name: config.name.clone(), version: env!("CARGO_PKG_VERSION").to_owned(), spaces: Vec::new() };
    let uplink = Uplink::new(accounts.clone(), origin, dial, report);
    tasks.spawn(leaves::attach(uplink.clone(), accounts.clone(), spaces.clone(), offline_login).boxed());
    tasks.spawn(uplink.clone().run().boxed());
    LeafRole::Leaf { uplink, collections }
}

/// The configured tasks that only one server at a time should run.
pub(super) fn coordinated(settings: &Settings, accounts: &Arc<Accounts>) -> Vec<Arc<dyn Task>> {
    let mut tasks: Vec<Arc<dyn Task>> = Vec::new();
    if let Some(config) = settings.config.backup.clone() {
        tasks.push(Arc::new(ScheduledBackup::new(config, accounts.clone(), settings.config.cluster.is_none())));
    }
    tasks
}

pub(super) fn api_state<N>(
    settings: &Settings,
    platform: &Platform<N>,
    spaces: &Arc<Spaces>,
    accounts: &Arc<Accounts>,
    stopping: watch::Receiver<bool>,
) -> ApiState {
    let config = &settings.config;
    // The path prefixes under which peers may open their WebSocket.
    let mut stream_prefixes = Vec::new();
    for url in config.cluster.iter().flat_map(|cluster| &cluster.advertise_addr).filter_map(Endpoint::websocket) {
        // A proxy may or may not strip the prefix.
        stream_prefixes.extend([String::new(), url.prefix.clone()]);
    }

    ApiState {
        handle: accounts.handle().clone(),
        accounts: accounts.clone(),
        spaces: spaces.clone(),
        trusted_proxies: config.trusted_proxies.clone().into(),
        token: platform.token.clone(),
        name: config.name.as_str().into(),
        zone: config.zone.as_str().into(),
        version: env!("CARGO_PKG_VERSION").into(),
        started: tokio::time::Instant::now(),
        wall: platform.wall.clone(),
        metrics: Arc::new(Metrics::default()),
        certificate: platform.tls.as_ref().map(|tls| tls.certificate.clone()),
        stopping,
        reload: platform.reload.clone(),
        stream_prefixes,
        is_clustered: config.cluster.is_some(),
        limits: api::Limits::default(),
    }
}

/// Builds the router, and the settings of the HTTP listener.
pub(super) fn serving<N>(
    settings: &Settings,
    platform: &Platform<N>,
    state: ApiState,
    leaf_role: LeafRole,
    indexes: Indexes,
    arrivals: mpsc::Sender<Arrival>,
) -> Serving {
    let metrics = state.metrics.clone();
    let router = api::server_router(leaf_role, indexes, state, settings.slow_request);
    let router = api::allow_origins(router, &settings.cors_origins);
    Serving {
        router,
        tls: platform.tls.as_ref().map(|tls| tls.config.clone()),
        arrivals: Some(arrivals),
        metrics,
        limits: serve::Limits::default(),
    }
}

/// Takes `/metrics` from the API's listener, and returns the settings of a listener that serves only that, without TLS.
pub(super) fn split_off_metrics(serving: &mut Serving) -> Serving {
    let api::SplitRouter { api, metrics } = api::SplitRouter::new(serving.router.clone());
    serving.router = api;

    // The count of connections is that of the API.
    let limits = serve::Limits { connections_max: SCRAPES_MAX, ..serve::Limits::default() };
    Serving { router: metrics, tls: None, arrivals: None, metrics: Arc::default(), limits }
}
