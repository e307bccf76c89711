//! Connects network checks to the engine's membership and sessions.

use std::sync::Arc;

use bytes::Bytes;
use knot_engine::{Address, SessionId};
use tokio::sync::watch;

use super::Driver;
use super::input::Input;
use crate::netcheck::{Call, Checker, Local, Netcheck, Standing, View};

pub(super) struct Checks {
    pub(super) checker: Arc<Checker>,
    seeds: Vec<Address>,
}

impl Driver {
    /// Call before `listen`. Probes use real sockets, so a simulated server has none.
    pub(crate) fn enable_checks(&mut self, netcheck: &Netcheck, seeds: Vec<Address>) {
        let Some(config) = self.parts.session.as_ref().filter(|_| self.parts.simulated.is_none()) else { return };
        let local = Local {
            node: config.node_key.node_id(),
            name: self.engine.me().record.name.clone(),
            cluster: config.cluster.clone(),
            keys: config.keys.subscribe(),
            standing: watch::Sender::new(Standing::of(&self.engine)),
            dialer: self.parts.dialer.clone(),
        };
        let inputs = self.inputs.clone();
        let checker = Checker::new(local, move |call| drop(inputs.try_send(Input::Check(call))));
        netcheck.set_checker(checker.clone());
        self.checks = Some(Checks { checker, seeds });
    }

    pub(super) fn publish_standing(&self) {
        if let Some(checks) = &self.checks {
            checks.checker.local.standing.send_replace(Standing::of(&self.engine));
        }
    }

    /// Returns false for the engine's frames.
    pub(super) fn on_check_frame(&self, session: SessionId, frame: &Bytes) -> bool {
        let Some(checks) = &self.checks else { return false };
        let peer = self.streams.get(&session).and_then(|stream| stream.peer);
        peer.is_some_and(|peer| checks.checker.handle_frame(peer, frame))
    }

    pub(super) fn on_check_call(&mut self, call: Call) {
        match call {
            Call::View(sender) => {
                self.publish_standing();
                let seeds = self.checks.as_ref().map_or(&[][..], |checks| &checks.seeds);
                let _ = sender.send(View::of(&self.engine, seeds, self.now()));
            }
            Call::SendFrame(peer, frame) => {
                if let Some(session) = self.engine.stream_to(peer) {
                    self.send_frame(session, frame);
                }
            }
        }
    }
}
