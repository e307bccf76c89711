//! Keeps the engine's seeds equal to what the configured peers [resolve to](crate::discovery).
//!
//! A *peer* here is an entry of the setting `peers`, which may name several servers. A *seed* is the address of one
//! server. A seed is *met* once a server has answered there. A *joining* server has not met enough of them to trim.
//!
//! [`Seeds::discover`] makes each peer its own seed, and begins this cycle:
//!
//! 1. [`Seeds::refresh`] starts a task that looks up all peers.
//! 2. [`Seeds::handle_resolved`] takes the answer for one peer, and gives the engine the seeds if they have changed.
//! 3. [`Seeds::handle_looked_up`] follows the last answer, and schedules the next lookup.
//!
//! A seed can be an *alias* of a member's address. For example, this server cannot reach the seed `10.0.0.2:7000`, but
//! a member connects that advertises `b:7000`, which resolves to it. The engine then gets `b:7000` as the seed instead,
//! and so counts it as met.
//!
//! This module also warns the operator of seeds that stay unmet, and of peers that lead only to this server. A
//! *problem* is a connection error that the API shows.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use knot_engine::membership::SEEDS_MAX;
use knot_engine::{Address, Instant, NodeId};
use tokio::sync::mpsc;

use super::input::Input;
use super::resolver::Resolver;
use super::stream::StreamError;
use crate::discovery::{self, LocalAddresses};
use crate::endpoint::Endpoint;
use crate::handle::{ServerEngine, WallClock};
use crate::links::Links;
use crate::net::BoxedNetwork;
use crate::websocket::{DialError, Dialer};

/// The time between two lookups while this server is alone or joining.
const LOOKUP_INTERVAL_SHORT: Duration = Duration::from_secs(3);
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
const LEADS_TO_SELF: &str =
    "it leads only to this server; if there is no other server, list this server's `advertise_addr` in `peers` instead";
const OWN_UNANSWERED: &str = "it is this server's `advertise_addr`, but does not answer; if it belongs to another machine, correct `advertise_addr`; a single server behind a NAT needs no `peers`";
/// Servers that start together meet within this time.
const UNMET_WARNING_AFTER: Duration = Duration::from_secs(20);

pub(super) struct Seeds {
    network: BoxedNetwork,
    inputs: mpsc::Sender<Input>,
    links: Links,
    wall: WallClock,
    pub(super) own_addresses: LocalAddresses,
    /// The configured peers with their seeds. Empty without [`Seeds::discover`].
    peers: BTreeMap<Address, Peer>,
    /// Maps each seed that is an alias to the member's advertised address.
    aliases: BTreeMap<Address, Address>,
    /// Seeds whose latest answer came from this server itself.
    reached_self: BTreeSet<Address>,
    /// This server's own advertised addresses whose latest dial has failed.
    pub(super) unanswered: BTreeSet<Address>,
    has_warned_of_unmet: bool,
    /// Peers that are reported because they lead to no other server.
    pub(super) peers_that_are_self: Vec<Address>,
    /// Why connections to an advertised address would miss the bound socket, if they would.
    pub(super) mismatch: Option<String>,
    /// When to look up the peers next. `None` while a lookup runs.
    look_up_at: Option<Instant>,
}

#[derive(Debug)]
struct Peer {
    seeds: BTreeSet<Address>,
    /// The most seeds that one lookup has returned.
    largest_answer: usize,
}

impl Seeds {
    pub(super) fn new(network: BoxedNetwork, inputs: mpsc::Sender<Input>, links: Links, wall: WallClock) -> Self {
        Self {
            network,
            inputs,
            links,
            wall,
            own_addresses: LocalAddresses::default(),
            peers: BTreeMap::new(),
            aliases: BTreeMap::new(),
            reached_self: BTreeSet::new(),
            unanswered: BTreeSet::new(),
            has_warned_of_unmet: false,
            peers_that_are_self: Vec::new(),
            mismatch: None,
            look_up_at: None,
        }
    }

