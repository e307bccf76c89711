//! Asks each name server on its own, since the system's resolver does not say which one answered or failed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use futures_util::future::join_all;
use simple_dns::rdata::RData;
use simple_dns::{Packet, RCODE, TYPE};
use tokio::time::timeout;

use super::TIMEOUT;
use crate::clues::DnsAnswer;
use crate::dns;

const ADDRESSES_MAX: usize = 16;

/// Asks all name servers at once, and returns the address and the answer of each.
pub(super) async fn ask_servers(name: &str, record_type: TYPE) -> Vec<(IpAddr, DnsAnswer)> {
    let Ok(query) = &dns::query(name, record_type) else { return Vec::new() };

    let asking = dns::name_servers(&knot_lookup::config()).into_iter().map(|server| async move {
        let answer = match timeout(TIMEOUT, ask(server, query)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => DnsAnswer::Unreachable,
            Err(_) => DnsAnswer::Silent,
        };
        (server.ip(), answer)
    });
    join_all(asking).await
}

async fn ask(server: SocketAddr, query: &[u8]) -> io::Result<DnsAnswer> {
    let Some(reply) = dns::over_udp(server, query).await? else { return Ok(DnsAnswer::Truncated) };
    let Ok(reply) = Packet::parse(&reply) else { return Ok(DnsAnswer::Failed("something else than DNS".to_owned())) };

    // `NameError` says that the name does not exist, which is a valid answer without addresses.
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Ok(DnsAnswer::Failed(format!("{:?}", reply.rcode())));
    }

    let addresses = reply.answers.iter().filter_map(|record| address_in(&record.rdata));
    Ok(DnsAnswer::Addresses(addresses.take(ADDRESSES_MAX).collect()))
}

/// Returns the address of an A or AAAA record.
fn address_in(data: &RData<'_>) -> Option<IpAddr> {
    if let RData::A(record) = data {
        Some(Ipv4Addr::from(record.address).into())
    } else if let RData::AAAA(record) = data {
        Some(Ipv6Addr::from(record.address).into())
    } else {
        None
    }
}
