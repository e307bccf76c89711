//! The stream into a space, and the owner's choice of who may use it.
//!
//! A *stream* is a WebSocket to a space's log, a command, a port or its files; to open one is to *enter* the space. A
//! *guest* is a user with whom the space is shared.

mod socket;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, header};
use axum::response::Response;
use knot_api::Success;
use knot_api::inside::{AccessRequest, SpaceAccess};
use knot_domain::accounts::{Caller, Permission, Secret};
use knot_domain::spaces::inside::Entrant;
use knot_node::websocket;

use self::socket::SpaceStream;
use super::body;
use super::error::ApiError;
use super::guard::is_same_origin;
use super::operation::{Needs, Operation, get, put};
use super::state::Shared;
use super::users::SUCCESS;
use crate::serve::{ClientConnection, Takeover};

const USES: Needs = Needs::OneOf(&[Permission::UseSpaces, Permission::ManageSpaces]);
const TAG: &str = "Spaces";

pub(super) fn operations() -> Vec<Operation> {
    const STREAM: &str = "Open a WebSocket for a space's log, a command, a shell, a port or files";
    const CHOOSE: &str = "Choose whether the users that a space is shared with may enter it";
    vec![
        get("/api/spaces/{space_id}/stream", TAG, STREAM, USES, stream).status(101),
        get("/api/spaces/{space_id}/access", TAG, "Read who may enter a space", USES, access).gives::<SpaceAccess>(),
        put("/api/spaces/{space_id}/access", TAG, CHOOSE, USES, set_access).takes::<AccessRequest>().gives::<Success>(),
    ]
}

async fn stream(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(space_id): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let headers = request.headers().clone();
    let switched = websocket::switch(&request);
    let bearer = bearer(&headers);

    // A browser adds the cookie to a WebSocket of any site, and applies no CORS to it.
    let may_be_browser = bearer.is_none() || headers.contains_key(header::ORIGIN);
    if may_be_browser && !is_same_origin(&headers) {
        return Err(ApiError::CrossSite);
    }
    api.spaces.check_entry(&by, &space_id).await?;

    let mut response = switched.map_err(ApiError::NoSpaceWebSocket)?;
    let connection = request.extensions().get::<ClientConnection>().cloned();
    let accepted = SpaceStream { api, connection, entrant: Entrant::new(by, bearer.as_ref()), headers, space_id };
    response
        .extensions_mut()
        .insert(Takeover::new(move |stream, early| Box::pin(accepted.clone().serve(stream, early))));
    Ok(response)
}

/// The credential in `Authorization`. This ignores the scheme, which the guard checks when it authenticates.
pub(super) fn bearer(headers: &HeaderMap) -> Option<Secret> {
    let (_, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    Some(Secret::new(token.trim()))
}

async fn access(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<SpaceAccess>, ApiError> {
    Ok(axum::Json(api.spaces.access(&by, &id).await?))
}

async fn set_access(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let AccessRequest { guests_may_enter, .. } = body::form(&api, &headers, body).await?;
    api.spaces.admit_guests(&by, &id, guests_may_enter).await?;
    Ok(SUCCESS)
}
