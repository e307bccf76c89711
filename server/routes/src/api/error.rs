//! Maps errors to HTTP statuses, messages and hints.
//!
//! Each child module describes one family of errors. An *entry* is a numbered item that waits for an operator: an
//! unplaced edit, a damaged document, or a refused change of a leaf.

mod base;
mod busy;
mod causal;
mod engine;
mod member;
mod refused;
mod request;
mod rule;

use std::borrow::Cow;

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use knot_api::error::{AuthFailure, ErrorBody};
use knot_domain::accounts::{AccountError, Permission, Refusal};
use knot_domain::documents::based::BaseError;
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::rules::RuleError;
use knot_engine::documents::NameError;
use knot_engine::{EditError, Etag, ReadError, ReviewError};
use knot_node::handle::{CausalError, Stopped};
use serde_json::json;

pub use self::busy::UserBusy;
pub use self::member::MemberError;
pub use self::request::RequestError;
use super::etag;
use super::operation::Needs;

pub(super) const PATCH_TYPES: &str =
    "application/merge-patch+json, application/json-patch+json, application/vnd.knot.increment+json";

/// Why a request has failed. [`ApiError::parts`] gives each variant its status, message and hint.
#[derive(Clone, Debug, PartialEq)]
pub enum ApiError {
    Unauthorized,
    /// The token may be valid on the servers that this one has not met.
    UnauthorizedWhileJoining,
    /// The session belongs to a deleted user.
    UserDeleted,
    /// A feed that may only resume would need a full snapshot.
    CannotResume,
    /// In a batch, the write before one with the base `previous` has failed, or has given no base.
    PreviousWriteFailed,
    Forbidden(Needs),
    /// The request is outside the token's scopes.
    TokenLimited,
    /// The document or collection is outside the grants of the caller's roles or token.
    NotGranted,
    /// A browser has sent the request for a page of another origin.
    CrossSite,
    Refused(Refusal),
    NoRoute,
    WrongMethod,
    /// A write to a `knot.` collection.
    ReservedCollection,
    HistoryIsReadOnly,
    Request(RequestError),
    Name(NameError),
    /// The document belongs to another zone, whose servers are at `urls`.
    Misdirected {
        zone: String,
        urls: Vec<String>,
    },
    /// `Misdirected` without URLs, for callers without cluster access.
    HeldElsewhere,
    /// The collection or key is `.` or `..`.
    Unaddressable,
    SettingsDamaged,
    Rule(RuleError),
    Base(BaseError),
    Edit(EditError),
    Read(ReadError),
    Review(ReviewError),
    VersionDeleted,
    /// `If-Match` failed on a GET.
    PreconditionFailed(Etag),
    Member(MemberError),
    Causal(CausalError),
    /// Like [`CausalError::Behind`], for a page that removes the causal token's cookie.
    PageBehind,
    /// No unplaced edit or damaged document has the requested number.
    NoEntry,
    /// The entry cannot be resolved yet, because the server still expects its document from a peer.
    EntryInProgress,
    /// A refused change belongs to a collection that the leaf does not sync.
    NotSelected,
    /// The cluster has stored the first changes of a refused entry, so applying it would count them twice.
    PartlyStored,
    /// Applying all entries leaves out those that another server may still replay.
    AwaitsAuthor,
    NoWebSocket(String),
    /// The stream into a space was requested without an upgrade.
    NoSpaceWebSocket(String),
    Stopping,
    NotReady(&'static str),
    BadConfig(String),
    UserBusy(UserBusy),
    TooManyConnections(usize),
    TooManyOfOneHost(usize),
    TooManyStreams {
        all: usize,
        per_host: usize,
    },
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        Self::Request(error)
    }
}

impl From<MemberError> for ApiError {
    fn from(error: MemberError) -> Self {
        Self::Member(error)
    }
}

impl From<CausalError> for ApiError {
    fn from(error: CausalError) -> Self {
        if error == CausalError::Stopped { Self::Stopping } else { Self::Causal(error) }
    }
}

impl From<EditError> for ApiError {
    fn from(error: EditError) -> Self {
        Self::Edit(error)
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        Self::Read(error)
    }
}

impl From<ReviewError> for ApiError {
    fn from(error: ReviewError) -> Self {
        Self::Review(error)
    }
}

