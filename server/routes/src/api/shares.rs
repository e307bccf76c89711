//! Share endpoints.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Extension, Json};
use knot_api::shares::{ShareCreated, ShareInfo, ShareList, ShareParty, ShareRequest, SharesQuery};
use knot_api::{Success, build};
use knot_domain::accounts::{Caller, Grant, ListedShare, ListedShares, NamedReceiver, Receiver, Refusal};
use knot_engine::Wall;
use knot_formats::timestamp;

use super::error::{ApiError, RequestError};
use super::operation::{Needs, Operation, delete, get, post};
use super::state::{Api, Shared};
use super::users::SUCCESS;
use super::{body, query};

const TAG: &str = "Shares";

pub(super) fn operations() -> [Operation; 3] {
    [
        get("/api/shares", TAG, "List the shares that you have given and received", Needs::Login, list)
            .query::<SharesQuery>()
            .gives::<ShareList>(),
        post("/api/shares", TAG, "Share documents with a user or a group", Needs::Login, create)
            .takes::<ShareRequest>()
            .gives::<ShareCreated>()
            .status(201),
        delete("/api/shares/{share_id}", TAG, "Revoke a share that you have given or received", Needs::Login, revoke)
            .gives::<Success>(),
    ]
}

/// Creates a share, and returns its id.
pub async fn share(api: &Api, by: &Caller, request: &ShareRequest) -> Result<String, ApiError> {
    let to = match (request.user.as_deref(), request.group.as_deref()) {
        (Some(user), None) => NamedReceiver::User(user.trim()),
        (None, Some(group)) => NamedReceiver::Group(group.trim()),
        (Some(_), Some(_)) | (None, None) => {
            return Err(RequestError::BadBody("send either \"user\" or \"group\"").into());
        }
    };

    let grant = Grant::new(&request.collection, &request.prefix, request.access.as_str()).map_err(|refusal| {
        if let Refusal::Invalid { why, .. } = refusal { Refusal::Invalid { field: "share", why } } else { refusal }
    })?;
    Ok(api.accounts.shares().create(by, to, &grant).await?)
}

async fn create(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<ShareCreated>), ApiError> {
    let share_id = share(&api, &by, &body::form(&api, &headers, body).await?).await?;
    Ok((StatusCode::CREATED, Json(build!(ShareCreated { status: true, share_id }))))
}

async fn list(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ShareList>, ApiError> {
    let SharesQuery { user_id, .. } = query::parse(&uri)?;
    let user = user_id.as_deref().or(by.user()).ok_or(Refusal::NeedsUser)?;
    let ListedShares { given, received } = api.accounts.shares().list(&by, user).await?;
    let given = given.into_iter().map(describe).collect();
    let received = received.into_iter().map(describe).collect();
    Ok(Json(build!(ShareList { given, received })))
}

async fn revoke(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Success>, ApiError> {
    api.accounts.shares().revoke(&by, &id).await?;
    Ok(SUCCESS)
}

fn describe(ListedShare { share, giver_name, receiver_name, is_in_effect }: ListedShare) -> ShareInfo {
    let (user, group) = match share.receiver {
        Receiver::User(id) => (Some(build!(ShareParty { id, name: receiver_name })), None),
        Receiver::Group(id) => (None, Some(build!(ShareParty { id, name: receiver_name }))),
    };
    build!(ShareInfo {
        share_id: share.id,
        giver: build!(ShareParty { id: share.giver, name: giver_name }),
        user,
        group,
        collection: share.grant.collection().to_owned(),
        prefix: share.grant.prefix().to_owned(),
        access: share.grant.access().into(),
        in_effect: is_in_effect,
        created_at: timestamp::rfc3339(Wall(share.created_at)),
    })
}
