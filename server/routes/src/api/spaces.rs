//! Space endpoints.
//!
//! The domain checks the caller's right to each space. A *resident* space is stored only in its zone; other zones hold
//! a *stub* with its owner and zone.

use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use knot_api::spaces::{
    FieldValue, NewSpaceRequest, PostponeRequest, Postponed, RemoteSpace, SharedWith, SpaceAutoStop, SpaceCreated,
    SpaceFailure, SpaceInfo, SpaceList, SpacePort, SpaceUpdate, SpaceWebPort, SpacesQuery, StartSpaceRequest,
    TargetUser, UnshareQuery, WebPortQuery, WebPortRequest,
};
use knot_api::{Success, build};
use knot_domain::accounts::{Caller, Permission, Refusal};
use knot_domain::spaces::record::CustomValue;
use knot_domain::spaces::web_ports::WebPort;
use knot_domain::spaces::{
    Audience, Away, Condition, Failure, NewSpace, OpenPort, PortChoice, SPACES, Shown, SpaceChange, Spaces, Start, View,
};

use super::body;
use super::error::ApiError;
use super::operation::{Needs, Operation, delete, get, post, put};
use super::query;
use super::state::Shared;
use super::users::SUCCESS;

const USES: Needs = Needs::OneOf(&[Permission::UseSpaces, Permission::ManageSpaces]);
const TAG: &str = "Spaces";

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/spaces", TAG, "List your own and shared spaces, or all spaces if you manage them", USES, list)
            .query::<SpacesQuery>()
            .gives::<SpaceList>(),
        post("/api/spaces", TAG, "Create a space from a template", USES, create)
            .takes::<NewSpaceRequest>()
            .gives::<SpaceCreated>()
            .status(201),
        get("/api/spaces/{space_id}", TAG, "Read a space", USES, read).of_record(SPACES).gives::<SpaceInfo>(),
        put("/api/spaces/{space_id}", TAG, "Update a space; omitted fields are unchanged", USES, change)
            .takes::<SpaceUpdate>()
            .of_record(SPACES)
            .gives::<Success>(),
        delete("/api/spaces/{space_id}", TAG, "Delete a space and its volumes", USES, remove)
            .of_record(SPACES)
            .gives::<Success>(),
        post("/api/spaces/{space_id}/start", TAG, "Start a space unless it is running", USES, start)
            .takes::<StartSpaceRequest>()
            .gives::<Success>(),
        post("/api/spaces/{space_id}/restart", TAG, "Restart a space", USES, restart).gives::<Success>(),
        post("/api/spaces/{space_id}/stop", TAG, "Stop a space and keep its volumes", USES, stop).gives::<Success>(),
        post("/api/spaces/{space_id}/postpone", TAG, "Postpone a space's auto-stop", USES, postpone)
            .takes::<PostponeRequest>()
            .gives::<Postponed>(),
        put("/api/spaces/{space_id}/web-ports", TAG, "Open a web port, or choose who may open it", USES, choose_port)
            .takes::<WebPortRequest>()
            .gives::<Success>(),
        delete("/api/spaces/{space_id}/web-ports", TAG, "Close a web port that the owner has opened", USES, close_port)
            .query::<WebPortQuery>()
            .gives::<Success>(),
        post("/api/spaces/{space_id}/transfer", TAG, "Transfer a space to another user", USES, transfer)
            .takes::<TargetUser>()
            .gives::<Success>(),
        post("/api/spaces/{space_id}/share", TAG, "Share a space with another user", USES, share)
            .takes::<TargetUser>()
            .gives::<Success>(),
        delete("/api/spaces/{space_id}/share", TAG, "Stop sharing a space", USES, unshare)
            .query::<UnshareQuery>()
            .gives::<Success>(),
    ]
}

fn describe(spaces: &Spaces, view: View) -> SpaceInfo {
    let Condition { reason, ports, last_failure, auto_stop, .. } = spaces.condition(&view);
    let state = view.state();
    let failure = view.error().map(str::to_owned);
    let unreachable_since = view.silent_since();
    let started_at = view.started_at();
    let is_pending = matches!(view.shown, Shown::Pending | Shown::Starting | Shown::Stopping);

    let shares = view.shares.into_iter().map(|(user_id, username)| build!(SharedWith { user_id, username }));
    let record = view.record;
    let web_ports = spaces.web_ports().of(&record).into_iter().map(describe_web_port).collect();
    let fields = record.custom_fields.into_iter().map(|CustomValue { name, value }| build!(FieldValue { name, value }));

    build!(SpaceInfo {
        state: state.into(),
        failure,
        progress: view.progress,
        unreachable_since,
        started_at,
        is_deployed: view.shown == Shown::Running,
        is_pending,
        is_deleting: view.shown == Shown::Deleting,
        space_id: record.id,
        name: record.name,
        description: record.description,
        note: record.note,
        user_id: record.user_id,
        username: view.owner,
        template_id: record.template_id,
        template_name: view.template,
        zone: record.zone,
        resident: record.resident,
        shares: shares.collect(),
        custom_fields: fields.collect(),
        node_id: record.node_id,
        node_hostname: view.server,
        generation: record.generation,
        created_at: record.created_at,
        reason,
        web_ports,
        ports: ports.into_iter().map(describe_port).collect(),
        last_failure: last_failure.map(describe_failure),
        auto_stop: auto_stop.map(|stop| build!(SpaceAutoStop { at: stop.at, cause: stop.cause.name().into() })),
    })
}