impl From<NameError> for ApiError {
    fn from(error: NameError) -> Self {
        Self::Name(error)
    }
}

impl From<Refusal> for ApiError {
    fn from(error: Refusal) -> Self {
        Self::Refused(error)
    }
}

impl From<AccountError> for ApiError {
    fn from(error: AccountError) -> Self {
        match error {
            AccountError::Refused(refusal) => Self::Refused(refusal),
            AccountError::Edit(error) => Self::Edit(error),
            AccountError::Read(error) => Self::Read(error),
            AccountError::Elsewhere { zone, urls } => Self::Misdirected { zone, urls },
            AccountError::Stopped => Self::Stopping,
        }
    }
}

impl From<DocumentError> for ApiError {
    fn from(error: DocumentError) -> Self {
        match error {
            DocumentError::Forbidden => Self::Forbidden(Needs::Collection),
            DocumentError::NotGranted => Self::NotGranted,
            DocumentError::Reserved => Self::ReservedCollection,
            DocumentError::Unaddressable => Self::Unaddressable,
            DocumentError::SettingsDamaged => Self::SettingsDamaged,
            DocumentError::Elsewhere { zone, urls } => Self::Misdirected { zone, urls },
            DocumentError::Refused(refusal) => Self::Refused(refusal),
            DocumentError::Rule(error) => Self::Rule(error),
            DocumentError::Base(error) => Self::Base(error),
            DocumentError::Name(error) => Self::Name(error),
            DocumentError::Edit(error) => Self::Edit(error),
            DocumentError::Read(error) => Self::Read(error),
            DocumentError::Syntax(error) => error.into(),
            DocumentError::InvalidQuery(why) => RequestError::BadQuery(why).into(),
            DocumentError::ScanTooLarge { documents, bytes } => RequestError::ScanTooLarge { documents, bytes }.into(),
            DocumentError::NoEntry => Self::NoEntry,
            DocumentError::EntryInProgress => Self::EntryInProgress,
            DocumentError::AwaitsAuthor => Self::AwaitsAuthor,
            DocumentError::NotSelected => Self::NotSelected,
            DocumentError::PartlyStored => Self::PartlyStored,
            DocumentError::Stopped => Self::Stopping,
        }
    }
}

impl From<Stopped> for ApiError {
    fn from(_: Stopped) -> Self {
        Self::Stopping
    }
}

/// What a response says about an error.
#[derive(Debug)]
pub struct ErrorParts {
    /// The HTTP status.
    pub status: StatusCode,
    /// What went wrong.
    pub message: Cow<'static, str>,
    /// What the user can do about it.
    pub hint: Cow<'static, str>,
}

fn parts(status: StatusCode, message: impl Into<Cow<'static, str>>, hint: impl Into<Cow<'static, str>>) -> ErrorParts {
    ErrorParts { status, message: message.into(), hint: hint.into() }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (status, body) = self.body();
        let mut response = (status, axum::Json(body)).into_response();
        for (name, value) in self.headers(status) {
            response.headers_mut().insert(name, value);
        }
        response
    }
}

impl ApiError {
    /// A serialized response, for closing a connection before a request is parsed.
    pub(super) fn raw(&self) -> Vec<u8> {
        let (status, body) = self.body();
        let body = json!(body).to_string();
        let retry = if status == StatusCode::SERVICE_UNAVAILABLE { "retry-after: 5\r\n" } else { "" };
        let length = body.len();
        let head = format!(
            "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\nconnection: close\r\n{retry}\r\n"
        );
        [head, body].concat().into_bytes()
    }

