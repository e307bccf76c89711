//! Why no stream opened. The first failing step hides the later ones.

use super::candidates;
use super::direction::{Direction, Side};
use crate::cause::{Cause, Finding};
use crate::observation::{Attempt, ConnectError, Greeting, Observation, WebFailure};

const INTERCEPTORS: [&str; 6] = ["zscaler", "fortinet", "netskope", "cisco umbrella", "sophos", "mitmproxy"];

pub(super) fn failure(way: &Direction<'_>) -> Option<Finding> {
    let seen = way.seen;
    if let Some(error) = &seen.resolve_error {
        return Some(way.finding(
            if seen.proxy.is_some() { Cause::ProxyUnreachable } else { Cause::NameUnresolved },
            Side::Prober,
            error,
        ));
    }
    if seen.connection().is_none() && seen.greeting.is_none() {
        let attempt = seen.attempts.iter().min_by_key(|attempt| attempt.error == Some(ConnectError::NoRoute))?;
        return connect_failure(way, attempt);
    }
    if let Some(failure) = &seen.web_failure {
        return Some(web_failure(way, failure));
    }
    let (cause, side, evidence) = match seen.greeting.as_ref()? {
        Greeting::Welcome(_) | Greeting::Skipped => return None,
        Greeting::Foreign(text) => {
            return Some(way.finding(Cause::PortTaken, Side::Target, format!("answered \"{text}\"")));
        }
        Greeting::Busy => (Cause::NotChecked, Side::Target, "the server is answering too many checks"),
        Greeting::Closed | Greeting::Silent if way.is_congested() => return None,
        Greeting::Closed if seen.echoes().is_some() => {
            (Cause::ConnectionCut, Side::Neither, "TCP closed at once, although UDP accepts the key")
        }
        Greeting::Closed => (Cause::WrongKey, Side::Neither, "connected, then closed without an answer"),
        Greeting::Silent if seen.is_web => {
            (Cause::ProxyBuffers, Side::Target, "upgraded, but a short message got no answer")
        }
        Greeting::Silent => (Cause::Unresponsive, Side::Target, "connected, but the greeting timed out"),
    };
    Some(way.finding(cause, side, evidence))
}

fn connect_failure(way: &Direction<'_>, attempt: &Attempt) -> Option<Finding> {
    let error = attempt.error.as_ref()?;
    let is_proxied = way.seen.proxy.is_some();
    let address = if way.is_by_name() || is_proxied { format!(" to {}", attempt.address) } else { String::new() };
    let udp = if way.seen.echoes().is_some() { ", but UDP answers" } else { "" };
    let evidence = format!("TCP{address} {error}{udp}");
    let (cause, side) = match error {
        ConnectError::NoDescriptors => (Cause::DescriptorLimit, Side::Prober),
        ConnectError::Denied => (Cause::LocalFirewall, Side::Prober),
        _ if is_proxied => (Cause::ProxyUnreachable, Side::Prober),
        _ if way.is_by_name() && way.is_loopback() => (Cause::NameLoopback, Side::Prober),
        _ if let Some(finding) = wrong_address(way, attempt, &evidence) => return Some(finding),
        ConnectError::TimedOut => return (!way.is_congested()).then(|| silence(way, &evidence)),
        ConnectError::Rejected(by) if way.seen.route.is_some_and(|route| route.source == *by) => {
            (Cause::LocalFirewall, Side::Prober)
        }
        ConnectError::Rejected(_) => (Cause::PortRejected, Side::Target),
        _ if way.seen.echoes().is_some() => (Cause::PortRejected, Side::Target),
        ConnectError::Refused if !way.opposite.is_empty() => {
            return Some(candidates::refused_while_running(way, attempt, evidence));
        }
        ConnectError::Refused => (Cause::PortClosed, Side::Target),
        ConnectError::HostUnreachable(_) if way.alive != Some(true) => (Cause::HostDown, Side::Target),
        ConnectError::NoRoute | ConnectError::NetworkUnreachable(_) | ConnectError::HostUnreachable(_) => {
            (Cause::NoRoute, Side::Prober)
        }
        ConnectError::Other(_) => (Cause::NotChecked, Side::Prober),
    };
    Some(way.finding(cause, side, evidence))
}