    /// The seeds for the engine, at most [`SEEDS_MAX`]. The peers take turns, so that a large one leaves room for the
    /// others.
    pub(super) fn all(&self) -> Vec<Address> {
        // The first seeds of all peers come first, then the second ones, and so on.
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

    /// Begins to look up `peers` regularly.
    pub(super) fn discover(&mut self, peers: &[Address], dialer: Dialer, engine: &ServerEngine) {
        let unresolved = |peer: &Address| (peer.clone(), Peer { seeds: [peer.clone()].into(), largest_answer: 0 });
        self.peers = peers.iter().take(SEEDS_MAX).map(unresolved).collect();
        self.own_addresses.advertised.clone_from(&engine.me().record.addresses);
        self.own_addresses.dialer = Some(dialer);
        self.look_up_at = Some(Instant::ZERO);
    }

    /// Updates the reported problems, and starts a lookup if one is due. Call it every second.
    pub(super) fn refresh(&mut self, engine: &mut ServerEngine, resolver: &mut Resolver<BoxedNetwork>, now: Instant) {
        self.report_peers_that_are_self(engine);
        self.report_unmet(engine, now);
        self.clear_problems_of_connected(engine);

        if self.look_up_at.take_if(|at| *at <= now).is_some() {
            self.update_aliases(engine, resolver, now);
            self.start_lookup(engine);
        }
    }

    /// Looks up all peers on a task, which ends with [`Input::LookedUp`].
    fn start_lookup(&mut self, engine: &ServerEngine) {
        // Find the peers that a member advertises as its WebSocket URL. Only such an address takes no datagrams.
        let advertised = engine.members().flat_map(|member| member.record.addresses.clone());
        self.own_addresses.member_urls =
            advertised.filter(|address| !address.takes_datagrams() && self.peers.contains_key(address)).collect();

        let own_addresses = self.own_addresses.clone();
        let peers: Vec<Address> = self.peers.keys().cloned().collect();
        let network = self.network.clone();
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            // A failed lookup changes nothing.
            join_all(peers.iter().map(|peer| look_up(&own_addresses, &network, peer, &inputs))).await;
            let _ = inputs.send(Input::LookedUp(own_addresses.mismatch(&network).await)).await;
        });
    }

    /// The lookup that must precede a dial of `address`. Without it, the first server to answer at a name would count
    /// for all servers of that name.
    pub(super) fn look_up_first(&self, address: &Address) -> impl Future<Output = Result<(), StreamError>> + use<> {
        let is_name = self.peers.contains_key(address) && address.0.parse::<std::net::SocketAddr>().is_err();
        let own_addresses = is_name.then(|| self.own_addresses.clone());
        let network = self.network.clone();
        let inputs = self.inputs.clone();
        let address = address.clone();

        async move {
            let Some(own_addresses) = own_addresses else { return Ok(()) };
            Box::pin(look_up(&own_addresses, &network, &address, &inputs)).await.map_err(StreamError::Connect)?;
            // An SRV name cannot be dialed. The lookup has given the engine its targets instead.
            if discovery::is_service(&address) { Err(StreamError::Local) } else { Ok(()) }
        }
    }

    pub(super) fn handle_resolved(
        &mut self,
        peer: &Address,
        seeds: BTreeSet<Address>,
        engine: &mut ServerEngine,
        now: Instant,
    ) {
        let before = self.all();
        let is_joining = engine.is_joining();
        let Some(known) = self.peers.get_mut(peer) else { return };
        // A member's own URL names one server, so no other can hide behind an address that the answer omits.
        let keeps_omitted = is_joining && !self.own_addresses.member_urls.contains(peer);
        known.handle_answer(seeds, keeps_omitted);

        let after = self.all();
        if after == before {
            return;
        }

        tracing::info!(%peer, seeds = super::comma_separated(&after), "a peer resolves to other addresses");
        for gone in before.iter().filter(|seed| !after.contains(seed)) {
            self.reached_self.remove(gone);
            self.links.forget(&gone.0);
        }
        engine.join(after, now);
    }

    pub(super) fn handle_looked_up(&mut self, mismatch: Option<String>, engine: &ServerEngine, now: Instant) {
        if mismatch != self.mismatch
            && let Some(mismatch) = &mismatch
        {
            tracing::warn!("{mismatch}, unless something forwards the connections");
        }

        let is_urgent = engine.streams() == 0 || engine.is_joining();
        self.look_up_at = Some(now + if is_urgent { LOOKUP_INTERVAL_SHORT } else { LOOKUP_INTERVAL });
        self.mismatch = mismatch;
    }

    /// Reports which server answered at a dialed address.
    pub(super) fn handle_answered(&mut self, address: Address, peer: NodeId, engine: &ServerEngine) {
        self.unanswered.remove(&address);
        if peer == engine.me().record.node && self.contains(&address) {
            self.reached_self.insert(address);
        } else {
            self.reached_self.remove(&address);
        }
        self.report_peers_that_are_self(engine);
    }

    /// Reports a [harmless](Self::is_harmless) failure.
    pub(super) fn handle_unanswered(&mut self, address: Address) {
        if self.own_addresses.advertised.contains(&address) {
            self.unanswered.insert(address);
        }
    }

    /// Whether a failed dial says nothing about another server.
    pub(super) fn is_harmless(&self, address: &Address, error: &StreamError, engine: &ServerEngine) -> bool {
        if !matches!(error, StreamError::Connect(_) | StreamError::Dial(DialError::Connect(_))) {
            return false;
        }

        // A NAT without hairpinning keeps a server from reaching itself.
        let is_own = self.own_addresses.advertised.contains(address);
        // A lookup has replaced this name by the addresses of its servers.
        let is_replaced = self.peers.contains_key(address) && !self.contains(address);
        if !is_own && !is_replaced {
            return false;
        }

        let mut others = engine.members().filter(|member| member.record.node != engine.me().record.node);
        !others.any(|member| member.record.addresses.contains(address))
    }

    /// Warns if all peers lead back to this server. No connection fails then, so nothing else shows the mistake.
    fn report_peers_that_are_self(&mut self, engine: &ServerEngine) {
        let found = self.find_peers_that_are_self(engine);
        for peer in self.peers_that_are_self.iter().filter(|peer| !found.contains(peer)) {
            self.links.forget(&peer.0);
        }

        for peer in &found {
            let why = if self.unanswered.contains(peer) { OWN_UNANSWERED } else { LEADS_TO_SELF };
            if !self.peers_that_are_self.contains(peer) {
                tracing::warn!(%peer, "no configured peer was met: {why}");
            }
            self.links.report(&peer.0, why.to_owned(), (self.wall)());
        }
        self.peers_that_are_self = found;
    }

    /// The peers that were probably meant to name other servers, if this server is alone and all seeds lead to it.
    fn find_peers_that_are_self(&self, engine: &ServerEngine) -> Vec<Address> {
        let mut seeds = self.peers.values().flat_map(|peer| &peer.seeds);
        let all_lead_to_self =
            seeds.all(|seed| self.own_addresses.advertised.contains(seed) || self.reached_self.contains(seed));
        let knows_other_member = engine.members().nth(1).is_some();
        if !all_lead_to_self || knows_other_member {
            return Vec::new();
        }

        let name = &engine.me().record.name;
        self.peers.keys().filter(|peer| !self.clearly_names_this_server(peer, name)).cloned().collect()
    }

    fn clearly_names_this_server(&self, peer: &Address, name: &str) -> bool {
        // An `advertise_addr` that does not answer may have been copied from another server's file.
        let is_own_address = self.own_addresses.advertised.contains(peer) && !self.unanswered.contains(peer);
        is_own_address || discovery::names_this_machine(peer, name)
    }

    /// Publishes the number of unmet seeds, and warns once. A server that knows no member reports none as failed, so
    /// its other metrics look healthy.
    fn report_unmet(&mut self, engine: &ServerEngine, now: Instant) {
        let unmet = unmet_seeds(engine, now);
        self.links.set_unmet_peers(unmet.len() + self.peers_that_are_self.len());

        let is_overdue = !unmet.is_empty() && now.since(Instant::ZERO) >= UNMET_WARNING_AFTER;
        if is_overdue && !std::mem::replace(&mut self.has_warned_of_unmet, true) {
            let unmet = super::comma_separated(&unmet);
            let hint = "run `knot netcheck`";
            tracing::warn!(unmet, hint, "this server has not met most of its configured peers");
        }
    }

    /// Clears the problems of addresses whose member has connected from its side. Otherwise the earlier error would
    /// come back when that stream ends.
    fn clear_problems_of_connected(&self, engine: &ServerEngine) {
        let wall = (self.wall)();
        for problem in self.links.problems(wall) {
            let address = Address::from(problem.address.as_str());
            let mut owners = engine.members().filter(|member| member.record.addresses.contains(&address));
            if owners.any(|member| engine.is_direct_to(member.record.node)) {
                self.links.resolve(&problem.address, wall);
            }
        }
    }

    /// Finds the seeds that name an IP address, and whose server has since connected under its advertised name. Their
    /// errors are over, and they count as met, although this server has never reached them itself.
    fn update_aliases(&mut self, engine: &mut ServerEngine, resolver: &mut Resolver<BoxedNetwork>, now: Instant) {
        let before = self.all();
        let unmet = unmet_seeds(engine, now);
        let old = std::mem::take(&mut self.aliases);

        for address in alias_targets(engine, &old) {
            let Ok(endpoint) = address.0.parse::<Endpoint>() else { continue };
            let Some(at) = resolver.datagram_address(&endpoint.host().to_string().as_str().into()) else {
                continue;
            };

            let seeds = self.peers.values().flat_map(|peer| &peer.seeds);
            for seed in seeds.filter(|seed| **seed != address && discovery::is_alias(seed, &endpoint, at)) {
                self.links.forget(&seed.0);
                if unmet.contains(seed) || old.contains_key(seed) {
                    self.aliases.insert(seed.clone(), address.clone());
                }
            }
        }

        let after = self.all();
        if after != before {
            engine.join(after, now);
        }
    }
}

