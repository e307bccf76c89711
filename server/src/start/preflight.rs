//! Checks a configuration against this machine and its peers, without writing a file or joining.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use knot_engine::{Address, NodeId};
use knot_netcheck::{Cause, Certificate, Diagnosis, Finding, Party, Report, Verdict};
use knot_node::net::{Network, OsNetwork};
use knot_node::netcheck::{CheckError, Depth, Preflight, Selection};
use knot_node::tls;
use knot_node::websocket::Dialer;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::record::ServerRecord;
use super::{dialer, seed, url_host, wall};
use crate::config::{ClusterConfig, Config, Endpoint, HostPort, Settings, TlsConfig};
use crate::origin_check;
use crate::run::ports::{advertise, bind_cluster, listen};

/// With `holds_ports`, peers probe back to the cluster port.
pub(crate) async fn check(
    settings: Settings,
    selection: &Selection,
    depth: Depth,
    holds_ports: bool,
) -> Result<Report, CheckError> {
    let Settings { mut config, host_defaults, .. } = settings;
    let node = ServerRecord::recall(&mut config, host_defaults);
    let party = Party { name: config.name.clone(), zone: config.zone.clone(), id: None };
    let mut own = Diagnosis::new(&party, &party);
    // Held, to detect a cluster port that equals the HTTP port.
    let http = listen(&OsNetwork, &config.listen).await;
    if let Err(error) = &http {
        cannot_bind(&mut own, "listen", &config.listen, error);
    }
    check_certificate(&config, &mut own);
    let mut pairs = Vec::new();
    if let Some(cluster) = &config.cluster {
        if let Some(mut preflight) = prepare(&config, cluster, party, node, &mut own).await {
            drop(http);
            preflight.sockets.take_if(|_| !holds_ports);
            pairs = preflight.run(selection, depth, &mut own).await?;
        }
    } else if config.origin.is_some() && (*selection != Selection::Peers || depth.thorough) {
        return Err(CheckError::Leaf);
    } else if *selection != Selection::Peers {
        return Err(CheckError::NoCluster);
    } else if let Some(check) = checked_dialer(&config, &mut own).and_then(|dialer| origin_check::of(&config, &dialer))
    {
        drop(http);
        pairs.push(check(depth.hold).await);
    }
    pairs.insert(0, own);
    Ok(Report::new(pairs))
}

async fn prepare(
    config: &Config,
    cluster: &ClusterConfig,
    party: Party,
    node: Option<NodeId>,
    own: &mut Diagnosis,
) -> Option<Preflight> {
    let (mut sockets, mut bound) = (None, None::<SocketAddr>);
    if let Some(address) = &cluster.bind_addr {
        match bind_cluster(&OsNetwork, address).await {
            Ok((datagrams, listener, at)) => (sockets, bound) = (Some((datagrams, listener)), Some(at)),
            Err(error) => cannot_bind(own, "bind_addr", address, &error),
        }
    }
    for url in cluster.advertise_addr.iter().filter_map(Endpoint::websocket) {
        if let Err(error) = OsNetwork.resolve(&url.host.to_string()).await {
            add(own, Cause::NameUnresolved, format!("`advertise_addr` {}: {error}", url.host), Verdict::Degraded);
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
    dialer(config).map_err(|error| add(own, Cause::Misconfigured, error.to_string(), Verdict::Unreachable)).ok()
}

fn cannot_bind(own: &mut Diagnosis, key: &str, address: &HostPort, error: &io::Error) {
    let cause = if error.kind() == ErrorKind::AddrInUse { Cause::PortTaken } else { Cause::Misconfigured };
    add(own, cause, format!("`{key}` {address}: {error}"), Verdict::Unreachable);
}

fn check_certificate(config: &Config, own: &mut Diagnosis) {
    let Some(files @ TlsConfig::Files { cert, .. }) = &config.tls else { return };
    if let Err(error) = tls::server_tls(files, &config.data_dir, &[]) {
        return add(own, Cause::Misconfigured, error.to_string(), Verdict::Unreachable);
    }
    let Ok(der) = CertificateDer::from_pem_file(cert) else { return };
    let now_s = u64::try_from(wall().0 / 1_000).unwrap_or_default();
    let defect = |host: &str| Certificate::inspect(&der, host)?.defect(now_s);
    // Another port or a prefix means a proxy with its own certificate.
    let urls = config.cluster.iter().flat_map(|cluster| &cluster.advertise_addr).filter_map(Endpoint::websocket);
    let direct = urls.filter(|url| url.prefix.is_empty() && url.host.port() == config.listen.port());
    let mut hosts = direct.map(|url| url.host.host().to_owned()).chain(config.url.as_deref().and_then(url_host));
    let dates = defect("localhost").filter(|(cause, _)| *cause != Cause::TlsWrongName);
    if let Some((cause, evidence)) = dates.or_else(|| hosts.find_map(|host| defect(&host))) {
        add(own, cause, format!("{}: {evidence}", cert.display()), Verdict::Degraded);
    }
}

fn add(own: &mut Diagnosis, cause: Cause, evidence: String, verdict: Verdict) {
    own.add(Finding::new(cause, Some(&own.from), evidence), verdict);
}
