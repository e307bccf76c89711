//! The response for an application that cannot be reached.
//!
//! | The visitor | The space runs | It does not run |
//! |---|---|---|
//! | may see the space | the reason | a browser goes to the space's page; a program gets the state |
//! | any other | no reason; a browser gets a link to the space's page, which needs a login | the same |

use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use knot_domain::accounts::Caller;
use knot_domain::spaces::Shown;
use knot_domain::spaces::web_ports::WebAddress;

use super::Refused;
use crate::api::state::Shared;

/// Replaces a failure to reach the application with what this visitor may know of it.
pub(super) async fn explain(
    api: &Shared,
    address: &WebAddress,
    caller: Option<&Caller>,
    is_page_load: bool,
    refused: Refused,
) -> Result<Response, Refused> {
    let Refused(status, reason) = refused;
    if !matches!(status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE) {
        return Err(Refused(status, reason));
    }

    let page = api.spaces.web_ports().space_page(address);
    let view = match caller {
        Some(caller) => api.spaces.read(caller, &address.space_id).await.ok(),
        None => None,
    };
    match view {
        Some(view) if view.shown == Shown::Running => Err(Refused(status, format!("{reason}; see {page}"))),
        Some(_) if is_page_load => {
            let headers = [(header::LOCATION, page.as_str()), (header::CACHE_CONTROL, "no-store")];
            Ok((StatusCode::SEE_OTHER, headers).into_response())
        }
        Some(view) => Err(Refused(status, format!("the space is not running, but {}; see {page}", view.state()))),

        // A public port has no login, so its owner is among these visitors.
        None if is_page_load => Ok(notice(&page)),
        None => Err(Refused(StatusCode::SERVICE_UNAVAILABLE, "the application is not available".to_owned())),
    }
}

/// `page` needs no escaping: it is the configured `url`, and an id of hexadecimal digits.
fn notice(page: &str) -> Response {
    let html = format!(
        r#"<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark">
<title>Not available</title>
<h1>This application is not available</h1>
<p>Try again later. If it is yours, <a href="{page}">open its space</a> to start it.</p>
"#
    );
    (StatusCode::SERVICE_UNAVAILABLE, [(header::CACHE_CONTROL, "no-store")], Html(html)).into_response()
}
