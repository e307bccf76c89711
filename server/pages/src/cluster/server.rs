//! The server details page and its actions.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::{Caller, Permission};
use knot_engine::{Instant, NodeId};
use knot_node::handle::ServerEngine;
use knot_node::links::Links;
use knot_node::transitions::Transition;
use knot_routes::api::cluster::{MemberSelector, force_leave_member};
use knot_routes::api::error::{ApiError, MemberError};
use knot_routes::api::eviction;
use knot_routes::api::member_status::{EVICTED, status_name};
use knot_routes::api::state::Shared;

use super::row::{ServerRow, path_to};
use crate::form::Fields;
use crate::moment::{Moment, format_duration, milliseconds};
use crate::page::{PageError, Problem, Shell, show_as};

/// What the engine knows about a server.
#[derive(Default)]
struct ServerDetails {
    row: ServerRow,
    url: String,
    addresses: Vec<String>,
    incarnation: String,
    path: String,
    last_seen: Option<std::time::Duration>,
    is_expected: bool,
    zone_at_stake: Option<String>,
}

impl ServerDetails {
    /// Returns `None` if the server is neither a member nor evicted.
    fn read(engine: &ServerEngine, node: &NodeId, links: &Links, now: Instant) -> Option<Self> {
        let Some(member) = engine.member(node) else {
            let is_evicted = engine.evicted().contains(node);
            return is_evicted.then(|| Self { row: ServerRow::unknown_evicted(node), ..Self::default() });
        };

        Some(Self {
            row: ServerRow::new(engine, &member, links, now),
            url: member.record.url.clone(),
            addresses: member.record.addresses.iter().map(ToString::to_string).collect(),
            incarnation: member.record.incarnation.to_string(),
            path: path_to(engine, &member, links),
            last_seen: member.last_seen.map(|seen| now.since(seen)),
            is_expected: member.is_expected(),
            zone_at_stake: engine.zone_at_stake(&member.record.node),
        })
    }
}

/// One change of the server's status.
struct TransitionRow {
    from: &'static str,
    to: &'static str,
    at: Moment,
    why: String,
}

impl TransitionRow {
    fn new(transition: &Transition, now: i64) -> Self {
        Self {
            from: transition.from.map_or("unknown", status_name),
            to: status_name(transition.to),
            at: Moment::new(transition.at.0, now),
            why: transition.why(),
        }
    }
}

#[derive(Template)]
#[template(path = "server.html")]
struct ServerPage {
    shell: Shell,
    problem: Option<Problem>,
    details: ServerDetails,
    steps: Vec<TransitionRow>,
    uptime: String,
    documents: u64,
    may_manage: bool,
    /// Why the server was evicted.
    reason: Option<String>,
}

impl ServerPage {
    async fn new(api: &Shared, shell: Shell, by: &Caller, id: &str) -> Result<Self, ApiError> {
        let node: NodeId = id.parse().map_err(|_| MemberError::Unknown)?;
        let links = api.handle.links().clone();
        let query = api.handle.query(move |engine, now| {
            let documents: u64 = engine.scopes().iter().map(|scope| scope.documents).sum();
            (ServerDetails::read(engine, &node, &links, now), documents)
        });
        let (details, documents) = query.await?;
        let mut details = details.ok_or(MemberError::Unknown)?;
        details.row = details.row.with_report(&api.spaces.places().await?, (api.wall)().0);

        let reason = if details.row.state == EVICTED { eviction::reason_of(api, &node).await? } else { None };
        if details.row.name.is_empty() {
            details.row.name = eviction::name_of(api, &node).await?.unwrap_or_else(|| details.row.id.clone());
        }

        let now = (api.wall)().0;
        Ok(Self {
            shell: shell.watching(&[("watch", "cluster")]),
            problem: None,
            details,
            steps: api
                .handle
                .transitions()
                .of(node)
                .iter()
                .map(|transition| TransitionRow::new(transition, now))
                .collect(),
            uptime: format_duration(api.started.elapsed()),
            documents,
            may_manage: by.may(Permission::ManageCluster),
            reason,
        })
    }

    fn rtt(&self) -> String {
        self.details.row.rtt.map(milliseconds).unwrap_or_default()
    }

    fn last_seen(&self) -> String {
        self.details.last_seen.map(|age| format!("{} ago", format_duration(age))).unwrap_or_default()
    }
}

pub(super) async fn show_one(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    Ok(show_as(StatusCode::OK, &ServerPage::new(&api, shell, &by, &id).await?))
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Leave,
    Evict,
    Readmit,
}

impl Action {
    fn from_name(name: &str) -> Option<Self> {
        match name {
            "leave" => Some(Self::Leave),
            "evict" => Some(Self::Evict),
            "readmit" => Some(Self::Readmit),
            _ => None,
        }
    }

    /// Returns the flash message key.
    async fn run(self, api: &Shared, node: NodeId, fields: &Fields) -> Result<&'static str, ApiError> {
        match self {
            Self::Leave => {
                let force = fields.has("force");
                api.handle
                    .look(move |engine, now| force_leave_member(engine, &MemberSelector::Id(node), force, now))
                    .await??;
                Ok("server-left")
            }
            Self::Evict => {
                let reason = fields.optional_text("reason");
                eviction::evict_member(api, MemberSelector::Id(node), reason).await?;
                Ok("server-evicted")
            }
            Self::Readmit => {
                eviction::readmit_member(api, node).await?;
                Ok("server-readmitted")
            }
        }
    }
}

/// Runs an action once the user has confirmed the server's name.
pub(super) async fn act(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path((id, act)): Path<(String, String)>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let act = Action::from_name(&act).ok_or(ApiError::NoRoute)?;
    let fields = Fields::read(&api, &headers, body).await?;
    let page = ServerPage::new(&api, shell, &by, &id).await?;
    let node: NodeId = id.parse().map_err(|_| MemberError::Unknown)?;

    let problem = if fields.text("name") == page.details.row.name {
        match act.run(&api, node, &fields).await {
            Ok(done) => return Ok(Redirect::to(&format!("/cluster-info?done={done}")).into_response()),
            Err(error) => Problem::from_error(&error),
        }
    } else {
        Problem::new("The server name does not match.", "Nothing was changed. Type the name exactly as shown.")
    };
    Ok(show_as(problem.status, &ServerPage { problem: Some(problem), ..page }))
}
