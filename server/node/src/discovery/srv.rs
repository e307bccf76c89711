//! Looks up SRV records, which the system's resolver functions do not offer.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use resolv_conf::Config;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::address::HostPort;

const CONFIG_FILE: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The limits of glibc.
const NAME_SERVERS_MAX: usize = 3;
const SEARCH_DOMAINS_MAX: usize = 6;
const DATAGRAM_BYTES_MAX: usize = 4_096;

/// Whether `host` has the form `_service._tcp.domain`.
pub(super) fn is_service(host: &str) -> bool {
    let mut labels = host.split('.');
    labels.next().is_some_and(|service| service.starts_with('_')) && matches!(labels.next(), Some("_tcp" | "_udp"))
}

/// The targets of all priorities, since a server must meet every peer.
pub(super) async fn targets(service: &str) -> io::Result<Vec<HostPort>> {
    let (config, _) = Config::parse_with_errors(&std::fs::read(CONFIG_FILE).unwrap_or_default());
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no SRV record");
    for name in candidates(service, &config) {
        for server in config.get_nameservers_or_local().into_iter().take(NAME_SERVERS_MAX) {
            let asking = timeout(QUERY_TIMEOUT, ask(SocketAddr::new(server.into(), DNS_PORT), &name));
            match asking.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(targets) if targets.is_empty() => break,
                Ok(targets) => return Ok(targets),
                Err(error) => failure = io::Error::new(error.kind(), format!("the SRV lookup failed: {error}")),
            }
        }
    }
    Err(failure)
}

/// Applies `search` and `ndots` as the system's resolver does.
fn candidates(service: &str, config: &Config) -> Vec<String> {
    if let Some(absolute) = service.strip_suffix('.') {
        return vec![absolute.to_owned()];
    }
    let domains = config.get_last_search_or_domain().take(SEARCH_DOMAINS_MAX);
    let mut names: Vec<String> = domains.map(|domain| format!("{service}.{}", domain.trim_matches('.'))).collect();
    let is_qualified = service.matches('.').count() >= config.ndots as usize;
    names.insert(if is_qualified { 0 } else { names.len() }, service.to_owned());
    names
}

async fn ask(server: SocketAddr, name: &str) -> io::Result<Vec<HostPort>> {
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(|error| io::Error::other(error.to_string()))?;
    let mut query = Packet::new_query(u16::from_be_bytes(id));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new(name).map_err(invalid)?, TYPE::SRV.into(), CLASS::IN.into(), false));
    let query = query.build_bytes_vec().map_err(invalid)?;
    let mut reply = over_udp(server, &query).await?;
    // A truncated reply may end within a record, so only its header is read.
    if simple_dns::header_buffer::has_flags(&reply, PacketFlag::TRUNCATION).map_err(invalid)? {
        reply = over_tcp(server, &query).await?;
    }
    let reply = Packet::parse(&reply).map_err(invalid)?;
    if reply.id().to_be_bytes() != id || !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("{server} answered {:?}", reply.rcode())));
    }
    let targets = reply.answers.iter().filter_map(|record| {
        let RData::SRV(srv) = &record.rdata else { return None };
        HostPort::parse(&format!("{}:{}", srv.target, srv.port), srv.port).ok()
    });
    Ok(targets.collect())
}

async fn over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut reply = vec![0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut reply).await?;
    reply.truncate(length);
    Ok(reply)
}

async fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(query.len()).map_err(invalid)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

fn invalid(error: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_try_the_search_domains_first() {
        let config = Config::parse("search a.test b.test\noptions ndots:3\n").unwrap();
        assert_eq!(candidates("_k._tcp.x", &config), ["_k._tcp.x.a.test", "_k._tcp.x.b.test", "_k._tcp.x"]);
        assert_eq!(candidates("_k._tcp.x.y", &config)[0], "_k._tcp.x.y");
        assert_eq!(candidates("_k._tcp.x.", &config), ["_k._tcp.x"]);
        assert!(is_service("_k._tcp.x") && !is_service("_k.x") && !is_service("k._tcp.x"));
    }
}
