//! The host names that the shared certificate covers.

use std::collections::BTreeSet;

use knot_engine::membership::Status;
use knot_node::endpoint::Endpoint;
use knot_node::handle::ServerEngine;

/// The names that a certificate must cover: loopback, and each member's name, URL host and advertised hosts.
pub(super) fn names(engine: &ServerEngine) -> BTreeSet<String> {
    let mut names = BTreeSet::from(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    for member in engine.members().filter(|member| member.is_expected() || member.status == Status::Alive) {
        let endpoints: Vec<Endpoint> =
            member.record.addresses.iter().filter_map(|address| address.0.parse().ok()).collect();
        let advertised = endpoints.iter().map(|endpoint| endpoint.host().host());
        names.extend(advertised.chain([member.record.name.as_str()]).map(certified_form));
        names.extend(url_host(&member.record.url));
    }
    names
}

pub(super) fn url_host(url: &str) -> Option<String> {
    url.parse::<hyper::Uri>().ok()?.host().map(certified_form)
}

fn certified_form(host: &str) -> String {
    host.trim_matches(['[', ']', '.']).to_ascii_lowercase()
}