    pub fn parts(&self) -> ErrorParts {
        match self {
            Self::Unauthorized | Self::UnauthorizedWhileJoining => parts(
                StatusCode::UNAUTHORIZED,
                "authentication required",
                "log in, or send an API token as `Authorization: Bearer <token>`; the admin token is in the file `admin.token` in the server's data_dir",
            ),
            Self::UserDeleted => parts(StatusCode::UNAUTHORIZED, "the user is deleted", "log in with another account"),
            Self::CannotResume => {
                parts(StatusCode::GONE, "the feed cannot resume at this position", "ask again without `since`")
            }
            Self::PreviousWriteFailed => parts(
                StatusCode::FAILED_DEPENDENCY,
                "the previous write has failed, or its answer has no `base`",
                "look at the answer to the previous write",
            ),
            Self::Forbidden(needs) => parts(
                StatusCode::FORBIDDEN,
                "permission denied",
                format!("this requires {}; ask an administrator for access", needed(*needs)),
            ),
            Self::TokenLimited => parts(
                StatusCode::FORBIDDEN,
                "the token's scopes do not allow this request",
                "change the token's scopes, or create another token",
            ),
            Self::NotGranted => not_granted(),
            Self::CrossSite => parts(
                StatusCode::FORBIDDEN,
                "cross-site request blocked: the origin is missing or does not match",
                "submit the request from this server's pages; API clients should use a token instead of a cookie",
            ),
            Self::Refused(error) => refused::describe(error),
            Self::NoRoute => no_route(),
            Self::WrongMethod => parts(StatusCode::METHOD_NOT_ALLOWED, "method not allowed", "see the Allow header"),
            Self::ReservedCollection => parts(
                StatusCode::FORBIDDEN,
                "`knot.` collections are reserved and read-only",
                "use the dedicated endpoints, such as /api/users or POST /api/cluster/evict; for your own documents, choose another collection name",
            ),
            Self::HistoryIsReadOnly => parts(
                StatusCode::METHOD_NOT_ALLOWED,
                "a document's history is read-only",
                "if the key itself ends in /history, encode its last slash as %2F",
            ),
            Self::Name(error) => parts(
                StatusCode::BAD_REQUEST,
                error.to_string(),
                "the path is /api/documents/{collection}/{key}, or /api/zones/{zone}/documents/{collection}/{key}",
            ),
            Self::Misdirected { zone, urls } => misdirected(zone, urls),
            Self::HeldElsewhere => parts(
                StatusCode::MISDIRECTED_REQUEST,
                "this server does not hold that zone's documents",
                "use a server in that zone; ask an administrator for its address",
            ),
            Self::Unaddressable => unaddressable(),
            Self::SettingsDamaged => settings_damaged(),
            Self::Rule(error) => rule::describe(error),
            Self::Base(error) => base::describe(*error),
            Self::Edit(error) => engine::describe_edit(error),
            Self::Read(error) => engine::describe_read(error),
            Self::Review(error) => engine::describe_review(error),
            Self::VersionDeleted => version_deleted(),
            Self::PreconditionFailed(_) => engine::precondition_failed(),
            Self::NoEntry => no_entry(),
            Self::EntryInProgress => entry_in_progress(),
            Self::NotSelected => not_selected(),
            Self::PartlyStored => partly_stored(),
            Self::AwaitsAuthor => awaits_author(),
            Self::Stopping => parts(
                StatusCode::SERVICE_UNAVAILABLE,
                "the server is shutting down",
                "use another server, or retry after the restart",
            ),
            Self::NotReady(why) => {
                parts(StatusCode::SERVICE_UNAVAILABLE, *why, "use another server; see the server log for details")
            }
            Self::BadConfig(why) => parts(
                StatusCode::UNPROCESSABLE_ENTITY,
                format!("the configuration was not reloaded: {why}"),
                "fix the configuration file and retry",
            ),
            Self::TooManyConnections(limit) => parts(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("too many connections: all {limit} are in use"),
                "retry shortly or use another server; reuse connections with keep-alive",
            ),
            Self::TooManyOfOneHost(limit) => parts(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("too many connections from this host (limit {limit})"),
                "reuse connections with keep-alive; in a reverse proxy, limit the connections per upstream server",
            ),
            Self::TooManyStreams { all, per_host } => parts(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("too many event streams (limit {all}, and {per_host} per host)"),
                "close unused change feeds and browser tabs, or raise `max_feeds` and the open file limit",
            ),
            Self::UserBusy(busy) => busy.describe(),
            Self::Member(error) => member::describe(error),
            Self::Causal(error) => causal::describe(*error),
            Self::PageBehind => causal::page_behind(),
            Self::NoWebSocket(why) => no_peer_websocket(why),
            Self::NoSpaceWebSocket(why) => no_space_websocket(why),
            Self::Request(error) => request::describe(error),
        }
    }

