//! The terminal in the browser. The page's script opens the stream, which checks the caller's right again.

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::{AccountError, Caller};
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;

use super::SpaceRow;
use crate::page::{PageError, Shell, show};

#[derive(Template)]
#[template(path = "space_terminal.html")]
struct TerminalPage {
    shell: Shell,
    row: SpaceRow,
}

pub(super) async fn open(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    let row = match api.spaces.read(&by, &id).await {
        // The space's page links to the servers of its zone.
        Err(AccountError::Elsewhere { .. }) => {
            return Ok(Redirect::to(&format!("/spaces/{}", encode(&id))).into_response());
        }
        view => SpaceRow::new(&api, view?, &by),
    };
    api.spaces.check_entry(&by, &id).await?;
    Ok(show(&TerminalPage { shell: shell.watching(&[("watch", "spaces")]), row }))
}
