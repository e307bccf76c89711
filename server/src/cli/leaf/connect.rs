//! `knot leaf connect`: gets a token from the cluster, and writes it into the leaf's configuration.
//!
//! The command first prepares a *draft* of that file, and connects with the draft's trust settings through the leaf's
//! own dialer. It saves the draft only once the cluster has accepted the token.

use std::io::{self, IsTerminal};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use knot_api::error::{AuthFailure, ErrorBody};
use knot_api::tokens::{TokenCreated, TokenRequest};
use knot_api::{Success, build};
use knot_domain::accounts::{Secret, TOKEN_NAME_BYTES_MAX};
use knot_domain::leaves::{self, Problem};
use knot_node::net::{BoxedNetwork, OsNetwork};
use knot_node::storage::{write_private, write_whole};
use knot_node::tls::ClusterPin;
use knot_node::websocket::{Dialer, OriginUrl};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;
use toml_edit::{Array, DocumentMut, Item, Table, value};

use crate::cli::client::{ClientError, ensure_lasting};
use crate::cli::connect::Endpoint;
use crate::cli::error::CliError;
use crate::cli::init::validate;
use crate::cli::login::methods::{LoginServer, with_password, with_sign_on};
use crate::cli::output::{print, printable};
use crate::cli::password::PasswordArgs;
use crate::cli::typed::{NoFields, encode};
use crate::config::{FILE_NAME, candidates};

const TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

#[derive(Args, Debug)]
pub(in crate::cli) struct ConnectArgs {
    /// A cluster server
    url: OriginUrl,
    /// Your email address or username there
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    password: PasswordArgs,
    /// Log in through single sign-on, in a browser
    #[arg(long, conflicts_with_all = ["user", "token"])]
    sso: bool,
    /// Use this token instead of a login
    #[arg(long, conflicts_with = "user")]
    token: Option<String>,
    /// Sync this collection or prefix, such as 'inventory.*' (repeatable); replaces the configured list
    #[arg(long = "collection", value_name = "NAME")]
    collections: Vec<String>,
    /// Like --collection, but keeps the configured list
    #[arg(long = "add-collection", value_name = "NAME", conflicts_with = "collections")]
    added_collections: Vec<String>,
    /// Extra PEM certificate to trust
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Trust the cluster's own certificates; its page API Tokens shows the pin
    #[arg(long, value_name = "PIN")]
    cluster_pin: Option<ClusterPin>,
    /// The configuration to update or create
    #[arg(long, env = "KNOT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(args: &ConnectArgs) -> Result<(), CliError> {
    ensure_lasting(args.cacert.as_deref())?;
    let path = args.config.clone().unwrap_or_else(default_config);
    let (draft, former_patterns) = draft(&path, args).map_err(|source| CliError::cannot("update", &path, source))?;
    let loaded = validate(&path, &draft.to_string())?;
    let local_url = loaded.config.url_at("localhost");
    let cluster_pin = loaded.config.origin.as_ref().and_then(|origin| origin.cluster_pin);
    let (trust, selection) = loaded.config.origin.map(|origin| (origin.trust, origin.collections)).unwrap_or_default();
    let dropped = dropped_patterns(former_patterns, selection.patterns());

    let dialer = Dialer::new(&trust).map_err(ClientError::from)?.with_proxies_of_environment();
    dialer.accept_vouchers(cluster_pin.into_iter().collect()).map_err(ClientError::from)?;
    let setup = LeafSetup { url: &args.url, dialer, path: &path, draft };
    let username = match &args.token {
        Some(token) => setup.check_and_save(token.trim(), None).await?,
        None => setup.with_new_token(args, &loaded.config.name).await?,
    };

    let url = args.url.to_string();
    let path = path.display().to_string();
    if args.json {
        let collections = selection.patterns();
        return print(
            json!({"server": url, "username": username, "config": path, "collections": collections, "dropped": dropped}),
        );
    }

    print(format_args!("{url} accepts this leaf for {}; saved in {path}", printable(&username)))?;
    if !dropped.is_empty() {
        let names = printable(&dropped.join(", "));
        print(format_args!(
            "no longer selected: {names}; the leaf sends their pending edits, then removes its copies"
        ))?;
        print("to keep them, name them with --add-collection before the leaf restarts")?;
    }
    print(format_args!("next: start or restart it with `knot server --config {path}`, and open {local_url}"))
}

/// The file that a server would read, or else a new one in the working directory.
pub(super) fn default_config() -> PathBuf {
    let home = env::var("HOME").ok();
    let found = candidates(home.as_deref().map(Path::new)).into_iter().find(|path| path.is_file());
    found.unwrap_or_else(|| FILE_NAME.into())
}

