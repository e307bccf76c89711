//! Validates the addresses at which clients and peers are to reach this server. It judges only their text, and opens no
//! connection.

use std::net::IpAddr;

use knot_node::address::{CLUSTER_PORT, HTTP_PORT, HostPort};
use knot_node::endpoint::Endpoint;

/// Validates the server's public URL, and normalizes it to a scheme and an authority.
pub(super) fn web_url(text: &str) -> Result<String, String> {
    let (scheme, rest) = split_scheme(text)?;
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if authority.is_empty() {
        return Err(not_a_url(text));
    }
    if authority.contains('@') {
        return Err("has a user name or a password, which pages and peers would see: remove them".to_owned());
    }
    if !path.trim_start_matches('/').is_empty() {
        return Err(format!(
            "has `{path}` behind the host, but pages, links and commands work at the root of a host only: give knot a host name or a port of its own, such as `{scheme}://knot.{authority}`"
        ));
    }

    // Browsers encode international names themselves, so check the host with a stand-in for each such letter.
    let ascii: String = authority.chars().map(|c| if c.is_alphanumeric() && !c.is_ascii() { 'x' } else { c }).collect();
    let host = HostPort::parse(&ascii, HTTP_PORT).map_err(|_| not_a_url(text))?;
    require_unicast(&host)?;
    Ok(format!("{scheme}://{authority}"))
}

/// Returns `http` or `https` in lower case, and what follows `://`.
fn split_scheme(text: &str) -> Result<(&'static str, &str), String> {
    match text.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => Ok(("https", rest)),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => Ok(("http", rest)),
        Some((scheme, _)) => Err(format!("`{scheme}://` is not a scheme of web pages: write `https://` or `http://`")),
        None if HostPort::parse(text.trim_end_matches('/'), HTTP_PORT).is_ok() => {
            Err(format!("`{text}` has no scheme: write `https://{text}`, or `http://{text}` without TLS"))
        }
        None => Err(not_a_url(text)),
    }
}

fn not_a_url(text: &str) -> String {
    format!("`{text}` is not a URL such as `https://knot1.internal:3000`")
}

/// Parses an entry of `advertise_addr`.
pub(super) fn advertised(text: &str) -> Result<Endpoint, String> {
    let endpoint: Endpoint = text.parse()?;
    require_unicast(endpoint.host())?;
    Ok(endpoint)
}

/// Chooses all IPv4 interfaces, or those of both families if the detected address or one of `configured` is IPv6.
pub(super) fn default_bind_addr(configured: &[Endpoint], detected: IpAddr) -> HostPort {
    let mut direct = configured.iter().filter(|endpoint| endpoint.websocket().is_none());
    let needs_ipv6 = detected.is_ipv6() || direct.any(|endpoint| endpoint.host().ip().is_some_and(|ip| ip.is_ipv6()));
    HostPort::new(if needs_ipv6 { "::" } else { "0.0.0.0" }, CLUSTER_PORT)
}

fn require_unicast(host: &HostPort) -> Result<(), String> {
    let Some(ip) = host.ip().map(|ip| ip.to_canonical()) else { return Ok(()) };
    let is_broadcast = ip == IpAddr::V4(std::net::Ipv4Addr::BROADCAST);
    if ip.is_unspecified() {
        return Err(format!(
            "`{}` stands for every address of this machine, so it cannot be dialed: use a reachable host name or address",
            host.host()
        ));
    }
    if ip.is_multicast() || is_broadcast {
        return Err(format!("`{}` is the address of a group of machines: write this server's own", host.host()));
    }
    Ok(())
}

