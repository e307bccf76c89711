//! Diagnostics for advertised addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::AutomergeDocument;
use knot_engine::membership::Status;
use knot_engine::{Address, Instant, NodeId};

/// How long a member must have been alive to count. A replacement briefly shares the address of its predecessor.
const ALIVE_FOR_MIN: Duration = Duration::from_secs(5);

/// An address that several live servers advertise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedAddress {
    /// The address, as it appears in their records.
    pub address: Address,
    /// The id and name of each server, sorted by id. There are at least two.
    pub servers: Vec<(NodeId, String)>,
}

impl SharedAddress {
    /// The servers' names for display, with their ids if any names are equal.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let names: BTreeSet<&str> = self.servers.iter().map(|(_, name)| name.as_str()).collect();
        let are_distinct = names.len() == self.servers.len();
        self.servers
            .iter()
            .map(|(node, name)| if are_distinct { name.clone() } else { format!("{name} ({node})") })
            .collect()
    }
}

/// Finds addresses that several members advertise. Ignores members that are evicted, not alive, or only recently alive.
pub fn shared_addresses(engine: &knot_engine::Engine<AutomergeDocument>, now: Instant) -> Vec<SharedAddress> {
    let mut by_address: BTreeMap<Address, BTreeMap<NodeId, String>> = BTreeMap::new();
    for member in engine.members() {
        let is_steadily_alive = member.status == Status::Alive && now.since(member.since) >= ALIVE_FOR_MIN;
        if !is_steadily_alive || engine.evicted().contains(&member.record.node) {
            continue;
        }

        for address in &member.record.addresses {
            let servers = by_address.entry(address.clone()).or_default();
            servers.insert(member.record.node, member.record.name.clone());
        }
    }

    let shared = by_address.into_iter().filter(|(_, servers)| servers.len() > 1);
    shared.map(|(address, servers)| SharedAddress { address, servers: servers.into_iter().collect() }).collect()
}

/// Lists the addresses at which a failed connection is harmless: their server has left, has moved, or is connected in
/// another way.
pub fn settled_addresses(engine: &knot_engine::Engine<AutomergeDocument>) -> BTreeSet<String> {
    let mut connected = BTreeSet::new();
    let mut expected = BTreeSet::new();
    let mut left = BTreeSet::new();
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

    // Add the former addresses of moved and retired members, and those of stopped members.
    left.extend(engine.departures().vacated().cloned());
    for missing in engine.departures().missing().filter(|missing| missing.stopped) {
        left.extend(missing.record.addresses.iter().cloned());
    }

    // An address that one server has left still matters if another is expected there.
    let settled = left.difference(&expected).chain(&connected);
    settled.map(ToString::to_string).collect()
}
