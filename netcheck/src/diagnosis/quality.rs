//! Defects of a path that carries some traffic.

use super::direction::{CONNECT_TIMEOUT_US, Direction, Side};
use super::symptom::{Proof, Symptom};
use crate::cause::{Cause, Finding};
use crate::clues::{Break, Stop};
use crate::observation::{ConnectError, Cut, MTU_MIN, Transfer};

/// Below this probability, random loss does not explain a lossless start.
const CHANCE_MIN: f64 = 1e-5;

pub(super) fn findings(way: &Direction<'_>) -> Vec<Finding> {
    [lookup, family, udp_blocked, mtu, loss, slow, jitter, bandwidth, cut].iter().filter_map(|rule| rule(way)).collect()
}

fn lookup(way: &Direction<'_>) -> Option<Finding> {
    let took_ms =
        Some(way.clues.lookup_ms).filter(|ms| *ms > CONNECT_TIMEOUT_US / 1_000 && way.seen.resolve_error.is_none())?;
    Some(Finding {
        summary: format!("names resolve too slowly on {}", way.from.name),
        ..way.suspected(Symptom::SlowLookup, Cause::Slow, Side::Prober, format!("{took_ms} ms"))
    })
}

fn family(way: &Direction<'_>) -> Option<Finding> {
    let working = way.seen.connection().filter(|_| !way.is_loopback() && way.seen.proxy.is_none())?.address;
    let failed = way.seen.attempts.iter().find(|attempt| attempt.address.is_ipv4() != working.is_ipv4())?;
    let error = failed.error.as_ref().filter(|error| **error != ConnectError::NoRoute)?;
    let evidence = format!("TCP to {} {error}, but {working} connects", failed.address);
    Some(way.suspected(Symptom::OneFamily, Cause::FamilyMismatch, Side::Target, evidence))
}

fn udp_blocked(way: &Direction<'_>) -> Option<Finding> {
    let udp = way.seen.udp.as_ref().filter(|udp| udp.answered == 0 && way.seen.welcome().is_some())?;
    if !way.loses_replies() {
        return Some(way.dropped(
            Symptom::NoPongs,
            Cause::UdpBlocked,
            Side::Target,
            format!("0 of {} pings answered", udp.sent),
        ));
    }
    let mut finding =
        way.dropped(Symptom::NoPongs, Cause::UdpBlocked, Side::Prober, "pings arrive, but their replies do not");
    // Both cluster ports are open. Only the replies are dropped, which go to the pings' source address and port.
    if way.reversed().any(|back| back.has_pongs() || back.loses_replies()) {
        finding.summary = format!("UDP replies from {} to {} do not arrive", way.to.name, way.from.name);
    }
    Some(finding)
}

fn mtu(way: &Direction<'_>) -> Option<Finding> {
    // Under heavy loss, all large pings may vanish by chance.
    let largest = way.seen.echoes().filter(|udp| udp.loss_percent() < 70).map(|udp| udp.largest_packet_bytes);
    let (symptom, seen) = if let Some(bytes @ ..MTU_MIN) = largest {
        (Symptom::LargePingsVanish, format!("{bytes} bytes pass, {MTU_MIN} do not"))
    } else if way.seen.transfer == Some(Transfer::Stalled) && !way.is_congested() {
        (Symptom::SegmentsVanish, "short messages pass, full TCP segments do not".to_owned())
    } else {
        let (route, mtu) = (way.seen.route?, way.seen.route?.mtu?);
        return Some(way.proven(Proof::of_low_mtu(route)?, Cause::MtuLow, Side::Neither, format!("the MTU is {mtu}")));
    };
    Some(way.suspected(symptom, Cause::MtuBlackHole, Side::Neither, seen))
}

