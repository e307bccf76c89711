//! Checks a leaf's path to its origin, and its token.

use std::time::Duration;

use knot_domain::leaves::link::HEARTBEAT;
use knot_domain::leaves::{self, Problem};
use knot_netcheck::{Cause, Diagnosis, Finding, Identity, Pair, Party, Target, Verdict, Web, diagnose};
use knot_node::net::{BoxedNetwork, OsNetwork};
use knot_node::netcheck::OriginCheck;
use knot_node::websocket::Dialer;

use crate::config::{Config, OriginConfig};

/// `None` unless the server is a leaf.
pub(crate) fn of(config: &Config, dialer: &Dialer) -> Option<OriginCheck> {
    let (origin, name, dialer) = (config.origin.clone()?, config.name.clone(), dialer.clone());
    Some(Box::new(move |hold| Box::pin(check(origin.clone(), name.clone(), dialer.clone(), hold))))
}

async fn check(origin: OriginConfig, name: String, dialer: Dialer, hold: Duration) -> Diagnosis {
    let (url, at) = (origin.server.to_string(), &origin.server.at);
    let web =
        Web { tls: origin.server.is_tls, path: format!("{}{}", at.prefix, leaves::PATH), bearer: None, upgrade: true };
    let target = Target { host: at.host.host().to_owned(), port: at.host.port(), web: Some(web) };
    let (seen, _) = dialer.prober(None, Identity::default()).probe(&target).await;
    let pair = Pair { from: Party::named(&name), to: Party::named(&url), forward: vec![seen], ..Pair::default() };
    let mut diagnosis = diagnose(&pair);
    for finding in diagnosis.findings.iter_mut().filter(|finding| finding.evidence.ends_with("HTTP 401")) {
        finding.summary = "the origin's release has no leaves, or a proxy requires a login".to_owned();
        finding.remedy = format!("upgrade the cluster, or exempt {} from the login", leaves::PATH);
    }
    let dial = leaves::dial(dialer, BoxedNetwork::new(OsNetwork));
    if diagnosis.verdict == Verdict::Unreachable {
        return diagnosis;
    }
    match leaves::hold(&dial, &url, &origin.token, hold).await {
        Ok(None) => {}
        Ok(Some(after)) => {
            let cause = if after < HEARTBEAT { Cause::IdleCut } else { Cause::ConnectionCut };
            let evidence = format!("{name} -> {url}: cut after {:.0} s", after.as_secs_f64());
            diagnosis.add(Finding::new(cause, None, evidence), Verdict::Degraded);
        }
        Err(problem) => diagnosis.add(refusal(&problem, &name, &url), Verdict::Unreachable),
    }
    diagnosis
}

fn refusal(problem: &Problem, leaf: &str, origin: &str) -> Finding {
    let (cause, at) = match problem.code() {
        "disabled" => (Cause::Misconfigured, Some(origin)),
        "busy" => (Cause::ConnectionLimit, Some(origin)),
        "version" | "protocol" => (Cause::IncompatibleVersion, None),
        code if code.starts_with("token_") || code == "user_inactive" => (Cause::TokenRejected, Some(leaf)),
        _ => (Cause::Unresponsive, None),
    };
    let evidence = format!("{leaf} -> {origin}: the WebSocket opens, but the login fails: {}", problem.code());
    Finding { summary: problem.to_string(), remedy: problem.remedy().to_owned(), ..Finding::new(cause, at, evidence) }
}
