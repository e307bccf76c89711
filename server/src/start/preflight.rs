//! Checks a configuration against this machine and its peers, without writing a file or joining.
//!
//! `knot netcheck --config` runs this while the server is stopped. Its report has a *diagnosis* for each pair of
//! servers, or *parties*. The first, called `own` here, pairs this server with itself, and holds the problems of this
//! machine.

use std::io::{self, ErrorKind};

use knot_engine::{Address, NodeId};
use knot_netcheck::{Cause, Certificate, Diagnosis, Finding, Party, Report, Verdict};
use knot_node::net::{Network, OsNetwork};
use knot_node::netcheck::{CheckError, Depth, Preflight, Selection};
use knot_node::tls;
use knot_node::websocket::Dialer;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::record::ServerFile;
use super::{dialer, seed, url_host, wall};
use crate::config::{ClusterConfig, Config, Endpoint, HostPort, Settings, TlsConfig};
use crate::origin_check;
use crate::run::ports::{advertise, bind_cluster, listen};

/// Runs the checks. With `holds_ports`, the cluster port stays bound, so that peers can probe back to it.
pub(crate) async fn check(
    settings: Settings,
    selection: &Selection,
    depth: Depth,
    holds_ports: bool,
) -> Result<Report, CheckError> {
    let Settings { mut config, host_defaults, .. } = settings;
    let node = ServerFile::apply_stored(&mut config, host_defaults);
    let party = Party { name: config.name.clone(), zone: config.zone.clone(), id: None };
    let mut own = Diagnosis::new(&party, &party);

    // The listener is held until the cluster port is bound, to detect that both have the same number.
    let http = listen(&OsNetwork, &config.listen).await;
    if let Err(error) = &http {
        cannot_bind(&mut own, "listen", &config.listen, error);
    }
    check_certificate(&config, &mut own);

    let mut pairs = Vec::new();
    if let Some(cluster) = &config.cluster {
        if let Some(mut preflight) = prepare(&config, cluster, party, node, &mut own).await {
            drop(http);
            if !holds_ports {
                preflight.sockets = None;
            }
            pairs = preflight.run(selection, depth, &mut own).await?;
        }
    } else if config.origin.is_some() && (*selection != Selection::Peers || depth.thorough) {
        // A leaf can check only its origin, and has no thorough check.
        return Err(CheckError::Leaf);
    } else if *selection != Selection::Peers {
        return Err(CheckError::NoCluster);
    } else if let Some(dialer) = checked_dialer(&config, &mut own)
        && let Some(check) = origin_check::from_config(&config, &dialer)
    {
        drop(http);
        pairs.push(check(depth.hold).await);
    }

    pairs.insert(0, own);
    Ok(Report::new(pairs))
}

/// Binds the cluster port and resolves the advertised names. Returns `None` if the trust settings allow no probes.
async fn prepare(
    config: &Config,
    cluster: &ClusterConfig,
    party: Party,
    node: Option<NodeId>,
    own: &mut Diagnosis,
) -> Option<Preflight> {
    let mut sockets = None;
    let mut bound = None;
    if let Some(address) = &cluster.bind_addr {
        match bind_cluster(&OsNetwork, address).await {
            Ok((datagrams, listener, at)) => {
                sockets = Some((datagrams, listener));
                bound = Some(at);
            }
            Err(error) => cannot_bind(own, "bind_addr", address, &error),
        }
    }

    for url in cluster.advertise_addr.iter().filter_map(Endpoint::websocket) {
        if let Err(error) = OsNetwork.resolve(&url.host.to_string()).await {
            add_finding(
                own,
                Cause::NameUnresolved,
                format!("`advertise_addr` {}: {error}", url.host),
                Verdict::Degraded,
            );
        }
    }

    Some(Preflight {
        node: node.unwrap_or_else(|| NodeId::of_public(&seed().unwrap_or_default())),
        party,
        cluster: cluster.name.clone(),
        keys: cluster.keys.clone(),
        advertised: advertise(cluster, bound),
        peers: cluster.peers.iter().map(Address::from).collect(),
        dialer: checked_dialer(config, own)?,
        sockets,
    })
}

fn checked_dialer(config: &Config, own: &mut Diagnosis) -> Option<Dialer> {
    match dialer(config) {
        Ok(dialer) => Some(dialer),
        Err(error) => {
            add_finding(own, Cause::Misconfigured, error.to_string(), Verdict::Unreachable);
            None
        }
    }
}

fn cannot_bind(own: &mut Diagnosis, key: &str, address: &HostPort, error: &io::Error) {
    let cause = if error.kind() == ErrorKind::AddrInUse { Cause::PortTaken } else { Cause::Misconfigured };
    add_finding(own, cause, format!("`{key}` {address}: {error}"), Verdict::Unreachable);
}

/// Checks that a configured certificate loads, is valid now, and covers the names at which this server is dialed.
fn check_certificate(config: &Config, own: &mut Diagnosis) {
    let Some(files @ TlsConfig::Files { cert, .. }) = &config.tls else { return };
    if let Err(error) = tls::server_tls(files, &config.data_dir, &[]) {
        return add_finding(own, Cause::Misconfigured, error.to_string(), Verdict::Unreachable);
    }
    let Ok(der) = CertificateDer::from_pem_file(cert) else { return };
    let now_s = u64::try_from(wall().0 / 1_000).unwrap_or_default();
    let defect = |host: &str| Certificate::inspect(&der, host)?.defect(now_s);

    // Another port or a prefix means a proxy with its own certificate.
    let urls = config.cluster.iter().flat_map(|cluster| &cluster.advertise_addr).filter_map(Endpoint::websocket);
    let direct = urls.filter(|url| url.prefix.is_empty() && url.host.port() == config.listen.port());
    let mut hosts = direct.map(|url| url.host.host().to_owned()).chain(config.url.as_deref().and_then(url_host));

    // Any name serves to find the defects that do not depend on one, such as an expiry.
    let general = defect("localhost").filter(|(cause, _)| *cause != Cause::TlsWrongName);
    if let Some((cause, evidence)) = general.or_else(|| hosts.find_map(|host| defect(&host))) {
        add_finding(own, cause, format!("{}: {evidence}", cert.display()), Verdict::Degraded);
    }
}

fn add_finding(own: &mut Diagnosis, cause: Cause, evidence: String, verdict: Verdict) {
    own.add(Finding::new(cause, Some(&own.from), evidence), verdict);
}
