//! Defects of a path that carries some traffic.

use super::candidates;
use super::direction::{Direction, Side};
use crate::cause::{Cause, Finding};
use crate::observation::{ConnectError, Cut, MTU_MIN, Transfer};

/// Below this probability, random loss does not explain a lossless start.
const CHANCE_MIN: f64 = 1e-5;

pub(super) fn findings(way: &Direction<'_>) -> Vec<Finding> {
    [family, udp_blocked, mtu, loss, slow, jitter, bandwidth, cut].iter().filter_map(|rule| rule(way)).collect()
}

fn family(way: &Direction<'_>) -> Option<Finding> {
    let working = way.seen.connection().filter(|_| !way.is_loopback() && way.seen.proxy.is_none())?.address;
    let failed = way.seen.attempts.iter().find(|attempt| attempt.address.is_ipv4() != working.is_ipv4())?;
    let error = failed.error.as_ref().filter(|error| **error != ConnectError::NoRoute)?;
    let evidence = format!("TCP to {} {error}, but {working} connects", failed.address);
    Some(way.finding(Cause::FamilyMismatch, Side::Target, evidence))
}

fn udp_blocked(way: &Direction<'_>) -> Option<Finding> {
    let udp = way.seen.udp.as_ref().filter(|udp| udp.answered == 0 && way.seen.welcome().is_some())?;
    Some(if udp.delivered > Some(0) {
        let finding = way.dropped(Cause::UdpBlocked, Side::Prober, "pings arrive, but their replies do not");
        let mut back = way.opposite.iter().filter_map(|seen| seen.udp.as_ref());
        if !back.any(|udp| udp.answered > 0 || udp.delivered > Some(0)) {
            return Some(finding);
        }
        // Both cluster ports are open. Only the replies are dropped, which go to the pings' source address and port.
        let (from, to) = (&way.from.name, &way.to.name);
        Finding {
            summary: format!("UDP replies from {to} to {from} are dropped"),
            remedy: format!(
                "allow UDP from the cluster port of {to} to any port of {from}, unless `knot cluster members` there shows tcp+udp"
            ),
            ..finding
        }
    } else {
        let finding = way.dropped(Cause::UdpBlocked, Side::Target, format!("0 of {} pings answered", udp.sent));
        let is_translated = way.source_of_target().is_some_and(|(source, seen_as)| source != seen_as);
        match way.seen.port().filter(|_| is_translated && finding.cause == Cause::UdpBlocked) {
            Some(port) => Finding { remedy: candidates::udp_behind_nat(&way.to.name, port), ..finding },
            None => finding,
        }
    })
}

fn mtu(way: &Direction<'_>) -> Option<Finding> {
    // Under heavy loss, all large pings may vanish by chance.
    let largest = way.seen.echoes().filter(|udp| udp.loss_percent() < 70).map(|udp| udp.largest_packet_bytes);
    let (cause, evidence) = if let Some(bytes @ ..MTU_MIN) = largest {
        (Cause::MtuBlackHole, format!("{bytes} bytes pass, {MTU_MIN} do not"))
    } else if way.seen.transfer == Some(Transfer::Stalled) && !way.is_congested() {
        (Cause::MtuBlackHole, "short messages pass, full TCP segments do not".to_owned())
    } else {
        let mtu = way.seen.route?.mtu.filter(|mtu| *mtu < MTU_MIN.into())?;
        (Cause::MtuLow, format!("the kernel reports an MTU of {mtu}"))
    };
    Some(way.finding(cause, Side::Neither, evidence))
}

fn loss(way: &Direction<'_>) -> Option<Finding> {
    let udp = way.seen.echoes().filter(|udp| udp.loss_percent() >= way.limits.loss_percent.max(1))?;
    let first = udp.answered_before_loss;
    let (answered, sent) = (udp.answered.saturating_sub(first), udp.sent.saturating_sub(first));
    let later_rate = f64::from(answered) / f64::from(sent);
    Some(if later_rate < 0.5 && later_rate.powf(first.into()) < CHANCE_MIN {
        way.finding(
            Cause::RateLimited,
            Side::Neither,
            format!("the first {first} pings answered, then {answered} of {sent}"),
        )
    } else {
        way.finding(Cause::Loss, Side::Neither, format!("{} of {} pings answered", udp.answered, udp.sent))
    })
}

fn slow(way: &Direction<'_>) -> Option<Finding> {
    let (measured_ms, limit_ms) = (way.seen.round_trip_us()? / 1_000, way.limits.round_trip_ms);
    (measured_ms > limit_ms || way.is_too_slow_to_connect())
        .then(|| way.finding(Cause::Slow, Side::Neither, format!("{measured_ms} ms, limit {limit_ms} ms")))
}

fn jitter(way: &Direction<'_>) -> Option<Finding> {
    let (measured_ms, limit_ms) = (way.seen.echoes()?.jitter_us / 1_000, way.limits.round_trip_ms / 2);
    (measured_ms > limit_ms)
        .then(|| way.finding(Cause::Jitter, Side::Neither, format!("{measured_ms} ms, limit {limit_ms} ms")))
}

fn bandwidth(way: &Direction<'_>) -> Option<Finding> {
    let needed = way.limits.bytes_per_s;
    let measured = way.seen.bytes_per_s.filter(|measured| *measured < needed)?;
    let evidence = format!("at most {} kB/s, {} kB/s needed", measured.div_ceil(1_000), needed.div_ceil(1_000));
    Some(way.finding(Cause::Bandwidth, Side::Neither, evidence))
}

fn cut(way: &Direction<'_>) -> Option<Finding> {
    let (cause, evidence) = match way.seen.cut {
        _ if way.is_congested() => return None,
        Some(Cut { after_s, when_idle: true }) => (Cause::IdleCut, format!("cut after {after_s} s idle, twice")),
        Some(Cut { after_s, when_idle: false }) => (Cause::ConnectionCut, format!("cut after {after_s} s")),
        None if way.seen.transfer == Some(Transfer::Closed) => {
            (Cause::ConnectionCut, "cut after the greeting".to_owned())
        }
        None => return None,
    };
    Some(way.finding(cause, Side::Neither, evidence))
}
