//! Keeps the engine's seeds equal to what the configured peers [resolve to](crate::discovery).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use knot_engine::membership::SEEDS_MAX;
use knot_engine::{Address, Instant};
use tokio::sync::mpsc;

use super::Driver;
use super::input::Input;
use super::stream::StreamError;
use crate::discovery::{self, Home};
use crate::endpoint::Endpoint;
use crate::net::BoxedNetwork;
use crate::websocket::DialError;

/// While this server is alone or joining.
const LOOKUP_INTERVAL_SHORT: Duration = Duration::from_secs(3);
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
const LEADS_HOME: &str =
    "it leads only to this server; if there is no other server, list this server's `advertise_addr` in `peers` instead";
const OWN_UNANSWERED: &str = "it is this server's `advertise_addr`, but does not answer; if it belongs to another machine, correct `advertise_addr`; a single server behind a NAT needs no `peers`";
/// Servers that start together meet within this time.
const UNMET_WARNING_AFTER: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Seeds {
    pub(super) home: Home,
    /// Empty in a simulation, where the engine dials the peers as configured.
    peers: BTreeMap<Address, Peer>,
    /// Seeds that the engine knows by a member's advertised address instead.
    aliases: BTreeMap<Address, Address>,
    /// Seeds at which this server answered last.
    reached_self: BTreeSet<Address>,
    /// Advertised addresses at which nothing answered last.
    pub(super) unanswered: BTreeSet<Address>,
    has_warned_of_unmet: bool,
    /// Peers that are reported because they lead to no other server.
    pub(super) leading_home: Vec<Address>,
    /// See [`Home::mismatch`].
    pub(super) mismatch: Option<String>,
    /// `None` while a lookup runs.
    look_up_at: Option<Instant>,
}

#[derive(Debug)]
struct Peer {
    seeds: BTreeSet<Address>,
    /// The size of the largest answer.
    most: usize,
}

impl Seeds {
    /// At most [`SEEDS_MAX`]. The peers take turns, so that a large one leaves room for the others.
    pub(super) fn all(&self) -> Vec<Address> {
        let mut ranked: Vec<_> = self.peers.values().flat_map(|peer| peer.seeds.iter().enumerate()).collect();
        ranked.sort_unstable();
        let mut seen = BTreeSet::new();
        ranked
            .into_iter()
            .map(|(_, seed)| self.aliases.get(seed).unwrap_or(seed))
            .filter(|seed| seen.insert(*seed))
            .take(SEEDS_MAX)
            .cloned()
            .collect()
    }

    fn contains(&self, address: &Address) -> bool {
        self.peers.values().any(|peer| peer.seeds.contains(address))
    }
}

impl Peer {
    /// DNS often omits servers that are down. A joining server keeps waiting for them, since they may hold the data.
    fn handle_answer(&mut self, mut seeds: BTreeSet<Address>, is_joining: bool) {
        self.most = self.most.max(seeds.len());
        if is_joining && seeds.len() < self.most {
            let room = SEEDS_MAX.saturating_sub(seeds.len());
            let omitted: Vec<Address> = self.seeds.difference(&seeds).take(room).cloned().collect();
            seeds.extend(omitted);
        }
        self.seeds = seeds;
    }
}

impl Driver {
    /// Call before `listen`.
    pub(crate) fn discover(&mut self, peers: &[Address]) {
        if self.parts.session.is_none() || self.parts.simulated.is_some() {
            return;
        }
        let unresolved = |peer: &Address| (peer.clone(), Peer { seeds: [peer.clone()].into(), most: 0 });
        self.seeds.peers = peers.iter().take(SEEDS_MAX).map(unresolved).collect();
        self.seeds.home.advertised.clone_from(&self.engine.me().record.addresses);
        self.seeds.home.dialer = Some(self.parts.dialer.clone());
        self.seeds.look_up_at = Some(Instant::ZERO);
    }

    /// Call every second.
    pub(super) fn refresh_seeds(&mut self, now: Instant) {
        self.report_solitude();
        self.report_unmet(now);
        self.settle_problems();
        if self.seeds.look_up_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        self.settle_aliases(now);
        let advertised = self.engine.members().flat_map(|member| member.record.addresses.clone());
        self.seeds.home.member_urls =
            advertised.filter(|address| !address.takes_datagrams() && self.seeds.peers.contains_key(address)).collect();
        let (home, peers) = (self.seeds.home.clone(), self.seeds.peers.keys().cloned().collect::<Vec<_>>());
        let (network, inputs) = (self.parts.network.clone(), self.inputs.clone());
        tokio::spawn(async move {
            // A failed lookup changes nothing.
            join_all(peers.iter().map(|peer| look_up(&home, &network, peer, &inputs))).await;
            let _ = inputs.send(Input::LookedUp(home.mismatch(&network).await)).await;
        });
    }

