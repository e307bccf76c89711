//! What a space's page says besides the state: the reason, the ports, the coming stop and the last failure.

use knot_domain::spaces::{Condition, OpenPort, Spaces, View};

use crate::moment::Moment;
use crate::page::sentence;

pub(super) struct SpaceStatus {
    pub(super) reason: Option<String>,
    pub(super) ports: Vec<OpenPort>,
    /// When and why the server will stop the space.
    pub(super) auto_stop: Option<(Moment, &'static str)>,
    pub(super) failure: Option<LastFailure>,
}

pub(super) struct LastFailure {
    pub(super) when: Moment,
    pub(super) reason: String,
    /// The end of the container's log.
    pub(super) lines: String,
}

impl SpaceStatus {
    pub(super) fn new(spaces: &Spaces, view: &View, now: i64) -> Self {
        let Condition { reason, ports, last_failure, auto_stop, .. } = spaces.condition(view);
        let failure = last_failure.map(|failure| LastFailure {
            when: Moment::new(failure.at, now),
            reason: sentence(&failure.reason),
            lines: failure.lines,
        });
        Self {
            reason: reason.as_deref().map(sentence),
            ports,
            auto_stop: auto_stop.map(|stop| (Moment::new(stop.at, now), stop.cause.words())),
            failure,
        }
    }

    pub(super) fn has_public_port(&self) -> bool {
        self.ports.iter().any(|port| port.is_public)
    }
}
