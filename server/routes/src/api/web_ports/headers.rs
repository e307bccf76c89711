//! The headers between a browser and the application behind a web port. The application is not trusted.
//!
//! The *pass* is knot's cookie on the port's origin, which proves the browser's login.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// These headers describe one connection, so a proxy must not forward them. The same holds for those that `Connection`
/// names.
const HOP_BY_HOP: [&str; 7] =
    ["connection", "keep-alive", "proxy-connection", "proxy-authorization", "te", "transfer-encoding", "upgrade"];

/// How long a browser may reuse the response to a preflight, in seconds.
const PREFLIGHT_AGE_MAX_S: &str = "600";

pub(super) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Whether `Host` names the host of `origin`. This ignores the port, which a proxy may have changed.
pub(super) fn has_host_of(headers: &HeaderMap, origin: &str) -> bool {
    let Some(given) = text(headers, "host").and_then(|host| host.split(':').next()) else { return false };
    // `https://host:port` splits into the scheme, two empty parts, the host and the port.
    origin.split(['/', ':']).nth(3).is_some_and(|own| given.eq_ignore_ascii_case(own))
}

/// Whether a request comes from this port's own pages or from the user, and so may use the browser's pass.
///
/// All web ports belong to one site, so browsers send the pass of one with the requests of any other. Another space
/// may only link to this one.
pub(super) fn is_from_own_page(headers: &HeaderMap) -> bool {
    let fetch_site = text(headers, "sec-fetch-site");
    if matches!(fetch_site, Some("same-origin" | "none")) {
        return true;
    }
    if let Some(origin) = text(headers, "origin") {
        return origin.split_once("://").map(|(_, host)| host) == text(headers, "host");
    }

    // Over plain HTTP, a request need not reveal its page. The resource policy then hides the response from others.
    if fetch_site.is_none() {
        return true;
    }

    text(headers, "sec-fetch-dest") == Some("document")
}

/// The origin of the page that has caused the request, if the browser names it.
pub(super) fn page_origin(headers: &HeaderMap) -> Option<String> {
    let url = text(headers, "origin").or_else(|| text(headers, "referer"))?;
    Some(url.split('/').take(3).collect::<Vec<_>>().join("/"))
}

/// Whether a browser is loading a page, and so can follow a redirect to knot. Scripts ask for HTML too.
pub(super) fn is_page_load(method: &Method, headers: &HeaderMap) -> bool {
    let accepts_html = text(headers, "accept").is_some_and(|accepted| accepted.contains("text/html"));
    let is_call_of_other_origin = headers.contains_key(header::ORIGIN);
    method == Method::GET && accepts_html && !is_call_of_other_origin
}

/// Whether a browser asks if a page of another origin may send a request.
pub(super) fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Allows what a preflight asks for, with cookies.
pub(super) fn allow_preflight(asked: &HeaderMap) -> Response {
    let mut allowed = HeaderMap::new();
    for (question, answer) in [
        (header::ORIGIN, header::ACCESS_CONTROL_ALLOW_ORIGIN),
        (header::ACCESS_CONTROL_REQUEST_METHOD, header::ACCESS_CONTROL_ALLOW_METHODS),
        (header::ACCESS_CONTROL_REQUEST_HEADERS, header::ACCESS_CONTROL_ALLOW_HEADERS),
    ] {
        if let Some(value) = asked.get(question) {
            allowed.insert(answer, value.clone());
        }
    }

    allowed.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    allowed.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_AGE_MAX_S));
    (StatusCode::NO_CONTENT, allowed).into_response()
}

pub(super) fn is_websocket(headers: &HeaderMap) -> bool {
    text(headers, "upgrade").is_some_and(|protocol| protocol.eq_ignore_ascii_case("websocket"))
}

/// Removes knot's cookies, and replaces the forwarding headers, which the client could have forged.
pub(super) fn rewrite_request(headers: &mut HeaderMap, origin: &str, client: IpAddr) {
    replace_hop_by_hop(headers, is_websocket(headers));

    let cookies = take(headers, header::COOKIE);
    let pairs = cookies.iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii);
    let cookies = pairs.filter(|pair| !is_cookie_of_knot(pair)).collect::<Vec<_>>().join(&b"; "[..]);

    let host = text(headers, "host").unwrap_or_default().to_owned();
    let client = client.to_string();
    // An empty value removes the header.
    let replaced = [
        ("cookie", &cookies[..]),
        ("expect", b""),
        ("forwarded", b""),
        ("x-forwarded-for", client.as_bytes()),
        ("x-forwarded-host", host.as_bytes()),
        ("x-forwarded-proto", origin.split(':').next().unwrap_or_default().as_bytes()),
    ];
    for (name, value) in replaced {
        match HeaderValue::from_bytes(value).ok().filter(|value| !value.is_empty()) {
            Some(value) => headers.insert(name, value),
            None => headers.remove(name),
        };
    }
}

/// Removes what would reach beyond the port's own origin, or give orders to a proxy in front of knot.
pub(super) fn rewrite_response(response: &mut Response, is_public: bool) {
    let is_switch = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    replace_hop_by_hop(headers, is_switch);
    headers.remove("clear-site-data");
    headers.remove("x-accel-redirect");

    for cookie in take(headers, header::SET_COOKIE) {
        if !is_cookie_of_knot(cookie.as_bytes())
            && let Some(cookie) = without_domain(&cookie)
        {
            headers.append(header::SET_COOKIE, cookie);
        }
    }

    // A shared cache would serve the response without a login.
    if !is_public {
        headers.append(header::CACHE_CONTROL, HeaderValue::from_static("private"));
    }
}

/// Removes the `Domain` attribute, with which a cookie would also reach the ports of other spaces.
fn without_domain(cookie: &HeaderValue) -> Option<HeaderValue> {
    let mut parts = cookie.as_bytes().split(|byte| *byte == b';');
    let name_and_value = parts.next()?;
    let attributes = parts.filter(|attribute| !name_of(attribute).eq_ignore_ascii_case(b"domain"));
    let kept: Vec<&[u8]> = std::iter::once(name_and_value).chain(attributes).collect();
    HeaderValue::from_bytes(&kept.join(&b';')).ok()
}

/// Removes the headers of the previous connection, and adds those that a WebSocket needs on the next.
fn replace_hop_by_hop(headers: &mut HeaderMap, is_websocket: bool) {
    // `Transfer-Encoding` overrides a length, which would become valid once that header is gone.
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }

    let connection = take(headers, header::CONNECTION);
    let named = connection.iter().filter_map(|names| names.to_str().ok()).flat_map(|names| names.split(','));
    for name in named.chain(HOP_BY_HOP) {
        headers.remove(name.trim());
    }

    if is_websocket {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }
}

/// Removes a header, and returns all its values.
fn take(headers: &mut HeaderMap, name: HeaderName) -> Vec<HeaderValue> {
    let values = headers.get_all(&name).iter().cloned().collect();
    headers.remove(name);
    values
}

fn is_cookie_of_knot(pair: &[u8]) -> bool {
    name_of(pair).starts_with(b"__Host-knot") || name_of(pair).starts_with(b"knot-")
}

/// The name in `name=value`.
fn name_of(pair: &[u8]) -> &[u8] {
    pair.split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii()
}