fn unmet_seeds(engine: &ServerEngine, now: Instant) -> Vec<Address> {
    if !engine.is_joining() {
        return Vec::new();
    }
    engine.history_status(now).unmet_seeds.unwrap_or_default()
}

/// The advertised addresses that a seed may stand for: those of connected members, and those that have an alias.
fn alias_targets(engine: &ServerEngine, aliases: &BTreeMap<Address, Address>) -> Vec<Address> {
    let mut targets = Vec::new();
    for member in engine.members() {
        let is_connected = engine.is_direct_to(member.record.node);
        for address in &member.record.addresses {
            if is_connected || aliases.values().any(|known| known == address) {
                targets.push(address.clone());
            }
        }
    }
    targets
}

impl Peer {
    /// Replaces the seeds with the answer of a lookup. DNS often omits servers that are down. A joining server
    /// `keeps_omitted` seeds and waits for them, since they may hold the data.
    fn handle_answer(&mut self, mut seeds: BTreeSet<Address>, keeps_omitted: bool) {
        self.largest_answer = self.largest_answer.max(seeds.len());
        if keeps_omitted && seeds.len() < self.largest_answer {
            let room = SEEDS_MAX.saturating_sub(seeds.len());
            let omitted: Vec<Address> = self.seeds.difference(&seeds).take(room).cloned().collect();
            seeds.extend(omitted);
        }
        self.seeds = seeds;
    }
}

async fn look_up(
    own_addresses: &LocalAddresses,
    network: &BoxedNetwork,
    peer: &Address,
    inputs: &mpsc::Sender<Input>,
) -> io::Result<()> {
    let seeds = own_addresses.seeds(network, peer).await?;
    let _ = inputs.send(Input::Seeds(peer.clone(), seeds)).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use knot_engine::Wall;

    use super::*;
    use crate::net::OsNetwork;

    fn set(text: &str) -> BTreeSet<Address> {
        text.split(' ').map(Address::from).collect()
    }

    #[test]
    fn a_joining_server_keeps_the_addresses_that_a_shorter_answer_omits() {
        let mut peer = Peer { seeds: set("name"), largest_answer: 0 };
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
        let peers =
            [("a", many), ("z", set("z"))].map(|(name, seeds)| (name.into(), Peer { seeds, largest_answer: 0 }));
        let wall = Arc::new(|| Wall(0));
        let seeds = Seeds::new(BoxedNetwork::new(OsNetwork), mpsc::channel(1).0, Links::default(), wall);
        let all = Seeds { peers: peers.into(), ..seeds }.all();
        assert!(all.len() == SEEDS_MAX && all.contains(&"z".into()));
    }
}
