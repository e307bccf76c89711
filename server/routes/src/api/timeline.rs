//! Member status history since startup.
//!
//! A *transition* is one change of a member's status. Its *evidence* says why this server believed it, and a *witness*
//! is a server that the evidence names.

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_api::build;
use knot_api::cluster::{StatusChange, TimelineQuery, Witness};
use knot_engine::NodeId;
use knot_engine::membership::Evidence;
use knot_formats::timestamp;
use knot_node::handle::ServerEngine;
use knot_node::transitions::{Transition, Transitions};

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
        (name, id) => Some(MemberSelector::new(name, id).ok_or_else(|| {
            RequestError::BadQuery("specify either name=<server name> or id=<32 hexadecimal digits>".to_owned())
        })?),
    };

    let transitions = api.handle.transitions().clone();
    let picked = api.handle.query(move |engine, _| match selector {
        None => Ok(transitions.pick(|_| true)),
        Some(selector) => transitions_of_member(engine, &transitions, &selector),
    });
    let picked = picked.await??;

    let after = format!("],\"total\":{}}}", picked.len());
    Ok(list::rows("{\"data\":[".to_owned(), picked.into_iter().map(|transition| describe(&transition)), after))
}

fn transitions_of_member(
    engine: &ServerEngine,
    transitions: &Transitions,
    selector: &MemberSelector,
) -> Result<Vec<Transition>, MemberError> {
    match find(engine, selector) {
        Ok((node, _)) => Ok(transitions.of(node)),
        // A forgotten member may still have history.
        Err(MemberError::Unknown) => {
            let matching = transitions.pick(|transition| selector.matches(&transition.node, &transition.name));
            if matching.is_empty() { Err(MemberError::Unknown) } else { Ok(matching) }
        }
        Err(error) => Err(error),
    }
}

fn describe(transition: &Transition) -> StatusChange {
    let witness = |node: &NodeId| build!(Witness { id: node.to_string(), name: transition.name_of(node) });
    let mut change = build!(StatusChange {
        at: timestamp::rfc3339(transition.at),
        id: transition.node.to_string(),
        name: transition.name.clone(),
        zone: transition.zone.clone(),
        from: transition.from.map(|from| status_name(from).into()),
        to: status_name(transition.to).into(),
        evidence: evidence_name(&transition.evidence).to_owned(),
        by: transition.evidence.by().as_ref().map(witness),
        why: transition.why(),
    });

    if let Some(accusation) = transition.evidence.accusation() {
        change.refused = accusation.refused.iter().map(witness).collect();
        change.unanswered = accusation.unanswered.iter().map(witness).collect();
        change.unheard_ms =
            accusation.unheard_for.map(|silence| u64::try_from(silence.as_millis()).unwrap_or(u64::MAX));
    }
    change
}

fn evidence_name(evidence: &Evidence) -> &'static str {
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