    /// The lookup that must precede a dial of `address`. Without it, the first server to answer at a name would count
    /// for all servers of that name.
    pub(super) fn look_up_first(&self, address: &Address) -> impl Future<Output = Result<(), StreamError>> + use<> {
        let is_name = self.seeds.peers.contains_key(address) && address.0.parse::<std::net::SocketAddr>().is_err();
        let home = is_name.then(|| self.seeds.home.clone());
        let (network, inputs, address) = (self.parts.network.clone(), self.inputs.clone(), address.clone());
        async move {
            let Some(home) = home else { return Ok(()) };
            Box::pin(look_up(&home, &network, &address, &inputs)).await.map_err(StreamError::Connect)?;
            if discovery::is_service(&address) { Err(StreamError::Local) } else { Ok(()) }
        }
    }

    pub(super) fn on_seeds(&mut self, peer: &Address, seeds: BTreeSet<Address>, now: Instant) {
        let (before, is_joining) = (self.seeds.all(), self.engine.is_joining());
        let Some(known) = self.seeds.peers.get_mut(peer) else { return };
        // A member's own URL names one server, so no other can hide behind an address that the answer omits.
        known.handle_answer(seeds, is_joining && !self.seeds.home.member_urls.contains(peer));
        let after = self.seeds.all();
        if after == before {
            return;
        }
        tracing::info!(%peer, seeds = super::listed(&after), "a peer resolves to other addresses");
        for gone in before.iter().filter(|seed| !after.contains(seed)) {
            self.seeds.reached_self.remove(gone);
            self.parts.links.forget(&gone.0);
        }
        self.engine.join(after, now);
    }

    pub(super) fn on_looked_up(&mut self, mismatch: Option<String>, now: Instant) {
        if let Some(mismatch) = mismatch.as_ref().filter(|_| mismatch != self.seeds.mismatch) {
            tracing::warn!("{mismatch}, unless something forwards the connections");
        }
        let is_urgent = self.engine.streams() == 0 || self.engine.is_joining();
        self.seeds.look_up_at = Some(now + if is_urgent { LOOKUP_INTERVAL_SHORT } else { LOOKUP_INTERVAL });
        self.seeds.mismatch = mismatch;
    }

    /// Reports which server answered at a dialed address.
    pub(super) fn on_answered(&mut self, address: Address, is_self: bool) {
        self.seeds.unanswered.remove(&address);
        if is_self && self.seeds.contains(&address) {
            self.seeds.reached_self.insert(address);
        } else {
            self.seeds.reached_self.remove(&address);
        }
        self.report_solitude();
    }

    /// Reports a [harmless](Self::is_harmless) failure.
    pub(super) fn on_unanswered(&mut self, address: Address) {
        if self.seeds.home.advertised.contains(&address) {
            self.seeds.unanswered.insert(address);
        }
    }

    /// Whether a failed dial says nothing about another server.
    pub(super) fn is_harmless(&self, address: &Address, error: &StreamError) -> bool {
        if !matches!(error, StreamError::Connect(_) | StreamError::Dial(DialError::Connect(_))) {
            return false;
        }
        // A NAT without hairpinning keeps a server from reaching itself.
        let is_own = self.seeds.home.advertised.contains(address);
        let is_replaced = self.seeds.peers.contains_key(address) && !self.seeds.contains(address);
        let is_advertised_by_another = || {
            let mut others = self.engine.members().filter(|member| member.record.node != self.engine.me().record.node);
            others.any(|member| member.record.addresses.contains(address))
        };
        (is_own || is_replaced) && !is_advertised_by_another()
    }

    /// A server whose peers all lead back to it has no failing connection, but no cluster either.
    fn report_solitude(&mut self) {
        let Seeds { home, peers, reached_self, unanswered, .. } = &self.seeds;
        let is_home = |seed: &Address| home.advertised.contains(seed) || reached_self.contains(seed);
        let is_alone =
            peers.values().flat_map(|peer| &peer.seeds).all(is_home) && self.engine.members().nth(1).is_none();
        let name = &self.engine.me().record.name;
        // An `advertise_addr` that does not answer may have been copied from another server's file.
        let is_unproven = |peer: &Address| !home.advertised.contains(peer) || unanswered.contains(peer);
        let may_name_others = |peer: &&Address| is_unproven(peer) && !discovery::names_this_machine(peer, name);
        let found: Vec<Address> = peers.keys().filter(|_| is_alone).filter(may_name_others).cloned().collect();
        for peer in self.seeds.leading_home.iter().filter(|peer| !found.contains(peer)) {
            self.parts.links.forget(&peer.0);
        }
        for peer in &found {
            let why = if unanswered.contains(peer) { OWN_UNANSWERED } else { LEADS_HOME };
            if !self.seeds.leading_home.contains(peer) {
                tracing::warn!(%peer, "no configured peer was met: {why}");
            }
            self.parts.links.report(&peer.0, why.to_owned(), (self.parts.wall)());
        }
        self.seeds.leading_home = found;
    }

