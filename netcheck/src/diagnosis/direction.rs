//! One observation in the context of its pair.

use std::fmt::Display;
use std::net::IpAddr;

use crate::cause::{Cause, Finding};
use crate::observation::Observation;
use crate::pair::{Limits, Pair, Party};

const CONNECT_TIMEOUT_US: u32 = 2_000_000;
const CONGESTED_LOSS_PERCENT: u32 = 20;

pub(super) struct Direction<'a> {
    pub(super) from: &'a Party,
    pub(super) to: &'a Party,
    pub(super) seen: &'a Observation,
    pub(super) parallel: &'a [Observation],
    pub(super) opposite: &'a [Observation],
    pub(super) alive: Option<bool>,
    pub(super) limits: Limits,
}

#[derive(Clone, Copy)]
pub(super) enum Side {
    Prober,
    Target,
    Neither,
}

impl<'a> Direction<'a> {
    pub(super) fn all(pair: &'a Pair) -> impl Iterator<Item = Self> {
        let Pair { from, to, forward, backward, .. } = pair;
        let both = [(from, to, forward, backward), (to, from, backward, forward)];
        both.into_iter().flat_map(move |(from, to, parallel, opposite)| {
            let alive = if opposite.is_empty() && !pair.relayed { pair.alive } else { Some(true) };
            parallel.iter().map(move |seen| Self { from, to, seen, parallel, opposite, alive, limits: pair.limits })
        })
    }

    pub(super) fn finding(&self, cause: Cause, side: Side, evidence: impl Display) -> Finding {
        let (from, to) = (self.from.name.as_str(), self.to.name.as_str());
        let (at, peer) = match side {
            Side::Prober => (Some(from), to),
            Side::Target => (Some(to), from),
            Side::Neither => (None, to),
        };
        // What the prober does not receive was sent to its own port.
        let is_inbound = matches!((cause, side), (Cause::OneWay | Cause::UdpBlocked, Side::Prober));
        let port = if is_inbound { self.opposite.iter().find_map(Observation::port) } else { self.seen.port() };
        Finding::on_port(cause, at, peer, port, format!("{from} -> {}: {evidence}", self.seen.target))
    }

    /// The target's own source address, and the address from which the prober saw its connection come.
    pub(super) fn source_of_target(&self) -> Option<(IpAddr, IpAddr)> {
        let mut direct = self.opposite.iter().filter(|seen| !seen.is_web);
        direct.find_map(|seen| Some((seen.route?.source, seen.welcome()?.seen_as)))
    }

    pub(super) fn is_by_name(&self) -> bool {
        self.seen.host.parse::<IpAddr>().is_err() && self.seen.host != "localhost"
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.seen.proxy.is_none() && self.seen.attempts.iter().all(|attempt| attempt.address.ip().is_loopback())
    }

    pub(super) fn is_too_slow_to_connect(&self) -> bool {
        self.seen.round_trip_us() > Some(CONNECT_TIMEOUT_US)
    }

    pub(super) fn is_congested(&self) -> bool {
        let loss_percent = CONGESTED_LOSS_PERCENT.max(self.limits.loss_percent);
        let mut echoes = self.parallel.iter().chain(self.opposite).filter_map(Observation::echoes);
        echoes.any(|udp| udp.loss_percent() >= loss_percent || udp.round_trip_us > CONNECT_TIMEOUT_US)
    }

    pub(super) fn dropped(&self, cause: Cause, receiver: Side, evidence: impl Display) -> Finding {
        let (sender, sent) = match receiver {
            Side::Prober => (Side::Target, self.opposite),
            Side::Target | Side::Neither => (Side::Prober, self.parallel),
        };
        if sent.iter().any(|seen| seen.udp.as_ref().is_some_and(|udp| udp.denied_locally)) {
            return self.finding(Cause::LocalFirewall, sender, format!("{evidence}; the kernel refused to send"));
        }
        self.finding(cause, receiver, evidence)
    }
}
