//! Faults that look alike from outside. Each finding names the candidates, likeliest first, with the command that
//! tells them apart.

use std::net::IpAddr;

use super::direction::{Direction, Side};
use crate::cause::{Cause, Finding};
use crate::observation::{Attempt, ConnectError};

/// The target connects from the dialed address, through a NAT.
pub(super) fn behind_nat(way: &Direction<'_>, attempt: &Attempt, evidence: String) -> Finding {
    let (name, port) = (&way.to.name, attempt.address.port());
    let firewall = format!(
        "a firewall or security group blocks port {port}: allow TCP and UDP there (`nft list ruleset` on {name}, and the cloud's rules)"
    );
    let nat = format!(
        "the NAT does not forward port {port}: forward TCP and UDP to {name} (`tcpdump -ni any port {port}` there shows what arrives)"
    );
    // A cloud's 1:1 NAT forwards every port, and its firewalls drop. A host that does not forward a port refuses.
    let candidates = match attempt.error {
        Some(ConnectError::Refused) => [nat, other_socket(name, port), firewall].to_vec(),
        _ => [firewall, nat].to_vec(),
    };
    Finding {
        summary: format!("{name} is behind a NAT, and a firewall or the NAT stops connections to it"),
        remedy: numbered(&candidates),
        ..way.finding(Cause::NatNotForwarded, Side::Target, evidence)
    }
}

/// The target connects from `seen_as`, which is not the dialed address.
pub(super) fn other_address(way: &Direction<'_>, attempt: &Attempt, seen_as: IpAddr, evidence: String) -> Finding {
    let (name, dialed, port) = (&way.to.name, attempt.address.ip(), attempt.address.port());
    let firewall = format!(
        "a firewall blocks port {port} of {dialed}: allow TCP and UDP there (`nft list ruleset` on {name}; `tcpdump -ni any port {port}` shows what arrives)"
    );
    let address = format!(
        "{dialed} does not lead to {name} (`ip address` there, `ip route get {dialed}` on its peers): set `advertise_addr` to an address that does, perhaps {seen_as}"
    );
    let return_route = format!(
        "{name} answers through another interface, and reverse path filtering drops what arrives on this one (`ip route get` of the peer's address and `sysctl -ar '\\.rp_filter'` there): correct its route"
    );
    let is_translated = way.source_of_target().is_some_and(|(source, _)| source != seen_as);
    let candidates = match attempt.error {
        Some(ConnectError::Refused) => [other_socket(name, port), address, firewall].to_vec(),
        Some(ConnectError::TimedOut) if !is_translated => [firewall, return_route, address].to_vec(),
        _ => [address, firewall].to_vec(),
    };
    Finding { remedy: numbered(&candidates), ..way.finding(Cause::AdvertisedUnreachable, Side::Target, evidence) }
}

/// The target refuses connections, although it has just probed back.
pub(super) fn refused_while_running(way: &Direction<'_>, attempt: &Attempt, evidence: String) -> Finding {
    let (name, port) = (&way.to.name, attempt.address.port());
    let firewall = format!("a firewall resets TCP on port {port}: allow it (`nft list ruleset` on {name})");
    Finding {
        summary: format!("{name} runs, but its advertised address refuses connections"),
        remedy: numbered(&[other_socket(name, port), firewall]),
        ..way.finding(Cause::PortClosed, Side::Target, evidence)
    }
}

/// TCP reaches the target through a NAT, and UDP does not.
pub(super) fn udp_behind_nat(name: &str, port: u16) -> String {
    numbered(&[
        format!("the NAT forwards only TCP: forward UDP port {port} to {name} too (`docker port` lists both)"),
        format!("a firewall or security group blocks UDP port {port}: allow it (`nft list ruleset`)"),
        format!("the NAT keeps an outdated entry: run `conntrack -D -p udp --dport {port}` on it"),
    ])
}

fn other_socket(name: &str, port: u16) -> String {
    format!(
        "{name} does not listen where port {port} leads: make `bind_addr` match `advertise_addr` (`ss -lntu` there)"
    )
}

fn numbered(candidates: &[String]) -> String {
    let numbered: Vec<String> = (1..).zip(candidates).map(|(number, text)| format!("({number}) {text}")).collect();
    format!("likeliest first: {}", numbered.join("; "))
}
