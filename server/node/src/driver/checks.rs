//! Connects network checks to the engine's membership and sessions.

use bytes::Bytes;
use knot_engine::SessionId;
use tokio::sync::watch;

use super::Driver;
use super::input::Input;
use crate::netcheck::{Call, Checker, ClusterNetwork, Local, Netcheck, Standing, Symptoms, View};

impl Driver {
    /// Call before `listen`. Probes use real sockets, so a simulated server has none.
    pub(crate) fn enable_checks(&mut self, netcheck: &Netcheck) {
        let Some(config) = self.parts.session.as_ref().filter(|_| self.parts.simulated.is_none()) else { return };
        let local = Local {
            node: config.node_key.node_id(),
            name: self.engine.me().record.name.clone(),
            cluster: config.cluster.clone(),
            keys: config.keys.subscribe(),
            standing: watch::Sender::new(Standing::of(&self.engine)),
            dialer: self.parts.dialer.clone(),
            network: ClusterNetwork::new(),
        };
        let inputs = self.inputs.clone();
        let checker = Checker::new(local, move |call| drop(inputs.try_send(Input::Check(call))));
        netcheck.set_checker(checker.clone());
        self.checks = Some(checker);
    }

    pub(super) fn publish_standing(&self) {
        if let Some(checker) = &self.checks {
            checker.local.standing.send_replace(Standing::of(&self.engine));
        }
    }

    /// Returns false for the engine's frames.
    pub(super) fn on_check_frame(&self, session: SessionId, frame: &Bytes) -> bool {
        let Some(checker) = &self.checks else { return false };
        let peer = self.streams.get(&session).and_then(|stream| stream.peer);
        peer.is_some_and(|peer| checker.handle_frame(peer, frame))
    }

    pub(super) fn on_check_call(&mut self, call: Call) {
        match call {
            Call::View(sender) => {
                self.publish_standing();
                let problems = self.parts.links.problems((self.parts.wall)());
                let symptoms = Symptoms {
                    stalled: self.parts.links.stalls().iter().map(|stall| (stall.node, stall.reason)).collect(),
                    detoured: self.detoured(),
                    // Only an incoming stream's problem has an address without a port.
                    refused_hosts: problems.iter().filter_map(|problem| problem.address.parse().ok()).collect(),
                    leading_home: self.seeds.leading_home.clone(),
                    unanswered: self.seeds.unanswered.clone(),
                    bound: self.seeds.home.bound,
                    mismatch: self.seeds.mismatch.clone(),
                };
                let _ = sender.send(View::of(&self.engine, &self.seeds.all(), symptoms, self.now()));
            }
            Call::SendFrame(peer, frame) => {
                if let Some(session) = self.engine.stream_to(peer) {
                    self.send_frame(session, frame);
                }
            }
        }
    }
}