    /// The `Retry-After` of a 429.
    pub const fn wait_s(&self) -> Option<u64> {
        if let Self::Refused(
            Refusal::TooManyTries { wait_s } | Refusal::TooManySignUps { wait_s } | Refusal::TooManyRecords { wait_s },
        ) = self
        {
            return Some(*wait_s);
        }
        if let Self::UserBusy(busy) = self { Some(busy.wait_s()) } else { None }
    }

    pub(super) fn body(&self) -> (StatusCode, ErrorBody) {
        let ErrorParts { status, message, hint } = self.parts();
        let mut body = ErrorBody::new(message, hint);
        body.auth = self.auth_failure();
        body.user_deleted = *self == Self::UserDeleted;
        body.etag = self.current_etag().map(|state| state.map(|etag| etag.to_string()));
        if let Self::Misdirected { urls, .. } = self {
            body.urls = Some(urls.clone());
        }
        if let Self::Causal(error) = self {
            body.causal = Some(causal::refusal(*error));
        }
        if let Self::Base(error) = self {
            body.base = Some(base::refusal(*error));
        }
        if let Self::Rule(error) = self {
            rule::add_details(error, &mut body);
        }
        (status, body)
    }

    /// The reason for a 401, by which clients decide what to ask their user for.
    fn auth_failure(&self) -> Option<AuthFailure> {
        if let Self::Refused(refusal) = self {
            return refused::auth_failure(refusal);
        }
        if *self == Self::UnauthorizedWhileJoining {
            return Some(AuthFailure::Joining);
        }
        matches!(self, Self::Unauthorized | Self::UserDeleted).then_some(AuthFailure::Required)
    }

    /// The ETag to retry with. `Some(None)` means the document does not exist.
    fn current_etag(&self) -> Option<Option<Etag>> {
        if let Self::Edit(EditError::Precondition { current }) = self {
            return Some(*current);
        }
        if let Self::PreconditionFailed(etag) | Self::Read(ReadError::Gone { etag }) = self {
            return Some(Some(*etag));
        }
        None
    }

