//! API token pages.
//!
//! The page shows a token's secret when the token is created. With `reveal_tokens`, the user's password can *reveal* it
//! again later. A form is *resumed* if its session had expired, and the login page has posted it again; it is then
//! shown, but not saved.

use std::collections::BTreeSet;

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use knot_api::build;
use knot_domain::accounts::{
    AccountError, Caller, Grants, LoginFrom, NewToken, Permission, Secret, TOKEN_NAME_BYTES_MAX, Token,
    can_connect_leaf,
};
use knot_routes::api::auth::login_from;
use knot_routes::api::error::ApiError;
use knot_routes::api::guard::Peer;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;
use serde::Deserialize;

use super::form::Fields;
use super::grants::{self, GrantRow};
use super::listing::{Column, Listing, SortKey};
use super::moment::Moment;
use super::page::{PageError, Problem, Shell, show, show_as};
use super::record::invalid_field;
use super::route::{Page, get, page, post};

const DAY_S: u32 = 86_400;
const HOUR_MS: i64 = 3_600_000;
/// Lifetime options in seconds.
const EXPIRIES: [(u32, &str); 5] = [
    (0, "Never (unless unused)"),
    (7 * DAY_S, "7 days"),
    (30 * DAY_S, "30 days"),
    (90 * DAY_S, "90 days"),
    (365 * DAY_S, "1 year"),
];

const COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("may", "Permissions"),
    ("created", "Created"),
    ("used", "Last used"),
    ("expires", "Expires"),
    ("", "Actions"),
];

pub(crate) fn pages() -> Vec<Page> {
    const TOKENS: Needs = Needs::OneOf(&[Permission::UseTokens]);
    vec![
        page("/api-tokens", TOKENS, get(list).post(create)).preserving_input(),
        page("/api-tokens/new", TOKENS, get(form)),
        page("/api-tokens/{id}/revoke", TOKENS, post(revoke)),
        page("/api-tokens/{id}/reveal", TOKENS, post(reveal)),
    ]
}

struct TokenRow {
    id: String,
    name: String,
    scopes: Vec<String>,
    grants: Option<Grants>,
    created: Moment,
    expires: Option<Moment>,
    used: Option<Moment>,
    revealable: bool,
}

impl TokenRow {
    fn sort_key(&self, column: &str) -> SortKey {
        let time = |moment: Option<&Moment>| SortKey::Text(moment.map(|at| at.iso.clone()).unwrap_or_default());
        match column {
            "may" => SortKey::text(&self.scopes.join(" ")),
            "created" => time(Some(&self.created)),
            "used" => time(self.used.as_ref()),
            "expires" => time(self.expires.as_ref()),
            _ => SortKey::text(&self.name),
        }
    }
}

/// A token whose secret the page shows, because the user has just created or revealed it.
struct RevealedToken {
    name: String,
    secret: String,
    /// Whether the server stores the secret encrypted, so that the user can reveal it again.
    is_kept: bool,
    /// The section of a leaf's `knot.toml`, if the token can connect a leaf.
    origin: Option<String>,
}

impl RevealedToken {
    async fn new(api: &Shared, token: Token, secret: &Secret, is_kept: bool) -> Self {
        let is_allowed = can_connect_leaf(&token.scopes, api.accounts.directory().token_grants(&token.id));
        let connects_leaf = is_allowed && api.leaf_role.hub().is_ok();
        let url = api.handle.query(|engine, _| engine.me().record.url.clone()).await.ok();
        let url = url.filter(|url| connects_leaf && !url.is_empty());
        let origin = url.map(|url| origin_section(&url, secret, api.cluster_pin().map(|pin| pin.to_string())));
        Self { name: token.name, secret: secret.reveal().to_owned(), is_kept, origin }
    }
}

fn origin_section(url: &str, token: &Secret, cluster_pin: Option<String>) -> String {
    // A JSON string is also a valid TOML string.
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    let section = format!("[server.origin]\nserver = {}\ntoken = {}", quote(url), quote(token.reveal()));
    match cluster_pin {
        Some(pin) => format!("{section}\ntls.cluster_pin = {}", quote(&pin)),
        None => section,
    }
}

#[derive(Template)]
#[template(path = "tokens.html")]
struct TokensPage {
    shell: Shell,
    problem: Option<Problem>,
    shown: Option<RevealedToken>,
    /// Whether `reveal_tokens` is enabled.
    reveals: bool,
    list: Listing,
    rows: Vec<TokenRow>,
}

