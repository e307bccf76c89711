//! Sends a user who is logged in back to a web port, with a ticket.
//!
//! A web port has an origin of its own, which never receives knot's session cookie. It sends the browser here with a
//! nonce. The *ticket* is a short-lived, signed proof of the session for that nonce, which the port exchanges for its
//! own cookie.

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::{Caller, Refusal};
use knot_domain::spaces::web_ports::WebAddress;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use knot_routes::api::web_ports::LOGIN_PATH;

use crate::form::Fields;
use crate::page::{PageError, Shell, show};

/// A page that forwards the browser to `url`. A redirect would not do: after the login form, the content security
/// policy forbids one to another origin.
#[derive(Template)]
#[template(path = "space_web_login.html")]
struct ForwardingPage {
    shell: Shell,
    url: String,
}

pub(super) async fn issue(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path((space_id, port)): Path<(String, String)>,
    uri: Uri,
) -> Result<Response, PageError> {
    let ports = api.spaces.web_ports();
    let query = Fields::from_query(&uri);
    let address = WebAddress { space_id, port: port.parse().unwrap_or_default() };
    let origin = ports.origin(&address).ok_or(Refusal::Unknown("web port"))?;

    let ticket = ports.ticket(&by, &address, query.get("nonce")).await?;
    Ok(show(&ForwardingPage {
        shell,
        url: format!("{origin}{LOGIN_PATH}?ticket={ticket}&to={}", encode(query.get("to"))),
    }))
}