    fn headers(&self, status: StatusCode) -> Vec<(HeaderName, HeaderValue)> {
        let mut headers = Vec::new();
        if self.auth_failure().is_some() {
            headers.push((header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")));
        }

        // Tell the client what the route would accept.
        if *self == Self::HistoryIsReadOnly {
            headers.push((header::ALLOW, HeaderValue::from_static("GET,HEAD")));
        }
        if matches!(self, Self::NoWebSocket(_) | Self::NoSpaceWebSocket(_)) {
            headers.push((header::UPGRADE, HeaderValue::from_static("websocket")));
            headers.push((header::CONNECTION, HeaderValue::from_static("upgrade")));
        }
        if *self == Self::Request(RequestError::ContentEncoding) {
            headers.push((header::ACCEPT_ENCODING, HeaderValue::from_static("identity")));
        }
        if *self == Self::Request(RequestError::PatchType) {
            headers.push((HeaderName::from_static("accept-patch"), HeaderValue::from_static(PATCH_TYPES)));
        }

        if self.may_leave_body_unread() {
            headers.push((header::CONNECTION, HeaderValue::from_static("close")));
        }
        if let Some(seconds) = self.retry_after_s(status) {
            headers.push((header::RETRY_AFTER, HeaderValue::from(seconds)));
        }
        if let Some(Some(etag)) = self.current_etag() {
            headers.push((header::ETAG, etag::header(etag)));
        }
        headers
    }

    /// Whether the server has given up on the request body, so that the connection cannot carry another request.
    fn may_leave_body_unread(&self) -> bool {
        matches!(
            self,
            Self::Request(RequestError::BodyTooLong(_) | RequestError::BodyTimeout(_) | RequestError::BodyBroken)
        )
    }

    /// How long the client should wait before it retries, if the error is temporary.
    fn retry_after_s(&self, status: StatusCode) -> Option<u64> {
        let is_brief = matches!(
            self,
            Self::Edit(EditError::Busy)
                | Self::Read(ReadError::Busy)
                | Self::Review(ReviewError::Busy)
                | Self::Causal(CausalError::Behind | CausalError::Busy)
                | Self::Base(BaseError::Behind)
                | Self::PageBehind
        );
        if is_brief {
            Some(1)
        } else if status == StatusCode::INSUFFICIENT_STORAGE {
            Some(30)
        } else if status == StatusCode::SERVICE_UNAVAILABLE {
            Some(5)
        } else {
            self.wait_s()
        }
    }
}

/// Names what a route requires, for the hint of a 403.
fn needed(needs: Needs) -> String {
    let titles = |permissions: &[Permission]| {
        permissions.iter().map(|permission| permission.title()).collect::<Vec<_>>().join(" or ")
    };
    match needs {
        Needs::Nothing | Needs::Login => "a login".to_owned(),
        Needs::OneOf(permissions) => titles(permissions),
        Needs::OwnOr(permission) => titles(&[permission]),
        Needs::Collection => {
            "Read Documents or Edit Documents (system collections require the matching management permission, and passwords are never readable)".to_owned()
        }
    }
}

fn no_route() -> ErrorParts {
    parts(
        StatusCode::NOT_FOUND,
        "no such path",
        "documents are at /api/documents/{collection}/{key}; the other paths are in docs/reference/http-api.md",
    )
}

fn no_peer_websocket(why: &str) -> ErrorParts {
    parts(
        StatusCode::UPGRADE_REQUIRED,
        format!("this endpoint only accepts WebSockets from cluster members and leaves: {why}"),
        "see docs/reference/http-api.md for the client API",
    )
}

fn no_space_websocket(why: &str) -> ErrorParts {
    parts(
        StatusCode::UPGRADE_REQUIRED,
        format!("this endpoint only accepts WebSockets: {why}"),
        "a proxy must pass on the headers Upgrade and Connection; see docs/spaces/inside-a-space.md",
    )
}

fn not_granted() -> ErrorParts {
    parts(
        StatusCode::FORBIDDEN,
        "permission denied: your grants do not allow this request",
        "check the collection, the start of the key, and whether the grant allows writes; /api/users/whoami lists the grants of your roles, and /api/tokens those of your tokens",
    )
}

fn misdirected(zone: &str, urls: &[String]) -> ErrorParts {
    let hint = if urls.is_empty() {
        "no server in that zone is reachable from this server".to_owned()
    } else {
        format!("use one of {}", urls.join(", "))
    };
    parts(
        StatusCode::MISDIRECTED_REQUEST,
        format!("this server is not in zone {zone}, and the zone's documents stay inside it"),
        hint,
    )
}

fn no_entry() -> ErrorParts {
    parts(
        StatusCode::NOT_FOUND,
        "this server has no such entry",
        "entry numbers are per server: see `knot cluster unplaced list` and `knot cluster damaged list`",
    )
}

fn entry_in_progress() -> ErrorParts {
    parts(
        StatusCode::CONFLICT,
        "this server is still waiting for the document from its peers",
        "start the servers that are down, or force-leave them if they are permanently gone",
    )
}

fn not_selected() -> ErrorParts {
    parts(
        StatusCode::CONFLICT,
        "this leaf does not sync the collection",
        "add it with `knot leaf connect URL --add-collection NAME`, and restart the leaf",
    )
}

fn version_deleted() -> ErrorParts {
    parts(
        StatusCode::GONE,
        "the document was deleted in this version",
        "see the document's history for earlier versions",
    )
}

fn awaits_author() -> ErrorParts {
    parts(
        StatusCode::CONFLICT,
        "only its number applies this entry: its values have lost a conflict, or their author may still deliver them",
        "compare the entry with the document, and apply or dismiss it by its number",
    )
}

fn partly_stored() -> ErrorParts {
    parts(
        StatusCode::CONFLICT,
        "the cluster has received some or all of this change",
        "compare the entry with the document, write what is missing, and dismiss the entry",
    )
}

fn unaddressable() -> ErrorParts {
    parts(
        StatusCode::BAD_REQUEST,
        "a key or collection cannot be `.` or `..`: browsers and proxies remove these from URLs",
        "choose another name; documents that have such a name can still be read and deleted",
    )
}

fn settings_damaged() -> ErrorParts {
    parts(
        StatusCode::SERVICE_UNAVAILABLE,
        DocumentError::SettingsDamaged.to_string(),
        "use another server; if `knot cluster damaged list` shows the settings as lost, restore them or replace them with a PUT",
    )
}