fn wrong_address(way: &Direction<'_>, attempt: &Attempt, evidence: &str) -> Option<Finding> {
    let (source, seen_as) = way.source_of_target()?;
    let (dialed, name) = (attempt.address.ip(), &way.to.name);
    if seen_as.is_loopback() || matches!(attempt.error, Some(ConnectError::Rejected(_))) {
        None
    } else if dialed == seen_as {
        let evidence = format!("{evidence}; {source} is translated to {seen_as}");
        (source != seen_as).then(|| candidates::behind_nat(way, attempt, evidence))
    } else if way.seen.is_web || way.seen.echoes().is_some() {
        None
    } else {
        Some(candidates::other_address(way, attempt, seen_as, format!("{evidence}; {name} connects from {seen_as}")))
    }
}

/// A one-way drop times out both directions. Only the receivers' ping counts tell it from a partition.
fn silence(way: &Direction<'_>, evidence: &str) -> Finding {
    let answers = |seen: &Observation| seen.connection().is_some() || seen.echoes().is_some();
    let delivered = |all: &[Observation]| all.iter().filter_map(|seen| seen.udp.as_ref()?.delivered).max();
    let is_opposite_open = way.opposite.iter().any(answers);
    let (cause, side, detail) = match (delivered(way.parallel), delivered(way.opposite)) {
        _ if way.parallel.iter().any(answers) => (Cause::PortFiltered, Side::Target, ""),
        (Some(1..), _) => (Cause::OneWay, Side::Prober, "; pings arrive, but their replies do not"),
        (_, back) if is_opposite_open || back > Some(0) => {
            (Cause::OneWay, Side::Target, "; the opposite direction passes")
        }
        _ if way.opposite.iter().any(Observation::has_timed_out) => {
            (Cause::Partitioned, Side::Neither, " in both directions")
        }
        _ => match way.alive {
            Some(true) => (Cause::PortFiltered, Side::Target, "; other servers reach it"),
            Some(false) => (Cause::HostDown, Side::Target, "; no other server reaches it"),
            None => (Cause::NoAnswer, Side::Target, ""),
        },
    };
    let finding = way.dropped(cause, side, format!("{evidence}{detail}"));
    // Without a second vantage point, the prober's own network is as likely.
    let is_located = way.alive.is_some() || !matches!(finding.cause, Cause::PortFiltered | Cause::NoAnswer);
    if is_located { finding } else { Finding { at: None, ..finding } }
}

fn web_failure(way: &Direction<'_>, failure: &WebFailure) -> Finding {
    match failure {
        WebFailure::Tunnel(why) => {
            let proxy = way.seen.proxy.as_deref().unwrap_or_default();
            way.finding(Cause::ProxyRefused, Side::Prober, format!("CONNECT through {proxy}: {why}"))
        }
        WebFailure::Tls(why) => way.finding(Cause::TlsFailed, Side::Target, why),
        WebFailure::NotHttp(why) => way.finding(Cause::PortTaken, Side::Target, why),
        WebFailure::TimedOut if way.seen.proxy.is_some() => {
            way.finding(Cause::NoAnswer, Side::Target, "timed out behind the outbound proxy")
        }
        WebFailure::TimedOut => way.finding(Cause::Unresponsive, Side::Target, "connected, but TLS or HTTP timed out"),
        WebFailure::Untrusted { certificate, signs_any_name } => {
            let issued = format!("issued by {}", certificate.issuer);
            if *signs_any_name {
                way.finding(Cause::TlsIntercepted, Side::Prober, format!("{issued}, which signs any name"))
            } else if INTERCEPTORS.iter().any(|product| issued.to_lowercase().contains(product)) {
                way.finding(Cause::TlsIntercepted, Side::Prober, issued)
            } else if let Some((cause, evidence)) = certificate.defect(way.seen.unix_s) {
                way.finding(cause, Side::Target, evidence)
            } else {
                way.finding(Cause::TlsUnknownAuthority, Side::Prober, issued)
            }
        }
        WebFailure::Status { code, redirect_host: Some(host) } => {
            way.finding(Cause::CaptivePortal, Side::Prober, format!("HTTP {code} redirects to {host}"))
        }
        WebFailure::Status { code, redirect_host: None } => {
            let (cause, side) = match code {
                511 => (Cause::CaptivePortal, Side::Prober),
                101 | 400 | 426 => (Cause::ProxyStripsUpgrade, Side::Target),
                401 | 403 if way.seen.has_token => (Cause::TokenRejected, Side::Prober),
                401 | 403 | 407 => (Cause::ProxyRefused, Side::Neither),
                429 => (Cause::RateLimited, Side::Neither),
                502..=504 => (Cause::ProxyUpstream, Side::Target),
                // Some captive portals answer with their page instead of a redirect.
                200 => (Cause::WrongPath, Side::Neither),
                _ => (Cause::WrongPath, Side::Target),
            };
            way.finding(cause, side, format!("HTTP {code}"))
        }
    }
}
