//! Describes the step at which a stream failed to open. The first failing step hides the later ones.
//!
//! A finding has three parts. The [`Symptom`] selects the possible faults in [`suspects`](super::suspects). The *code*,
//! a [`Cause`], classifies the finding under a stable name. The *evidence* says in words what happened. A `suspected`
//! finding lists several possible faults, whereas a `proven` one names a single cause.
//!
//! A [`Direction`] is one probe from the *prober* to the *target*, and `seen` is what it observed. The *greeting* is
//! its first authenticated exchange, and a *pong* is the authenticated reply to a UDP ping. A [`Side`] names the server
//! to look at first.

use super::direction::{Direction, Side};
use super::symptom::{Proof, Symptom};
use crate::cause::{Cause, Finding};
use crate::certificate::Certificate;
use crate::clues::ExactError;
use crate::observation::{Attempt, ConnectError, Greeting, Observation, WebFailure};

/// Reports the first step that failed: the lookup, the connect, a step towards the WebSocket, or the greeting.
pub(super) fn failure(direction: &Direction<'_>) -> Option<Finding> {
    let seen = direction.seen;
    if let Some(error) = &seen.resolve_error {
        if direction.is_proxied() {
            return Some(direction.suspected(Symptom::NoProxy, Cause::ProxyUnreachable, Side::Prober, error));
        }
        return Some(direction.suspected(Symptom::Unresolved, Cause::NameUnresolved, Side::Prober, error));
    }

    if seen.connection().is_none() && seen.greeting.is_none() {
        return connect_failure(direction, seen.decisive_attempt()?);
    }

    match &seen.web_failure {
        Some(failure) => Some(web_failure(direction, failure)),
        None => greeting_failure(direction, seen.greeting.as_ref()?),
    }
}

fn greeting_failure(direction: &Direction<'_>, greeting: &Greeting) -> Option<Finding> {
    if let Some(proof) = Proof::from_proxy_header(direction.clues) {
        return Some(Finding {
            summary: format!("a load balancer in front of {} sends the PROXY protocol", direction.to.name),
            remedy: "turn the PROXY protocol off for the cluster port, such as `send-proxy` in HAProxy".to_owned(),
            ..direction.proven(proof, Cause::Misconfigured, Side::Target, "the peer received a PROXY header")
        });
    }

    let (symptom, code, side) = match greeting {
        Greeting::Welcome(_) | Greeting::Skipped => return None,
        Greeting::Busy => return Some(direction.unchecked(Side::Target, "the server is answering too many checks")),
        Greeting::Foreign(text) => {
            let evidence = format!("answered \"{text}\"");
            return Some(direction.suspected(Symptom::Foreign, Cause::PortTaken, Side::Target, evidence));
        }
        // Congestion has a finding of its own.
        Greeting::Closed | Greeting::Silent if direction.is_congested() => return None,

        // A responder closes the stream of a prober with another key. Pongs, or a past membership, speak against that
        // explanation.
        Greeting::Closed if direction.has_pongs() => (Symptom::Closed, Cause::ConnectionCut, Side::Neither),
        Greeting::Closed if direction.had_key() => (Symptom::Closed, Cause::PortClosed, Side::Target),
        Greeting::Closed => (Symptom::Closed, Cause::WrongKey, Side::Neither),

        Greeting::Silent if direction.lacks_acks() => (Symptom::Mute, Cause::ConnectionCut, Side::Neither),
        Greeting::Silent if direction.is_web() => (Symptom::Mute, Cause::ProxyBuffers, Side::Target),
        Greeting::Silent => (Symptom::Mute, Cause::Unresponsive, Side::Target),
    };

    let end = if symptom == Symptom::Closed { "closed without an answer" } else { "timed out" };
    let udp = if direction.has_pongs() { ", but UDP answers with the key" } else { "" };
    Some(direction.suspected(symptom, code, side, format!("connected, then {end}{udp}")))
}

