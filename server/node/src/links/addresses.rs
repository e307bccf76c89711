//! Diagnostics for advertised addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::AutomergeDocument;
use knot_engine::membership::{Member, Status};
use knot_engine::{Address, Instant, NodeId};

/// A replacement briefly shares the address of its predecessor.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// An address that several live servers advertise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedAddress {
    /// The address, as it appears in their records.
    pub address: Address,
    /// The id and name of each server, sorted by id. There are at least two.
    pub servers: Vec<(NodeId, String)>,
}

impl SharedAddress {
    /// Adds ids if names collide.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let names: BTreeSet<&str> = self.servers.iter().map(|(_, name)| name.as_str()).collect();
        let is_clear = names.len() == self.servers.len();
        let show = |(node, name): &(NodeId, String)| if is_clear { name.clone() } else { format!("{name} ({node})") };
        self.servers.iter().map(show).collect()
    }
}

/// Finds addresses that several members advertise. Ignores members that are evicted, not alive, or only recently alive.
pub fn shared_addresses(engine: &knot_engine::Engine<AutomergeDocument>, now: Instant) -> Vec<SharedAddress> {
    let is_settled = |member: &Member| {
        member.status == Status::Alive
            && now.since(member.since) >= SETTLED_AFTER
            && !engine.evicted().contains(&member.record.node)
    };
    let mut by_address: BTreeMap<Address, BTreeMap<NodeId, String>> = BTreeMap::new();
    for member in engine.members().filter(is_settled) {
        for address in &member.record.addresses {
            let servers = by_address.entry(address.clone()).or_default();
            servers.insert(member.record.node, member.record.name.clone());
        }
    }
    let shared = by_address.into_iter().filter(|(_, servers)| servers.len() > 1);
    shared.map(|(address, servers)| SharedAddress { address, servers: servers.into_iter().collect() }).collect()
}

/// Addresses where failures are harmless: the server left, moved or is connected otherwise.
pub fn settled_addresses(engine: &knot_engine::Engine<AutomergeDocument>) -> BTreeSet<String> {
    let (mut connected, mut expected, mut left) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for member in engine.members() {
        let addresses = member.record.addresses.iter().cloned();
        if engine.is_direct_to(member.record.node) {
            connected.extend(addresses);
        } else if member.status == Status::Left {
            left.extend(addresses);
        } else {
            expected.extend(addresses);
        }
    }
    left.extend(engine.departures().vacated().cloned());
    left.extend(
        engine
            .departures()
            .missing()
            .filter(|missing| missing.stopped)
            .flat_map(|missing| missing.record.addresses.iter().cloned()),
    );
    let settled = left.difference(&expected).chain(&connected);
    settled.map(ToString::to_string).collect()
}
