//! Defects of a path that carries some traffic.
//!
//! A [`Direction`] is one probe from the *prober* to the *target*, and `seen` is what it observed. The *greeting* is
//! its first authenticated exchange over TCP, and `echoes` are the results of its UDP pings if any was answered. Most
//! rules have no proof, so their `suspected` findings state a symptom and list its possible causes.

use super::direction::{CONNECT_TIMEOUT_US, Direction, Side};
use super::symptom::{Proof, Symptom};
use crate::cause::{Cause, Finding};
use crate::clues::{Break, LossyPort, Stop};
use crate::observation::{ConnectError, Cut, MTU_MIN, Transfer, Udp};

/// Below this probability, random loss does not explain a lossless start.
const CHANCE_MIN: f64 = 1e-5;
/// From this loss on, all large pings may vanish by chance, so their absence says nothing about the MTU.
const HEAVY_LOSS_PERCENT: u32 = 70;

/// Applies each rule of this module. A rule returns a finding if the probe shows its defect.
pub(super) fn findings(direction: &Direction<'_>) -> Vec<Finding> {
    [lookup, family, udp_blocked, mtu, loss, slow, jitter, bandwidth, cut]
        .iter()
        .filter_map(|rule| rule(direction))
        .collect()
}

/// Reports a name lookup that succeeded, but took too long.
fn lookup(direction: &Direction<'_>) -> Option<Finding> {
    let took_ms = direction.clues.lookup_ms;
    if took_ms <= CONNECT_TIMEOUT_US / 1_000 || direction.seen.resolve_error.is_some() {
        return None;
    }

    Some(Finding {
        summary: format!("names resolve too slowly on {}", direction.from.name),
        ..direction.suspected(Symptom::SlowLookup, Cause::Slow, Side::Prober, format!("{took_ms} ms"))
    })
}

/// Reports a name whose address of one IP family connects, while that of the other fails.
fn family(direction: &Direction<'_>) -> Option<Finding> {
    if direction.is_loopback() || direction.is_proxied() {
        return None;
    }

    let working = direction.seen.connection()?.address;
    let failed = direction.seen.attempts.iter().find(|attempt| attempt.address.is_ipv4() != working.is_ipv4())?;
    let error = failed.error.as_ref()?;
    // The prober has no route for that family, which is no fault of the target.
    if *error == ConnectError::NoRoute {
        return None;
    }

    let evidence = format!("TCP to {} {error}, but {working} connects", failed.address);
    Some(direction.suspected(Symptom::OneFamily, Cause::FamilyMismatch, Side::Target, evidence))
}

/// Reports that the greeting passed over TCP, but no ping was answered.
fn udp_blocked(direction: &Direction<'_>) -> Option<Finding> {
    let udp = direction.seen.udp.as_ref()?;
    if udp.answered > 0 || direction.seen.welcome().is_none() {
        return None;
    }

    if !direction.loses_replies() {
        let evidence = format!("0 of {} pings answered", udp.sent);
        return Some(direction.dropped(Symptom::NoPongs, Cause::UdpBlocked, Side::Target, evidence));
    }

    let mut finding =
        direction.dropped(Symptom::NoPongs, Cause::UdpBlocked, Side::Prober, "pings arrive, but their replies do not");
    // Both cluster ports are open. Only the replies are dropped, which go to the pings' source address and port.
    if direction.reversed().any(|back| back.has_pongs() || back.loses_replies()) {
        finding.summary = format!("UDP replies from {} to {} do not arrive", direction.to.name, direction.from.name);
    }
    Some(finding)
}

/// Reports large packets that vanish, or else a route whose MTU is too low.
fn mtu(direction: &Direction<'_>) -> Option<Finding> {
    if let Some(udp) = direction.seen.echoes()
        && udp.loss_percent() < HEAVY_LOSS_PERCENT
        && udp.largest_packet_bytes < MTU_MIN
    {
        let evidence = format!("{} bytes pass, {MTU_MIN} do not", udp.largest_packet_bytes);
        return Some(direction.suspected(Symptom::LargePingsVanish, Cause::MtuBlackHole, Side::Neither, evidence));
    }

    if direction.seen.transfer == Some(Transfer::Stalled) && !direction.is_congested() {
        let evidence = "short messages pass, full TCP segments do not";
        return Some(direction.suspected(Symptom::SegmentsVanish, Cause::MtuBlackHole, Side::Neither, evidence));
    }

    let route = direction.seen.route?;
    let mtu = route.mtu?;
    let proof = Proof::from_low_mtu(route)?;
    Some(direction.proven(proof, Cause::MtuLow, Side::Neither, format!("the MTU is {mtu}")))
}