fn connect_failure(direction: &Direction<'_>, attempt: &Attempt) -> Option<Finding> {
    let error = attempt.error.as_ref()?;
    let evidence = describe_connect(direction, attempt, error);
    if let Some(proof) = Proof::from_no_descriptors(error) {
        return Some(direction.proven(proof, Cause::DescriptorLimit, Side::Prober, evidence));
    }

    // The prober's own machine stopped the connect, whether it was meant for a proxy or for the target.
    let symptom = Symptom::from_connect_error(error);
    if direction.has_blocking_route() {
        return Some(direction.suspected(symptom, Cause::NoRoute, Side::Prober, evidence));
    }
    if *error == ConnectError::Denied {
        return Some(direction.suspected(symptom, Cause::LocalFirewall, Side::Prober, evidence));
    }

    if direction.is_proxied() {
        return Some(direction.suspected(Symptom::NoProxy, Cause::ProxyUnreachable, Side::Prober, evidence));
    }
    if let Some((code, side)) = classify_address_or_rejection(direction, error) {
        return Some(direction.suspected(symptom, code, side, evidence));
    }

    if *error == ConnectError::TimedOut {
        // Congestion has a finding of its own.
        return if direction.is_congested() { None } else { Some(silence(direction, &evidence)) };
    }

    let (code, side) = classify_error(direction, error);
    Some(direction.suspected(symptom, code, side, evidence))
}

/// Picks the code if a firewall has rejected the connect, or if the dialed address does not seem to be the target's.
fn classify_address_or_rejection(direction: &Direction<'_>, error: &ConnectError) -> Option<(Cause, Side)> {
    if direction.is_by_name() && direction.is_loopback() {
        return Some((Cause::NameLoopback, Side::Prober));
    }

    if matches!(error, ConnectError::Rejected(_)) {
        if direction.is_own_error() {
            return Some((Cause::LocalFirewall, Side::Prober));
        }
        return Some((Cause::PortRejected, Side::Target));
    }

    if (direction.is_behind_nat() && !direction.is_loopback()) || direction.shares_nat() {
        return Some((Cause::NatNotForwarded, Side::Target));
    }
    if direction.comes_from_elsewhere() && !direction.has_pongs() {
        return Some((Cause::AdvertisedUnreachable, Side::Target));
    }
    None
}

/// Picks the code for the remaining errors: a local failure, a reset, or an unreachable host or network.
fn classify_error(direction: &Direction<'_>, error: &ConnectError) -> (Cause, Side) {
    if matches!(error, ConnectError::NoDescriptors | ConnectError::Other(_)) {
        return (Cause::NotChecked, Side::Prober);
    }
    if direction.lacks_source() {
        return (Cause::NoRoute, Side::Prober);
    }

    // The server answers over UDP, or its machine sent the ICMP error itself. Both point to a firewall.
    if direction.has_pongs() || direction.is_error_of_target() {
        return (Cause::PortRejected, Side::Target);
    }
    if *error == ConnectError::Refused {
        return (Cause::PortClosed, Side::Target);
    }

    let is_route_suspect = direction.takes_detour() || direction.lacks_gateway();
    if matches!(error, ConnectError::HostUnreachable(_)) && !direction.is_target_running() && !is_route_suspect {
        return (Cause::HostDown, Side::Target);
    }

    // The two servers have a direct session, so some other address works.
    if direction.talks_directly() {
        return (Cause::AdvertisedUnreachable, Side::Target);
    }
    (Cause::NoRoute, Side::Prober)
}