fn describe_port(port: OpenPort) -> SpacePort {
    let OpenPort { name, address, url, container_port, protocol, is_public, .. } = port;
    build!(SpacePort { name, address, url, container_port, protocol, is_public })
}

fn describe_web_port(WebPort { name, port, audience, is_own, origin, .. }: WebPort) -> SpaceWebPort {
    let url = origin.map(|origin| origin + "/");
    build!(SpaceWebPort { name, port, url, audience: audience.name().into(), is_own })
}

fn describe_failure(failure: Failure) -> SpaceFailure {
    let Failure { generation, at, reason, lines, .. } = failure;
    build!(SpaceFailure { generation, at, reason, last_lines: lines.lines().map(str::to_owned).collect() })
}

fn describe_remote(away: Away) -> RemoteSpace {
    let Away { stub, owner, urls } = away;
    build!(RemoteSpace { space_id: stub.space_id, user_id: stub.user_id, username: owner, zone: stub.zone, urls })
}

fn custom_values(fields: Vec<FieldValue>) -> Vec<CustomValue> {
    fields.into_iter().map(|field| CustomValue { name: field.name, value: field.value }).collect()
}

async fn list(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<axum::Json<SpaceList>, ApiError> {
    let SpacesQuery { user_id, template_id, zone, .. } = query::parse(&uri)?;
    let visible = api.spaces.list(&by).await?;

    let here = visible.here.into_iter().filter(|view| {
        passes_filter(&user_id, &view.record.user_id)
            && passes_filter(&template_id, &view.record.template_id)
            && passes_filter(&zone, &view.record.zone)
    });
    // This server has only a stub of a space in another zone, so a filter by template leaves those out.
    let away = visible.away.into_iter().filter(|away| {
        template_id.is_none() && passes_filter(&user_id, &away.stub.user_id) && passes_filter(&zone, &away.stub.zone)
    });

    let spaces: Vec<SpaceInfo> = here.map(|view| describe(&api.spaces, view)).collect();
    Ok(axum::Json(build!(SpaceList { count: spaces.len(), spaces, elsewhere: away.map(describe_remote).collect() })))
}

fn passes_filter(wanted: &Option<String>, actual: &str) -> bool {
    wanted.as_ref().is_none_or(|wanted| wanted == actual)
}

async fn read(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<SpaceInfo>, ApiError> {
    Ok(axum::Json(describe(&api.spaces, api.spaces.read(&by, &id).await?)))
}

async fn create(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let NewSpaceRequest { name, template_id, description, note, zone, resident, user_id, custom_fields, .. } =
        body::form(&api, &headers, body).await?;
    let custom_fields = custom_values(custom_fields);
    let new = NewSpace { name, template_id, description, note, zone, resident, user_id, custom_fields };
    let space_id = api.spaces.create(&by, new).await?;
    Ok((StatusCode::CREATED, axum::Json(build!(SpaceCreated { status: true, space_id }))).into_response())
}

async fn change(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let SpaceUpdate { name, description, note, custom_fields, .. } = body::form(&api, &headers, body).await?;
    let change = SpaceChange { name, description, note, custom_fields: custom_fields.map(custom_values) };
    api.spaces.change(&by, &id, change).await?;
    Ok(SUCCESS)
}

async fn remove(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.spaces.delete(&by, &id).await?;
    Ok(SUCCESS)
}

async fn start(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let StartSpaceRequest { node, .. } = body::form_or_default(&api, &headers, body).await?;
    api.spaces.start(&by, &id, node.as_deref().map_or(Start::Somewhere, Start::On)).await?;
    Ok(SUCCESS)
}

async fn restart(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.spaces.start(&by, &id, Start::Again).await?;
    Ok(SUCCESS)
}

async fn stop(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.spaces.stop(&by, &id).await?;
    Ok(SUCCESS)
}

async fn postpone(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Postponed>, ApiError> {
    const DEFAULT_MINUTES: u32 = 60;
    let PostponeRequest { minutes, .. } = body::form_or_default(&api, &headers, body).await?;
    let until = api.spaces.postpone(&by, &id, Duration::from_mins(minutes.unwrap_or(DEFAULT_MINUTES).into())).await?;
    Ok(axum::Json(build!(Postponed { until })))
}

async fn choose_port(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let WebPortRequest { port, audience, https, .. } = body::form(&api, &headers, body).await?;
    let unknown = || Refusal::Unfit("`audience` must be private, shared, users or public".to_owned());
    let audience = Audience::named(audience.as_str()).ok_or_else(unknown)?;
    api.spaces.choose_port(&by, &id, PortChoice { port, audience, has_tls: https }).await?;
    Ok(SUCCESS)
}

async fn close_port(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<axum::Json<Success>, ApiError> {
    let WebPortQuery { port, .. } = query::parse(&uri)?;
    api.spaces.close_port(&by, &id, port).await?;
    Ok(SUCCESS)
}

async fn transfer(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let TargetUser { user_id, .. } = body::form(&api, &headers, body).await?;
    api.spaces.transfer(&by, &id, &user_id).await?;
    Ok(SUCCESS)
}

async fn share(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let TargetUser { user_id, .. } = body::form(&api, &headers, body).await?;
    api.spaces.share(&by, &id, &user_id).await?;
    Ok(SUCCESS)
}

async fn unshare(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<axum::Json<Success>, ApiError> {
    let UnshareQuery { user_id, .. } = query::parse(&uri)?;
    api.spaces.unshare(&by, &id, user_id.as_deref()).await?;
    Ok(SUCCESS)
}