fn loss(way: &Direction<'_>) -> Option<Finding> {
    if let Some((first, other)) = way.seen.echoes().zip(way.clues.lossy_port.as_ref()) {
        let seen =
            format!("{} of {} pings answered, then {} of {}", first.answered, first.sent, other.answered, other.sent);
        return Some(if other.is_alone {
            way.suspected(Symptom::Loss, Cause::Loss, Side::Neither, seen + " from another source port")
        } else {
            way.suspected(Symptom::LateLoss, Cause::Loss, Side::Neither, seen)
        });
    }
    let udp = way.seen.echoes().filter(|_| way.is_lossy())?;
    let first = udp.answered_before_loss;
    let (answered, sent) = (udp.answered.saturating_sub(first), udp.sent.saturating_sub(first));
    let later_rate = f64::from(answered) / f64::from(sent);
    Some(if later_rate < 0.5 && later_rate.powf(first.into()) < CHANCE_MIN {
        way.suspected(
            Symptom::LateLoss,
            Cause::RateLimited,
            Side::Neither,
            format!("the first {first} pings answered, then {answered} of {sent}"),
        )
    } else {
        way.suspected(
            Symptom::Loss,
            Cause::Loss,
            Side::Neither,
            format!("{} of {} pings answered", udp.answered, udp.sent),
        )
    })
}

fn slow(way: &Direction<'_>) -> Option<Finding> {
    let (measured_ms, limit_ms) = (way.seen.round_trip_us()? / 1_000, way.limits.round_trip_ms);
    (measured_ms > limit_ms || way.is_too_slow_to_connect()).then(|| {
        way.suspected(Symptom::Delay, Cause::Slow, Side::Neither, format!("{measured_ms} ms, limit {limit_ms} ms"))
    })
}

fn jitter(way: &Direction<'_>) -> Option<Finding> {
    let (measured_ms, limit_ms) = (way.seen.echoes()?.jitter_us / 1_000, way.limits.round_trip_ms / 2);
    (measured_ms > limit_ms).then(|| {
        way.suspected(Symptom::Delay, Cause::Jitter, Side::Neither, format!("{measured_ms} ms, limit {limit_ms} ms"))
    })
}

fn bandwidth(way: &Direction<'_>) -> Option<Finding> {
    let needed = way.limits.bytes_per_s;
    let measured = way.seen.bytes_per_s.filter(|measured| *measured < needed)?;
    let evidence = format!("at most {} kB/s, {} kB/s needed", measured.div_ceil(1_000), needed.div_ceil(1_000));
    Some(way.suspected(Symptom::LowRate, Cause::Bandwidth, Side::Neither, evidence))
}

fn cut(way: &Direction<'_>) -> Option<Finding> {
    let (symptom, seen) = match (way.clues.stop, way.seen.cut) {
        _ if way.is_congested() => return None,
        (Some(Stop { after_bytes, how }), _) => {
            let (symptom, verb) = match how {
                Break::Stalled => (Symptom::Frozen, "stalled"),
                Break::Closed => (Symptom::Cut, "was cut"),
                Break::Corrupt => (Symptom::Cut, "delivered altered bytes"),
            };
            (symptom, format!("the transfer {verb} after {} kB", after_bytes / 1_000))
        }
        (None, Some(Cut { after_s, when_idle: true })) => (Symptom::IdleCut, format!("cut after {after_s} s idle")),
        (None, Some(Cut { after_s: 0, .. })) => (Symptom::Cut, "one connection failed, and another worked".to_owned()),
        (None, Some(Cut { after_s, .. })) => (Symptom::Cut, format!("cut after {after_s} s")),
        (None, None) if way.seen.transfer == Some(Transfer::Closed) => {
            (Symptom::Cut, "cut after the greeting".to_owned())
        }
        (None, None) => {
            let age_s = way.prober.streams_end_after.filter(|_| way.seen.works())?.as_secs();
            (Symptom::Cut, format!("the cluster's last two streams ended early, the second after {age_s} s"))
        }
    };
    let code = if symptom == Symptom::IdleCut { Cause::IdleCut } else { Cause::ConnectionCut };
    Some(way.suspected(symptom, code, Side::Neither, seen))
}