/// Words the evidence of a failed connect, such as `TCP to 10.0.0.2:3100 refused, but UDP answers`.
fn describe_connect(direction: &Direction<'_>, attempt: &Attempt, error: &ConnectError) -> String {
    let address = if direction.is_by_name() || direction.is_proxied() {
        format!(" to {}", attempt.address)
    } else {
        String::new()
    };
    let error = match (direction.clues.error, direction.error_sender()) {
        (Some(exact @ ExactError::TimeExceeded), Some(router)) => format!("got {exact} from {router}"),
        (Some(exact @ ExactError::NoSourceAddress), _) => format!("failed with {exact}"),
        (Some(exact), _) => format!("{error} ({exact})"),
        (None, _) => error.to_string(),
    };

    let udp = if direction.has_pongs() { ", but UDP answers" } else { "" };
    let origin = match direction.source_of_target() {
        Some(source) if source.is_translated() => format!("; {} is translated to {}", source.own, source.seen_as),
        Some(source) if direction.comes_from_elsewhere() => {
            format!("; {} connects from {}", direction.to.name, source.own)
        }
        _ => String::new(),
    };
    format!("TCP{address} {error}{udp}{origin}")
}

/// Reports a connect that timed out.
///
/// A one-way drop times out both directions. Only the receivers' ping counts tell it from a partition.
///
/// `parallel` has the probes in this direction, and `opposite` those from the target to the prober.
fn silence(direction: &Direction<'_>, evidence: &str) -> Finding {
    let (code, side, detail) = if any_answered(direction.parallel) {
        // Another port, protocol or address of the target works.
        (Cause::PortFiltered, Side::Target, "")
    } else if any_ping_arrived(direction.parallel) {
        (Cause::OneWay, Side::Prober, "; pings arrive, but their replies do not")
    } else if any_answered(direction.opposite) || any_ping_arrived(direction.opposite) {
        (Cause::OneWay, Side::Target, "; the opposite direction passes")
    } else if direction.opposite.iter().any(Observation::has_timed_out) {
        (Cause::Partitioned, Side::Neither, " in both directions")
    } else {
        match direction.alive {
            Some(true) => (Cause::PortFiltered, Side::Target, "; the server runs"),
            Some(false) => (Cause::HostDown, Side::Target, "; no other server reaches it"),
            None => (Cause::NoAnswer, Side::Target, ""),
        }
    };

    // The kernel gives up on ARP at about the same time as the probe.
    let symptom = if direction.lacks_neighbour() { Symptom::HostUnreachable } else { Symptom::Silence };
    let finding = direction.dropped(symptom, code, side, format!("{evidence}{detail}"));

    // If no other server knows whether the target is alive, the prober's own network is as likely to be at fault.
    // The finding then blames neither side.
    let is_located = direction.alive.is_some() || !matches!(finding.cause, Cause::PortFiltered | Cause::NoAnswer);
    if is_located { finding } else { Finding { at: None, ..finding } }
}

/// Whether any of the probes connected or received a pong.
fn any_answered(probes: &[Observation]) -> bool {
    probes.iter().any(|seen| seen.connection().is_some() || seen.echoes().is_some())
}

/// Whether the receiver has counted a ping of any of the probes.
fn any_ping_arrived(probes: &[Observation]) -> bool {
    probes.iter().filter_map(|seen| seen.udp.as_ref()?.delivered).any(|pings| pings > 0)
}

