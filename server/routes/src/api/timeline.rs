//! Member status history since startup.

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_api::build;
use knot_api::cluster::{StatusChange, TimelineQuery, Witness};
use knot_engine::NodeId;
use knot_engine::membership::{Accusation, Evidence};
use knot_formats::timestamp;
use knot_node::transitions::Transition;

use super::cluster::{MemberSelector, find};
use super::error::{ApiError, MemberError, RequestError};
use super::list;
use super::member_status::status_name;
use super::query;
use super::state::Shared;

/// Streams a `MemberTimeline`.
pub(super) async fn timeline(State(api): State<Shared>, uri: Uri) -> Result<Response, ApiError> {
    let TimelineQuery { name, id, .. } = query::parse(&uri)?;
    let selector = match (name, id) {
        (None, None) => None,
        (name, id) => Some(MemberSelector::of(name, id).ok_or_else(|| {
            RequestError::BadQuery("specify either name=<server name> or id=<32 hexadecimal digits>".to_owned())
        })?),
    };
    let steps = api.handle.transitions().clone();
    let picked = api.handle.query(move |engine, _| match selector {
        None => Ok(steps.pick(|_| true)),
        Some(selector) => match find(engine, &selector) {
            Ok((node, _)) => Ok(steps.of(node)),
            // A forgotten member may still have history.
            Err(MemberError::Unknown) => {
                let of_it = steps.pick(|step| selector.is(&step.node, &step.name));
                if of_it.is_empty() { Err(MemberError::Unknown) } else { Ok(of_it) }
            }
            Err(error) => Err(error),
        },
    });
    let picked = picked.await??;
    let after = format!("],\"total\":{}}}", picked.len());
    Ok(list::rows("{\"data\":[".to_owned(), picked.into_iter().map(|transition| row(&transition)), after))
}

fn row(transition: &Transition) -> StatusChange {
    let witness = |node: &NodeId| build!(Witness { id: node.to_string(), name: transition.name_of(node) });
    let (by, accusation) = (transition.evidence.by(), transition.evidence.accusation());
    let witnesses =
        |named: fn(&Accusation) -> &Vec<NodeId>| accusation.map(named).into_iter().flatten().map(witness).collect();
    let unheard_for = accusation.and_then(|accusation| accusation.unheard_for);
    build!(StatusChange {
        at: timestamp::rfc3339(transition.at),
        id: transition.node.to_string(),
        name: transition.name.clone(),
        zone: transition.zone.clone(),
        from: transition.from.map(|from| status_name(from).into()),
        to: status_name(transition.to).into(),
        evidence: kind(&transition.evidence).to_owned(),
        by: by.as_ref().map(witness),
        refused: witnesses(|accusation| &accusation.refused),
        unanswered: witnesses(|accusation| &accusation.unanswered),
        unheard_ms: unheard_for.map(|long| u64::try_from(long.as_millis()).unwrap_or(u64::MAX)),
        why: transition.why(),
    })
}

fn kind(evidence: &Evidence) -> &'static str {
    match evidence {
        Evidence::Met => "met",
        Evidence::HeardAgain => "heard_again",
        Evidence::Started => "started",
        Evidence::Denied => "denied",
        Evidence::Accused(_) => "accused",
        Evidence::Unheard => "unheard",
        Evidence::Goodbye => "goodbye",
        Evidence::TakenOut { .. } => "taken_out",
        Evidence::ShutOut => "shut_out",
    }
}
