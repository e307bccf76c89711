//! The parts of the driver that look at the real machine and its network, beside the engine.

use std::sync::Arc;

use bytes::Bytes;
use knot_engine::{Instant, SessionId};
use tokio::sync::watch;

use super::SessionConfig;
use super::cuts::Cuts;
use super::environment::Startup;
use super::input::Input;
use super::reserve::Reserve;
use super::resolver::Resolver;
use super::seeds::Seeds;
use super::stalls::Stalls;
use super::streams::PeerStreams;
use super::upkeep::{FAST_INTERVAL, Ticker};
use crate::handle::ServerEngine;
use crate::links::LinkProblem;
use crate::net::BoxedNetwork;
use crate::netcheck::RecentProbes;
use crate::netcheck::{Checker, ClusterNetwork, EngineSnapshot, LocalProber, MembershipView, Symptoms};

/// A simulated node starts no observer. An observer that was not started ignores what the driver tells it.
pub(crate) struct Observers {
    /// Spare file descriptors.
    pub(super) reserve: Reserve,
    /// Runs and answers network checks.
    pub(super) checker: Option<Arc<Checker>>,
    /// Looks up the configured peers in DNS.
    pub(super) seeds: Seeds,
    /// Samples the progress of replication.
    pub(super) stalls: Stalls,
    /// Notices streams that keep ending at the same age.
    pub(super) cuts: Cuts,
    /// Schedules the periodic work of all observers.
    samples: Option<Ticker>,
}

impl Observers {
    /// Starts every observer that applies. Most need a cluster.
    pub(super) fn all(startup: &Startup<'_>) -> Self {
        let mut observers = Self { samples: Some(Ticker::new(FAST_INTERVAL)), ..Self::none(startup) };
        if let Some(config) = &startup.resources.session {
            observers.reserve = Reserve::take();
            observers.checker = Some(start_checker(config, startup));
            observers.seeds.discover(&startup.resources.peers, startup.resources.dialer.clone(), startup.engine);
        }
        observers
    }

    /// Starts none. The engine dials the peers as they are configured.
    pub(super) fn none(Startup { resources, inputs, .. }: &Startup<'_>) -> Self {
        Self {
            reserve: Reserve::default(),
            checker: None,
            seeds: Seeds::new(
                resources.network.clone(),
                (*inputs).clone(),
                resources.links.clone(),
                resources.wall.clone(),
            ),
            stalls: Stalls::new(resources.links.clone(), resources.wall.clone()),
            cuts: Cuts::default(),
            samples: None,
        }
    }

    /// The time of the next sample. It also wakes an idle node for its [upkeep](super::upkeep).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.samples.as_ref().map(Ticker::next)
    }

    pub(super) fn handle_timeout(
        &mut self,
        engine: &mut ServerEngine,
        streams: &mut PeerStreams,
        resolver: &mut Resolver<BoxedNetwork>,
        now: Instant,
    ) {
        if self.samples.as_mut().is_some_and(|samples| samples.take_due(now)) {
            self.publish_snapshot(engine);
            self.seeds.refresh(engine, resolver, now);
            self.stalls.sample(engine, streams, now);
        }
    }

    /// Handles a frame of a network check or of stall detection. Returns false for the engine's frames.
    pub(super) fn handle_frame(
        &mut self,
        session: SessionId,
        frame: &Bytes,
        engine: &mut ServerEngine,
        streams: &mut PeerStreams,
        now: Instant,
    ) -> bool {
        if let Some(checker) = &self.checker
            && let Some(peer) = streams.peer(session)
            && checker.handle_frame(peer, frame)
        {
            return true;
        }
        self.stalls.handle_frame(session, frame, engine, streams, now)
    }

    /// What a network check needs to know about the cluster.
    pub(super) fn view(&self, engine: &ServerEngine, problems: &[LinkProblem], now: Instant) -> MembershipView {
        self.publish_snapshot(engine);
        let symptoms = Symptoms {
            stalled: self.stalls.published().iter().map(|stall| (stall.node, stall.reason)).collect(),
            cuts: self.cuts.repeated(now),
            detoured: self.stalls.detoured(engine),
            // Only an incoming stream's problem has an address without a port.
            refused_hosts: problems.iter().filter_map(|problem| problem.address.parse().ok()).collect(),
            peers_that_are_self: self.seeds.peers_that_are_self.clone(),
            unanswered: self.seeds.unanswered.clone(),
            bound: self.seeds.own_addresses.bound,
            mismatch: self.seeds.mismatch.clone(),
        };
        MembershipView::from_engine(engine, &self.seeds.all(), symptoms, now)
    }

    /// Updates the copy of the engine's state from which the checker answers probes.
    fn publish_snapshot(&self, engine: &ServerEngine) {
        if let Some(checker) = &self.checker {
            checker.local.snapshot.send_replace(EngineSnapshot::from_engine(engine));
        }
    }
}

fn start_checker(config: &SessionConfig, Startup { engine, resources, inputs }: &Startup<'_>) -> Arc<Checker> {
    let local = LocalProber {
        node: config.node_key.node_id(),
        name: engine.me().record.name.clone(),
        cluster: config.cluster.clone(),
        keys: config.keys.subscribe(),
        snapshot: watch::Sender::new(EngineSnapshot::from_engine(engine)),
        dialer: resources.dialer.clone(),
        network: ClusterNetwork::new(),
        recent: RecentProbes::default(),
    };

    let inputs = (*inputs).clone();
    let checker = Checker::new(local, move |call| drop(inputs.try_send(Input::Check(call))));
    resources.netcheck.set_checker(checker.clone());
    checker
}
