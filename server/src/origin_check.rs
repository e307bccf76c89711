//! The network check of a leaf, for `knot netcheck`.
//!
//! It has two steps. A *prober* of `knot-netcheck` first tests the path to the origin, up to the opening of a
//! WebSocket. If that works, the check logs in with the leaf's token and sends test data, which finds a path that cuts
//! long transfers. The result is a *diagnosis*: a verdict, and a *finding* for each problem.

use std::time::Duration;

use knot_domain::leaves::link::HEARTBEAT;
use knot_domain::leaves::{self, Problem, Sustained};
use knot_netcheck::internal::{Context, Probed, SUSTAINED_BYTES, diagnose_in};
use knot_netcheck::{Cause, Cut, Diagnosis, Finding, Identity, Pair, Party, Target, Verdict, Web};
use knot_node::net::{BoxedNetwork, OsNetwork};
use knot_node::netcheck::OriginCheck;
use knot_node::websocket::Dialer;

use crate::config::{Config, OriginConfig};

/// Builds the check, or returns `None` unless the server is a leaf.
pub(crate) fn from_config(config: &Config, dialer: &Dialer) -> Option<OriginCheck> {
    let origin = config.origin.clone()?;
    let name = config.name.clone();
    let dialer = dialer.clone();
    Some(Box::new(move |hold| Box::pin(check(origin.clone(), name.clone(), dialer.clone(), hold))))
}

/// Probes the origin's WebSocket and, if it opens, uses it as a leaf does. `hold` is how long to keep it open.
async fn check(origin: OriginConfig, name: String, dialer: Dialer, hold: Duration) -> Diagnosis {
    let url = origin.server.to_string();
    let at = &origin.server.at;
    let web =
        Web { tls: origin.server.is_tls, path: format!("{}{}", at.prefix, leaves::PATH), bearer: None, upgrade: true };
    let target = Target { host: at.host.host().to_owned(), port: at.host.port(), web: Some(web) };

    let (mut probed, _) = dialer.prober(None, Identity::default()).investigate(&target).await;
    let used = if probed.seen.works() { Some(use_link(&origin, dialer, hold, &mut probed).await) } else { None };

    let mut context = Context::default();
    let forward = vec![context.add(probed)];
    let pair = Pair { from: Party::named(&name), to: Party::named(&url), forward, ..Pair::default() };
    let mut diagnosis = diagnose_in(&pair, &context);

    match used {
        Some(Err(problem)) => diagnosis.add(login_finding(&problem, &name, &url), Verdict::Unreachable),
        Some(Ok(Sustained::OnlyUp)) => {
            let finding = Finding {
                summary: "long transfers from the origin are unchecked".to_owned(),
                remedy: "upgrade the cluster for a full check".to_owned(),
                ..Finding::new(Cause::NotChecked, Some(&url), "its release sends no test data")
            };
            diagnosis.add(finding, Verdict::HEALTHY);
        }
        Some(Ok(_)) | None => {}
    }
    diagnosis
}

/// Logs in, transfers data and holds the connection, as a leaf does. Notes in `probed` how that ended.
async fn use_link(
    origin: &OriginConfig,
    dialer: Dialer,
    hold: Duration,
    probed: &mut Probed,
) -> Result<Sustained, Problem> {
    let dial = leaves::dial(dialer, BoxedNetwork::new(OsNetwork));
    let url = origin.server.to_string();

    let sustained = leaves::sustain(&dial, &url, &origin.token, SUSTAINED_BYTES).await?;
    if let Sustained::Stopped { after_bytes, has_stalled } = sustained {
        probed.note_stop(after_bytes, has_stalled);
    } else if !hold.is_zero() {
        let after = leaves::hold(&dial, &url, &origin.token, hold).await?;
        probed.seen.cut = after.map(|after| Cut { after_s: after.as_secs().max(1), when_idle: after < HEARTBEAT });
    }
    Ok(sustained)
}

/// Explains a failed login, and names the side that must be fixed if the problem tells it.
fn login_finding(problem: &Problem, leaf: &str, origin: &str) -> Finding {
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