    /// A server that has met no member misses none, so the other metrics look healthy.
    fn report_unmet(&mut self, now: Instant) {
        let unmet = self.unmet_seeds(now);
        self.parts.links.set_unmet_peers(unmet.len() + self.seeds.leading_home.len());
        let is_overdue = !unmet.is_empty() && now.since(Instant::ZERO) >= UNMET_WARNING_AFTER;
        if is_overdue && !std::mem::replace(&mut self.seeds.has_warned_of_unmet, true) {
            let (unmet, hint) = (super::listed(&unmet), "run `knot netcheck`");
            tracing::warn!(unmet, hint, "this server has not met most of its configured peers");
        }
    }

    /// A member may connect from its side. An earlier error must not come back when that stream ends.
    fn settle_problems(&self) {
        let (links, wall) = (&self.parts.links, (self.parts.wall)());
        for problem in links.problems(wall) {
            let address = Address::from(problem.address.as_str());
            let mut members = self.engine.members();
            if members.any(|it| it.record.addresses.contains(&address) && self.engine.is_direct_to(it.record.node)) {
                links.resolve(&problem.address, wall);
            }
        }
    }

    /// Finds the numeric and pinned seeds whose server has since connected under its advertised name. Their errors
    /// are over, and they count as met, although this server has never reached them itself.
    fn settle_aliases(&mut self, now: Instant) {
        let (before, unmet, old) = (self.seeds.all(), self.unmet_seeds(now), std::mem::take(&mut self.seeds.aliases));
        let mut addresses = Vec::new();
        for member in self.engine.members() {
            let is_connected = self.engine.is_direct_to(member.record.node);
            let is_wanted = |address: &&Address| is_connected || old.values().any(|known| known == *address);
            addresses.extend(member.record.addresses.iter().filter(is_wanted).cloned());
        }
        for address in addresses {
            let Ok(endpoint) = address.0.parse::<Endpoint>() else { continue };
            let Some(at) = self.resolver.datagram_address(&endpoint.host().to_string().as_str().into()) else {
                continue;
            };
            let seeds = self.seeds.peers.values().flat_map(|peer| &peer.seeds);
            for seed in seeds.filter(|seed| **seed != address && discovery::is_alias(seed, &endpoint, at)) {
                self.parts.links.forget(&seed.0);
                if unmet.contains(seed) || old.contains_key(seed) {
                    self.seeds.aliases.insert(seed.clone(), address.clone());
                }
            }
        }
        let after = self.seeds.all();
        if after != before {
            self.engine.join(after, now);
        }
    }

    fn unmet_seeds(&self, now: Instant) -> Vec<Address> {
        self.engine.is_joining().then(|| self.engine.history_status(now).unmet_seeds).flatten().unwrap_or_default()
    }
}

async fn look_up(home: &Home, network: &BoxedNetwork, peer: &Address, inputs: &mpsc::Sender<Input>) -> io::Result<()> {
    let seeds = home.seeds(network, peer).await?;
    let _ = inputs.send(Input::Seeds(peer.clone(), seeds)).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(text: &str) -> BTreeSet<Address> {
        text.split(' ').map(Address::from).collect()
    }

    #[test]
    fn a_joining_server_keeps_the_addresses_that_a_shorter_answer_omits() {
        let mut peer = Peer { seeds: set("name"), most: 0 };
        for (answer, is_joining, seeds) in
            [("a b c", true, "a b c"), ("a", true, "a b c"), ("a b d", true, "a b d"), ("a", false, "a")]
        {
            peer.handle_answer(set(answer), is_joining);
            assert_eq!(peer.seeds, set(seeds), "{answer}");
        }
    }

    #[test]
    fn a_large_name_leaves_room_for_other_peers() {
        let many = (0..SEEDS_MAX).map(|number| Address::from(format!("a{number}").as_str())).collect();
        let peers = [("a", many), ("z", set("z"))].map(|(name, seeds)| (name.into(), Peer { seeds, most: 0 }));
        let all = Seeds { peers: peers.into(), ..Seeds::default() }.all();
        assert!(all.len() == SEEDS_MAX && all.contains(&"z".into()));
    }
}