/// Reports lost pings, and tells a rate limit from random loss.
fn loss(direction: &Direction<'_>) -> Option<Finding> {
    let udp = direction.seen.echoes()?;
    if let Some(other) = direction.clues.lossy_port {
        return Some(loss_on_other_port(direction, udp, other));
    }
    if !direction.is_lossy() {
        return None;
    }

    // A rate limit passes a burst and then drops most pings. Random loss that heavy would have hit the burst too.
    let burst = udp.answered_before_loss;
    let later_answered = udp.answered.saturating_sub(burst);
    let later_sent = udp.sent.saturating_sub(burst);
    let later_rate = f64::from(later_answered) / f64::from(later_sent);
    if later_rate < 0.5 && later_rate.powf(burst.into()) < CHANCE_MIN {
        let evidence = format!("the first {burst} pings answered, then {later_answered} of {later_sent}");
        return Some(direction.suspected(Symptom::LateLoss, Cause::RateLimited, Side::Neither, evidence));
    }

    let evidence = format!("{} of {} pings answered", udp.answered, udp.sent);
    Some(direction.suspected(Symptom::Loss, Cause::Loss, Side::Neither, evidence))
}

/// Reports loss that appeared only after the probe had moved on from its first source port.
fn loss_on_other_port(direction: &Direction<'_>, first: &Udp, other: LossyPort) -> Finding {
    let evidence =
        format!("{} of {} pings answered, then {} of {}", first.answered, first.sent, other.answered, other.sent);
    if other.is_alone {
        direction.suspected(Symptom::Loss, Cause::Loss, Side::Neither, evidence + " from another source port")
    } else {
        // The first port lost pings afterwards too, so the loss depends on time rather than on the port.
        direction.suspected(Symptom::LateLoss, Cause::Loss, Side::Neither, evidence)
    }
}

fn slow(direction: &Direction<'_>) -> Option<Finding> {
    let measured_ms = direction.seen.round_trip_us()? / 1_000;
    let limit_ms = direction.limits.round_trip_ms;
    if measured_ms <= limit_ms && !direction.is_too_slow_to_connect() {
        return None;
    }

    let evidence = format!("{measured_ms} ms, limit {limit_ms} ms");
    Some(direction.suspected(Symptom::Delay, Cause::Slow, Side::Neither, evidence))
}

fn jitter(direction: &Direction<'_>) -> Option<Finding> {
    let measured_ms = direction.seen.echoes()?.jitter_us / 1_000;
    let limit_ms = direction.limits.round_trip_ms / 2;
    if measured_ms <= limit_ms {
        return None;
    }

    let evidence = format!("{measured_ms} ms, limit {limit_ms} ms");
    Some(direction.suspected(Symptom::Delay, Cause::Jitter, Side::Neither, evidence))
}

fn bandwidth(direction: &Direction<'_>) -> Option<Finding> {
    let needed = direction.limits.bytes_per_s;
    let measured = direction.seen.bytes_per_s?;
    if measured >= needed {
        return None;
    }

    let evidence = format!("at most {} kB/s, {} kB/s needed", measured.div_ceil(1_000), needed.div_ceil(1_000));
    Some(direction.suspected(Symptom::LowRate, Cause::Bandwidth, Side::Neither, evidence))
}

/// Reports a stream that had worked and then failed, unless congestion explains that.
fn cut(direction: &Direction<'_>) -> Option<Finding> {
    if direction.is_congested() {
        return None;
    }

    let (symptom, evidence) = describe_cut(direction)?;
    let code = if symptom == Symptom::IdleCut { Cause::IdleCut } else { Cause::ConnectionCut };
    Some(direction.suspected(symptom, code, Side::Neither, evidence))
}

/// Returns the symptom and the evidence of a failed stream, from the most specific record that exists.
fn describe_cut(direction: &Direction<'_>) -> Option<(Symptom, String)> {
    if let Some(Stop { after_bytes, how }) = direction.clues.stop {
        let (symptom, verb) = match how {
            Break::Stalled => (Symptom::Frozen, "stalled"),
            Break::Closed => (Symptom::Cut, "was cut"),
            Break::Corrupt => (Symptom::Cut, "delivered altered bytes"),
        };
        return Some((symptom, format!("the transfer {verb} after {} kB", after_bytes / 1_000)));
    }

    if let Some(cut) = direction.seen.cut {
        return Some(match cut {
            Cut { after_s, when_idle: true } => (Symptom::IdleCut, format!("cut after {after_s} s idle")),
            Cut { after_s: 0, .. } => (Symptom::Cut, "one connection failed, and another worked".to_owned()),
            Cut { after_s, .. } => (Symptom::Cut, format!("cut after {after_s} s")),
        });
    }

    if direction.seen.transfer == Some(Transfer::Closed) {
        return Some((Symptom::Cut, "cut after the greeting".to_owned()));
    }

    // A probe that worked may have been too short to meet a limit on the age of connections.
    if !direction.seen.works() {
        return None;
    }
    let age_s = direction.prober.streams_end_after?.as_secs();
    Some((Symptom::Cut, format!("the cluster's last two streams ended early, the second after {age_s} s")))
}
