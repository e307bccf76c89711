//! DNS cache for datagrams. Uses one reachable address per name until it stops answering.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use knot_engine::Address;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::input::Input;
use crate::net::{Network, reaches};

const TTL: Duration = Duration::from_secs(30);
const NAMES_MAX: usize = 16_384;
const ADDRESSES_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Resolver<N> {
    network: N,
    names: HashMap<Address, Entry>,
    inputs: mpsc::Sender<Input>,
    bound: Option<SocketAddr>,
}

#[derive(Debug)]
struct Entry {
    /// What the name resolves to. The first address is in use.
    addresses: Vec<SocketAddr>,
    queried_at: Instant,
}

impl<N: Network> Resolver<N> {
    pub(super) fn new(network: N, inputs: mpsc::Sender<Input>) -> Self {
        Self { network, names: HashMap::new(), inputs, bound: None }
    }

    pub(super) fn bound_to(&mut self, bound: Option<SocketAddr>) {
        self.bound = bound;
    }

    /// Where to send a datagram for `address`. `None` until the first lookup completes.
    pub(super) fn datagram_address(&mut self, address: &Address) -> Option<SocketAddr> {
        if let Ok(numeric) = address.0.parse() {
            return Some(numeric);
        }

        let now = Instant::now();
        if let Some(entry) = self.names.get_mut(address) {
            let found = entry.addresses.first().copied();
            if now.duration_since(entry.queried_at) > TTL {
                entry.queried_at = now;
                self.look_up(address.clone());
            }
            return found;
        }

        if self.names.len() < NAMES_MAX {
            self.names.insert(address.clone(), Entry { addresses: Vec::new(), queried_at: now });
            self.look_up(address.clone());
        }
        None
    }

    fn look_up(&self, address: Address) {
        let network = self.network.clone();
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            let found = network.resolve(&address.0).await.unwrap_or_default();
            let _ = inputs.send(Input::Resolved(address, found)).await;
        });
    }

    /// Takes the result of a lookup. The address in use stays first, and a lookup without a usable address changes
    /// nothing.
    pub(super) fn resolved(&mut self, address: &Address, found: Vec<SocketAddr>) {
        let Some(entry) = self.names.get_mut(address) else { return };
        let in_use = entry.addresses.first().copied();
        let is_reached = |to: &SocketAddr| self.bound.is_none_or(|bound| reaches(bound, *to));
        let mut reached: Vec<SocketAddr> = found.into_iter().filter(is_reached).take(ADDRESSES_MAX).collect();

        if let Some(at) = reached.iter().position(|address| Some(*address) == in_use) {
            reached.rotate_left(at);
        }
        if !reached.is_empty() {
            entry.addresses = reached;
        }
    }

    pub(super) fn try_another(&mut self, address: &Address) {
        if let Some(entry) = self.names.get_mut(address).filter(|entry| entry.addresses.len() > 1) {
            entry.addresses.rotate_left(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::OsNetwork;

    const V6: &str = "[2001:db8::1]:3100";
    const V4: [&str; 2] = ["192.0.2.1:3100", "192.0.2.2:3100"];

    fn found(bound: &str, addresses: &[&str]) -> (Resolver<OsNetwork>, Address) {
        let name = Address::from("knot1.invalid:3100");
        let mut resolver = Resolver::new(OsNetwork, mpsc::channel(16).0);
        resolver.bound_to(Some(bound.parse().unwrap()));
        assert_eq!(resolver.datagram_address(&name), None, "it is being looked up");
        resolver.resolved(&name, addresses.iter().map(|address| address.parse().unwrap()).collect());
        (resolver, name)
    }

    #[tokio::test]
    async fn datagrams_go_where_the_socket_can_send() {
        for (bound, first) in [("0.0.0.0:3100", V4[0]), ("[::]:3100", V6), ("[2001:db8::9]:3100", V6)] {
            let (mut resolver, name) = found(bound, &[V6, V4[0], V4[1]]);
            assert_eq!(resolver.datagram_address(&name), Some(first.parse().unwrap()), "{bound}");
        }
        let (mut resolver, name) = found("0.0.0.0:3100", &[V6]);
        assert_eq!(resolver.datagram_address(&name), None, "it would be lost");
    }

    #[tokio::test]
    async fn unanswered_address_fails_over() {
        let (mut resolver, name) = found("[::]:3100", &[V6, V4[0]]);
        resolver.try_another(&name);
        let v4 = Some(V4[0].parse().unwrap());
        assert_eq!(resolver.datagram_address(&name), v4);
        // A refresh keeps the current address.
        resolver.resolved(&name, [V6, V4[1], V4[0]].map(|address| address.parse().unwrap()).into());
        assert_eq!(resolver.datagram_address(&name), v4);
        resolver.resolved(&name, Vec::new());
        assert_eq!(resolver.datagram_address(&name), v4, "a lookup that fails changes nothing");
        resolver.try_another(&name);
        assert_eq!(resolver.datagram_address(&name), Some(V6.parse().unwrap()));
    }
}
