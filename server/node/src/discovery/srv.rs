//! Looks up SRV records, which the system's resolver functions do not offer.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use knot_netcheck::dns::{self, invalid};
use simple_dns::rdata::RData;
use simple_dns::{Packet, RCODE, TYPE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::address::HostPort;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether `host` has the form `_service._tcp.domain`.
pub(super) fn is_service(host: &str) -> bool {
    let mut labels = host.split('.');
    labels.next().is_some_and(|service| service.starts_with('_')) && matches!(labels.next(), Some("_tcp" | "_udp"))
}

/// Looks up the targets of `service`. It returns those of all priorities, since a server must meet every peer.
pub(super) async fn targets(service: &str) -> io::Result<Vec<HostPort>> {
    let config = knot_lookup::config();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no SRV record");

    for name in knot_lookup::search_order(service, &config) {
        for server in dns::name_servers(&config) {
            let asking = timeout(QUERY_TIMEOUT, ask(server, &name));
            match asking.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                // This name has no record, so the next candidate is tried. Only an error moves on to the next server.
                Ok(targets) if targets.is_empty() => break,
                Ok(targets) => return Ok(targets),
                Err(error) => failure = io::Error::new(error.kind(), format!("the SRV lookup failed: {error}")),
            }
        }
    }
    Err(failure)
}

/// Adds a final dot to a target. A target is an absolute name (RFC 2782), and the dot keeps the search domains off it.
pub(super) fn absolute(target: &HostPort) -> HostPort {
    // The resolver would not find the dotted spelling in /etc/hosts, which it reads first and without search domains.
    if target.ip().is_some() || dns::is_in_hosts_file(target.host()) {
        return target.clone();
    }
    HostPort::new(&format!("{}.", target.host()), target.port())
}

/// Asks one name server, over TCP if the reply does not fit a datagram.
async fn ask(server: SocketAddr, name: &str) -> io::Result<Vec<HostPort>> {
    let query = dns::query(name, TYPE::SRV)?;
    let reply = match dns::over_udp(server, &query).await? {
        Some(reply) => reply,
        None => over_tcp(server, &query).await?,
    };
    parse_reply(server, &query, &reply)
}

/// Reads the targets from the reply of `server` to `query`.
fn parse_reply(server: SocketAddr, query: &[u8], reply: &[u8]) -> io::Result<Vec<HostPort>> {
    let reply = Packet::parse(reply).map_err(invalid)?;
    if !query.starts_with(&reply.id().to_be_bytes()) {
        return Err(io::Error::other(format!("{server} answered with the id of another query")));
    }
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("{server} answered {:?}", reply.rcode())));
    }

    let targets = reply.answers.iter().filter_map(|record| {
        let RData::SRV(srv) = &record.rdata else { return None };
        HostPort::parse(&format!("{}:{}", srv.target, srv.port), srv.port).ok()
    });
    Ok(targets.collect())
}

/// Sends a query over TCP, where each message follows its length in two bytes.
async fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(query.len()).map_err(invalid)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_gets_no_search_domain() {
        for (target, dialed) in [("peer.corp.test", "peer.corp.test.:1"), ("10.0.0.1", "10.0.0.1:1")] {
            assert_eq!(absolute(&HostPort::new(target, 1)).to_string(), dialed);
        }
    }

    #[test]
    fn a_reply_with_another_id_is_reported_as_such() {
        let server = SocketAddr::from(([127, 0, 0, 1], 53));
        let reply = Packet::new_reply(1).build_bytes_vec().unwrap();
        assert!(parse_reply(server, &[0, 1], &reply).unwrap().is_empty());
        assert!(parse_reply(server, &[0, 2], &reply).unwrap_err().to_string().contains("another query"));
    }

    #[test]
    fn a_service_has_two_labels_with_underscores() {
        assert!(is_service("_k._tcp.x") && !is_service("_k.x") && !is_service("k._tcp.x"));
    }
}