/// Returns the former patterns of collections that no current one covers.
fn dropped_patterns(mut former: Vec<String>, current: &[String]) -> Vec<String> {
    former.retain(|old| !current.iter().any(|new| covers(new, old)));
    former
}

fn covers(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    }
}

/// The origin that the leaf connects to, and the draft that waits for its token.
struct LeafSetup<'a> {
    url: &'a OriginUrl,
    dialer: Dialer,
    path: &'a Path,
    draft: DocumentMut,
}

impl LeafSetup<'_> {
    /// Logs in, sets the leaf up with a new token, and logs out. Returns the user's name.
    async fn with_new_token(&self, args: &ConnectArgs, leaf: &str) -> Result<String, CliError> {
        // A wrong URL must not receive the password.
        let probe = timeout(TIMEOUT, self.dialer.dial_origin(&OsNetwork, self.url)).await;
        probe.map_err(|_| timed_out())?.map_err(Problem::from)?;

        let login = if args.sso {
            with_sign_on(self, None).await?
        } else {
            let user = args.user.clone().map_or_else(ask_user, Ok)?;
            with_password(self, &user, args.password.ask(&format!("Password for {user} at {}: ", self.url))?).await?
        };

        let session = Some(login.token.reveal());
        let outcome = self.create_and_save_token(session, leaf).await;
        let _ = self.request::<Success>(Method::POST, "/api/auth/logout", session, &NoFields {}).await;
        outcome
    }

    /// Revokes the new token again if it cannot be used or saved.
    async fn create_and_save_token(&self, session: Option<&str>, leaf: &str) -> Result<String, CliError> {
        let mut name = format!("Leaf {leaf}");
        name.truncate(name.floor_char_boundary(TOKEN_NAME_BYTES_MAX));
        let wanted = build!(TokenRequest { name, scopes: ["leaf".to_owned()].into() });
        let created: TokenCreated = self.request(Method::POST, "/api/tokens", session, &wanted).await?;

        let saved = self.check_and_save(created.token.reveal(), created.cluster_pin).await;
        if saved.is_err() {
            let path = format!("/api/tokens/{}", created.token_id);
            let _ = self.request::<Success>(Method::DELETE, &path, session, &NoFields {}).await;
        }
        saved
    }

    /// Saves the draft with `token`, if the origin accepts that. Returns the name of the token's user.
    ///
    /// `cluster_pin` has come over a trusted connection. With it, the leaf's trust outlasts the present certificate.
    async fn check_and_save(&self, token: &str, cluster_pin: Option<String>) -> Result<String, CliError> {
        let dial = leaves::dial(self.dialer.clone(), BoxedNetwork::new(OsNetwork));
        let username = leaves::check(&dial, &self.url.to_string(), &Secret::new(token)).await?;

        let mut document = self.draft.clone();
        document["server"]["origin"]["token"] = value(token);
        if let Some(pin) = cluster_pin.filter(|pin| pin.parse::<ClusterPin>().is_ok()) {
            let tls = section(&mut document["server"]["origin"], "tls");
            tls.map_err(|source| CliError::cannot("update", self.path, source))?["cluster_pin"] = value(pin);
        }
        save(self.path, &document.to_string()).map_err(|source| CliError::cannot("update", self.path, source))?;
        Ok(username)
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        session: Option<&str>,
        body: &impl Serialize,
    ) -> Result<T, CliError> {
        let url = self.url.to_string();
        let endpoint = Endpoint::parse(url.strip_suffix(self.url.at.prefix.as_str()).unwrap_or(&url))?;
        let request = self.build_request(method, path, session, encode(body)?)?;

        let exchange = Box::pin(async {
            let stream = self.dialer.connect_origin(&OsNetwork, self.url).await.map_err(Problem::from)?;
            let answer = endpoint.send_over(stream, request, TIMEOUT).await?;
            let status = answer.head.status;
            let body = Limited::new(answer.body, RESPONSE_BYTES_MAX).collect().await.ok();
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            decode_response::<T>(status, &body)
        });
        timeout(TIMEOUT, exchange).await.map_err(|_| timed_out())?
    }

    fn build_request(
        &self,
        method: Method,
        path: &str,
        session: Option<&str>,
        body: String,
    ) -> Result<Request<Full<Bytes>>, ClientError> {
        let prefix = &self.url.at.prefix;
        let mut request = Request::builder().method(method).uri(format!("{prefix}{path}"));
        request = request.header(HOST, self.url.authority()).header(CONTENT_TYPE, "application/json");
        if let Some(session) = session {
            request = request.header(AUTHORIZATION, format!("Bearer {session}"));
        }
        request.body(Full::from(body)).map_err(|_| ClientError::Unsendable("the request"))
    }
}