/// Reports why an open TCP connection did not become a WebSocket.
fn web_failure(direction: &Direction<'_>, failure: &WebFailure) -> Finding {
    match failure {
        WebFailure::Tunnel(why) => {
            let evidence = format!("CONNECT through {}: {why}", direction.seen.proxy.as_deref().unwrap_or_default());
            let Some((proof, schemes)) = Proof::from_proxy_challenge(why) else {
                return direction.suspected(Symptom::NoTunnel, Cause::ProxyRefused, Side::Prober, evidence);
            };
            Finding {
                summary: format!("the outbound proxy wants a login by {schemes}, and knot supports only Basic"),
                remedy: "have the proxy allow Basic or exempt this address, add the host to NO_PROXY, or point HTTPS_PROXY at a local proxy that logs in".to_owned(),
                ..direction.proven(proof, Cause::ProxyRefused, Side::Prober, evidence)
            }
        }
        // In TLS 1.3, the demand for a client certificate arrives after the handshake.
        WebFailure::NotHttp(why) if !direction.sends_alert() => {
            let is_closed = ["closed", "reset"].iter().any(|word| why.contains(word));
            let symptom = if is_closed { Symptom::Closed } else { Symptom::Foreign };
            direction.suspected(symptom, Cause::PortTaken, Side::Target, why)
        }
        WebFailure::Tls(why) | WebFailure::NotHttp(why) => {
            direction.suspected(Symptom::TlsBroken, Cause::TlsFailed, Side::Target, why)
        }
        WebFailure::TimedOut if direction.is_proxied() => {
            direction.suspected(Symptom::Mute, Cause::NoAnswer, Side::Target, "timed out behind the outbound proxy")
        }
        WebFailure::TimedOut => direction.suspected(
            Symptom::Mute,
            Cause::Unresponsive,
            Side::Target,
            "connected, but TLS or HTTP timed out",
        ),
        WebFailure::Untrusted { certificate, signs_any_name } => {
            let habit = if *signs_any_name { ", which signs any name" } else { "" };
            untrusted_certificate(direction, certificate, format!("issued by {}{habit}", certificate.issuer))
        }
        WebFailure::Status { code, redirect_host: Some(host) } => {
            let evidence = format!("HTTP {code} redirects to {host}");
            direction.suspected(Symptom::Redirected, Cause::CaptivePortal, Side::Prober, evidence)
        }
        WebFailure::Status { code, redirect_host: None } => unexpected_status(direction, *code),
    }
}

/// Reports a rejected certificate. `issued_by` is the evidence if the issuer is to blame.
fn untrusted_certificate(direction: &Direction<'_>, certificate: &Certificate, issued_by: String) -> Finding {
    // An interceptor's certificate is not the target's, so its dates and names do not matter.
    if direction.looks_inspected() {
        return direction.suspected(Symptom::UnknownIssuer, Cause::TlsIntercepted, Side::Prober, issued_by);
    }

    match certificate.defect(direction.seen.unix_s) {
        Some((code @ Cause::TlsExpired, evidence)) => {
            direction.suspected(Symptom::Expired, code, Side::Target, evidence)
        }
        Some((code @ Cause::TlsWrongName, evidence)) => {
            direction.suspected(Symptom::OtherName, code, Side::Target, evidence)
        }
        Some((code, evidence)) => direction.suspected(Symptom::NotYetValid, code, Side::Target, evidence),
        None => direction.suspected(Symptom::UnknownIssuer, Cause::TlsUnknownAuthority, Side::Prober, issued_by),
    }
}

/// Reports an HTTP response that is neither the expected one nor a redirect to another host.
fn unexpected_status(direction: &Direction<'_>, status: u16) -> Finding {
    let (symptom, code, side) = match status {
        511 => (Symptom::Redirected, Cause::CaptivePortal, Side::Prober),
        101 | 400 | 426 => (Symptom::NoUpgrade, Cause::ProxyStripsUpgrade, Side::Target),
        401 | 403 if direction.has_token() => (Symptom::Forbidden, Cause::TokenRejected, Side::Prober),
        401 | 403 | 407 => (Symptom::Forbidden, Cause::ProxyRefused, Side::Neither),
        429 => (Symptom::TooManyRequests, Cause::RateLimited, Side::Neither),
        502..=504 => (Symptom::BadGateway, Cause::ProxyUpstream, Side::Target),
        // Some captive portals answer with their page instead of a redirect.
        200 => (Symptom::OtherStatus, Cause::WrongPath, Side::Neither),
        _ => (Symptom::OtherStatus, Cause::WrongPath, Side::Target),
    };
    direction.suspected(symptom, code, side, format!("HTTP {status}"))
}