#[derive(Template)]
#[template(path = "token_new.html")]
struct TokenForm {
    shell: Shell,
    problem: Option<Problem>,
    name: String,
    name_max: usize,
    reads: bool,
    connects_leaf: bool,
    collections: String,
    grant_rows: Vec<GrantRow>,
    /// The chosen lifetime in seconds, or 0 for no limit.
    expiry: u32,
    expiries: [(u32, &'static str); 5],
    reveals: bool,
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Response, PageError> {
    Ok(show(&TokensPage::new(&api, shell, &by, &uri).await?))
}

impl TokensPage {
    async fn new(api: &Shared, shell: Shell, by: &Caller, uri: &Uri) -> Result<Self, ApiError> {
        api.accounts.caught_up().await?;
        let user = by.user().unwrap_or_default();
        let mut list = Listing::new("/api-tokens", uri, COLUMNS);
        let tokens: Vec<Token> = api.accounts.directory().tokens_of(user).cloned().collect();
        let revealable = api.accounts.revealable(user, &tokens).await?;

        let now = api.accounts.now();
        let mut rows = Vec::new();
        for token in tokens {
            let used = api.accounts.last_use(&token.id).await?.map(|at| last_used(at, now));
            rows.push(TokenRow {
                used,
                grants: api.accounts.directory().token_grants(&token.id).cloned(),
                revealable: revealable.contains(&token.id),
                id: token.id,
                name: token.name,
                scopes: token.scopes.into_iter().collect(),
                created: Moment::new(token.created_at, now),
                expires: token.expires_at.map(|at| Moment::new(at, now)),
            });
        }
        let rows = list.arrange(rows, TokenRow::sort_key);

        let shell = shell.watching(&[("watch", "own")]);
        let reveals = api.accounts.reveals_tokens();
        Ok(Self { shell, problem: None, shown: None, reveals, list, rows })
    }
}

/// Last use is only accurate to one hour.
fn last_used(at: i64, now: i64) -> Moment {
    let moment = Moment::new(at, now);
    if now.saturating_sub(at) < HOUR_MS { Moment { ago: "in the last hour".to_owned(), ..moment } } else { moment }
}

async fn form(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Response {
    show(&TokenForm { connects_leaf: Fields::from_query(&uri).has("leaf"), ..TokenForm::new(&api, shell) })
}

impl TokenForm {
    /// Whether `grant_rows.html` offers sharing and quotas.
    const ALLOWS_SHARING: bool = false;

    fn new(api: &Shared, shell: Shell) -> Self {
        Self {
            shell,
            problem: None,
            name: String::new(),
            name_max: TOKEN_NAME_BYTES_MAX,
            reads: false,
            connects_leaf: false,
            collections: String::new(),
            grant_rows: grants::rows(&[]),
            expiry: 0,
            expiries: EXPIRIES,
            reveals: api.accounts.reveals_tokens(),
        }
    }

    fn scopes(&self) -> BTreeSet<String> {
        let collections = self.collections.split([' ', ',']).filter(|name| !name.is_empty());
        let mut scopes: BTreeSet<String> = collections.map(|name| format!("documents:{name}")).collect();
        if self.reads {
            scopes.insert("read".to_owned());
        }
        if self.connects_leaf {
            scopes.insert("leaf".to_owned());
        }
        scopes
    }
}

async fn create(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let from = login_from(&api, peer.as_deref(), &headers);
    let fields = Fields::read(&api, &headers, body).await?;
    let granted = grants::submitted(&fields);
    let form = TokenForm {
        grant_rows: grants::rows(&granted),
        name: fields.text("name"),
        reads: fields.has("read"),
        connects_leaf: fields.has("leaf"),
        collections: fields.text("collections"),
        expiry: u32::deserialize(fields.count("expiry")).map_err(invalid_field)?,
        ..TokenForm::new(&api, shell.clone())
    };
    if fields.is_resumed() {
        return Ok(show(&TokenForm { problem: Some(Problem::resumed()), ..form }));
    }

    // With the user's password, the server keeps the token so that it can be revealed later.
    let password = fields.optional_secret("password");
    let is_kept = password.is_some();
    let confirmation = password.as_ref().map(|password| (password, &from));
    match issue(&api, &by, &form, &granted, confirmation).await {
        Ok((token, secret)) => {
            let list = TokensPage::new(&api, shell, &by, &Uri::default()).await?;
            let shown = Some(RevealedToken::new(&api, token, &secret, is_kept).await);
            Ok(show_as(StatusCode::CREATED, &TokensPage { shown, ..list }))
        }
        Err(error) => {
            let problem = Problem::from_error(&error.into());
            Ok(show_as(problem.status, &TokenForm { problem: Some(problem), ..form }))
        }
    }
}

/// Creates the token that `form` and the grants in `granted` describe.
async fn issue(
    api: &Shared,
    by: &Caller,
    form: &TokenForm,
    granted: &[String],
    password: Option<(&Secret, &LoginFrom)>,
) -> Result<(Token, Secret), AccountError> {
    let now = api.accounts.now();
    let expires_at = (form.expiry > 0).then(|| now.saturating_add(i64::from(form.expiry) * 1_000));

    // A form without grants asks for no such limit, while an empty set would allow no document.
    let grants = grants::parse(granted)?;
    let grants = if grants.is_empty() { None } else { Some(grants) };

    let cluster_pin = api.cluster_pin();
    let new = build!(NewToken { name: form.name.clone(), scopes: form.scopes(), grants, expires_at, cluster_pin });
    api.accounts.issue_token(by, new, password).await
}

async fn reveal(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let from = login_from(&api, peer.as_deref(), &headers);
    let password = Fields::read(&api, &headers, body).await?.secret("password");
    let revealed = api.accounts.reveal_token(&by, &id, &password, &from).await;

    let list = TokensPage::new(&api, shell, &by, &Uri::default()).await?;
    Ok(match revealed {
        Ok((token, secret)) => {
            let shown = Some(RevealedToken::new(&api, token, &secret, true).await);
            show(&TokensPage { shown, ..list })
        }
        Err(error) => {
            let problem = Problem::from_error(&error.into());
            show_as(problem.status, &TokensPage { problem: Some(problem), ..list })
        }
    })
}

async fn revoke(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    match api.accounts.revoke_token(&by, &id).await {
        Ok(()) => Ok(Redirect::to("/api-tokens?done=token-revoked").into_response()),
        Err(error) => {
            let problem = Problem::from_error(&error.into());
            let list = TokensPage::new(&api, shell, &by, &Uri::default()).await?;
            Ok(show_as(problem.status, &TokensPage { problem: Some(problem), ..list }))
        }
    }
}