/// Warns of cluster addresses that are valid, but cannot connect two machines.
pub(super) fn warnings(advertised: &[Endpoint], bind_addr: Option<&HostPort>, peers: &[Endpoint]) -> Vec<String> {
    let mut warnings = Vec::new();
    for peer in peers.iter().map(Endpoint::host).filter(|peer| peer.is_unspecified()) {
        warnings.push(format!("`{peer}` in `peers` leads to this machine only: write the address of another server"));
    }

    // Loopback addresses are fine as long as the whole cluster runs on this machine.
    let is_elsewhere = |endpoint: &&Endpoint| !endpoint.host().is_loopback() && !endpoint.host().is_unspecified();
    let Some(peer) = peers.iter().find(is_elsewhere) else { return warnings };
    for own in advertised.iter().filter(|own| own.host().is_loopback()) {
        warnings.push(format!(
            "`advertise_addr` is the loopback address {own}, but {peer} in `peers` is another machine: use an address that it can reach"
        ));
    }
    if let Some(bind_addr) = bind_addr.filter(|bind_addr| bind_addr.is_loopback()) {
        warnings.push(format!(
            "`bind_addr` is {bind_addr}, where only this machine can connect, but {peer} in `peers` is another machine: bind 0.0.0.0, or an address that it reaches"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_the_root_of_a_host() {
        assert_eq!(web_url("https://knot.internal/"), Ok("https://knot.internal".to_owned()));
        assert_eq!(web_url("HTTP://knot.internal:3000//"), Ok("http://knot.internal:3000".to_owned()));
        assert_eq!(web_url("https://[fd00::2]:3000"), Ok("https://[fd00::2]:3000".to_owned()));
        assert_eq!(web_url("https://bücher.example"), Ok("https://bücher.example".to_owned()));
        for (text, expected) in [
            ("http://gate.example/knot1", "root of a host"),
            ("https://knot.internal?a=b", "root of a host"),
            ("https://knot.internal/#top", "root of a host"),
            ("https://ann:secret@knot.internal", "user name or a password"),
            ("knot.internal:3000", "has no scheme: write `https://knot.internal:3000`"),
            ("wss://knot.internal", "`https://` or `http://`"),
            ("https://", "not a URL"),
            ("https:///x", "not a URL"),
            ("https://a b", "not a URL"),
            ("https://a:b", "not a URL"),
            ("https://0.0.0.0:3000", "every address of this machine"),
            ("http://[::]", "every address of this machine"),
        ] {
            let error = web_url(text).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn advertised_address_must_be_unicast() {
        for text in ["0.0.0.0", "0.0.0.0:3100", "[::]:3100", "::", "0", "[::ffff:0.0.0.0]:1", "wss://0.0.0.0/knot"] {
            assert!(advertised(text).is_err_and(|error| error.contains("every address")), "{text}");
        }
        for text in ["224.0.0.1", "255.255.255.255:3100", "ff02::1"] {
            assert!(advertised(text).is_err_and(|error| error.contains("group of machines")), "{text}");
        }
        assert!(advertised("knot1.internal").is_ok() && advertised("127.0.0.1:3100").is_ok());
    }

    #[test]
    fn the_default_socket_has_the_family_that_is_in_use() {
        for (advertised, detected, bound) in [
            ("knot1", "10.0.0.1", "0.0.0.0:3100"),
            ("knot1", "fd00::1", "[::]:3100"),
            ("[fd00::1]", "10.0.0.1", "[::]:3100"),
            ("wss://[fd00::1]", "10.0.0.1", "0.0.0.0:3100"),
        ] {
            assert_eq!(default_bind_addr(&[advertised.parse().unwrap()], detected.parse().unwrap()).to_string(), bound);
        }
    }

    #[test]
    fn loopback_with_remote_peers_warns() {
        let read = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<Endpoint>>();
        let local = HostPort::new("127.0.0.1", 3100);
        let count = |own: &[&str], peers: &[&str]| warnings(&read(own), Some(&local), &read(peers)).len();
        assert_eq!(count(&["127.0.0.1:3100"], &["127.0.0.1:3101", "localhost:3102"]), 0, "a cluster on one machine");
        assert_eq!(count(&["127.0.0.1:3100"], &["127.0.0.1:3100", "knot2.internal"]), 2);
        assert_eq!(count(&["knot1.internal"], &["0.0.0.0:3100"]), 1);
    }
}