impl LoginServer for LeafSetup<'_> {
    async fn post<T: DeserializeOwned + Clone>(&self, path: &str, body: &impl Serialize) -> Result<T, CliError> {
        self.request(Method::POST, path, None, body).await
    }
}

fn decode_response<T: DeserializeOwned>(status: StatusCode, body: &[u8]) -> Result<T, CliError> {
    let not_knot = |_| Problem::NotKnot(format!("HTTP {status} without JSON"));
    if status.is_success() {
        return Ok(serde_json::from_slice(body).map_err(not_knot)?);
    }

    let ErrorBody { error, hint, auth, .. } = serde_json::from_slice(body).map_err(not_knot)?;
    if auth == Some(AuthFailure::CodeRequired) {
        return Err(ClientError::NeedsCode.into());
    }
    let hint = if hint.is_empty() { None } else { Some(printable(&hint)) };
    Err(ClientError::Refused { status, error: printable(&error), hint }.into())
}

fn timed_out() -> Problem {
    Problem::Unreachable(format!("no response within {} s", TIMEOUT.as_secs()))
}

fn ask_user() -> Result<String, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::Usage("pass --user NAME to log in, or --token".to_owned()));
    }

    eprint!("Email or username: ");
    let mut name = String::new();
    io::stdin()
        .read_line(&mut name)
        .map_err(|source| CliError::Io { what: "cannot read the name".to_owned(), source })?;
    Ok(name.trim().to_owned())
}

/// The new file with a placeholder for the token. Keeps comments and other keys. Also returns the former collections.
fn draft(path: &Path, args: &ConnectArgs) -> io::Result<(DocumentMut, Vec<String>)> {
    let bytes = if path.try_exists()? { fs::read(path)? } else { Vec::new() };
    let text = knot_node::text::decode(&bytes).map_err(io::Error::other)?;
    let mut document = text.parse::<DocumentMut>().map_err(|error| io::Error::other(error.message().to_owned()))?;

    let origin = section(section(document.as_item_mut(), "server")?, "origin")?;
    origin["server"] = value(args.url.to_string());
    origin["token"] = value("pending");

    let former = configured_collections(origin);
    if !args.collections.is_empty() {
        origin["collections"] = value(args.collections.iter().collect::<Array>());
    } else if !args.added_collections.is_empty() {
        let added = args.added_collections.iter().filter(|name| !former.contains(name));
        origin["collections"] = value(former.iter().chain(added).collect::<Array>());
    }

    if let Some(file) = &args.cacert {
        section(origin, "tls")?["ca_file"] = value(std::path::absolute(file)?.display().to_string());
    }
    // A new token replaces the pin, which may be that of a key that the cluster has retired.
    let token_pin = args.token.as_ref().and_then(|token| Secret::new(token.trim()).cluster_pin());
    if let Some(pin) = args.cluster_pin.or(token_pin) {
        section(origin, "tls")?["cluster_pin"] = value(pin.to_string());
    }
    Ok((document, former))
}

/// Reads `collections`, which is an array or a text with commas.
fn configured_collections(origin: &Item) -> Vec<String> {
    let setting = origin.get("collections").and_then(Item::as_value);
    if let Some(toml_edit::Value::Array(list)) = setting {
        return list.iter().filter_map(|name| name.as_str()).map(str::to_owned).collect();
    }

    let names = setting.and_then(|text| text.as_str()).unwrap_or_default().split(',').map(str::trim);
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Returns the table `name`. A missing one is created in the style of its parent.
fn section<'a>(parent: &'a mut Item, name: &str) -> io::Result<&'a mut Item> {
    let mut table = Table::new();
    table.set_implicit(true);
    let empty = if parent.is_inline_table() { value(table.into_inline_table()) } else { Item::Table(table) };
    let section = parent[name].or_insert(empty);
    if section.is_table_like() { Ok(section) } else { Err(io::Error::other(format!("`{name}` is not a table"))) }
}

/// Only the file's owner may read the token.
fn save(path: &Path, text: &str) -> io::Result<()> {
    let Ok(before) = fs::metadata(path) else { return write_private(&std::path::absolute(path)?, text.as_bytes()) };
    write_whole(&fs::canonicalize(path)?, text.as_bytes(), |file| fchown(file, Some(before.uid()), None))
}
