//! Page middleware: authentication, authorization, CSRF checks and security headers.
//!
//! The guard gives each handler its `Shell`, the data of the layout that all pages share. It also keeps a copy of a
//! submitted form, so that an error page or the login page can preserve the user's input.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::Caller;
use knot_node::handle::CausalContext;
use knot_routes::api::error::ApiError;
use knot_routes::api::guard::{
    RouteLabel, authenticate_within_limits, check, is_safe, is_same_origin, refuse_write_while_leaving, run,
};
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use knot_routes::api::usage::RequestPermit;
use tokio::sync::OwnedSemaphorePermit;

use super::form::{Fields, FormBudget, read_body};
use super::page::{PageError, Shell};
use super::route::Page;
use super::{causal, home, login};

/// The content security policy of all pages.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The paths of the pages that manage the cluster begin with this.
const CLUSTER_PAGES: &str = "/cluster-info";

/// The memory for long forms. Anonymous clients have a budget of their own, so that they cannot starve users.
#[derive(Clone, Debug, Default)]
pub(crate) struct FormBudgets {
    users: FormBudget,
    anonymous: FormBudget,
}

/// The state of the middleware [`admit`] for one page.
#[derive(Clone)]
pub(crate) struct Guard {
    pub(crate) api: Shared,
    pub(crate) page: Arc<Page>,
    pub(crate) budgets: FormBudgets,
}

/// Runs the handler, or responds with an error or login page.
pub(crate) async fn admit(State(guard): State<Guard>, mut request: Request, next: Next) -> Response {
    let context = CausalContext::default();
    let is_write = !is_safe(request.method());
    let is_https = causal::is_https(request.headers());

    let admitted = Box::pin(authorize(&guard.api, &guard.page, &context, &mut request)).await;
    let is_behind = matches!(admitted, Err(Refused { error: ApiError::PageBehind, .. }));

    // Even a refused request has its form read, so that the error or login page can preserve the input.
    let form = match &admitted {
        // Never read cross-site forms.
        Err(Refused { error: ApiError::CrossSite, .. }) => Ok(BufferedForm::default()),
        Ok(_) | Err(_) => BufferedForm::take(&guard, &mut request).await,
    };

    let mut response = match (admitted, form) {
        (Ok(Some(Admitted { shell, permit })), Ok(form)) => {
            let mut response = run(&context, permit, is_write, Box::pin(next.run(request))).await;
            match response.extensions_mut().remove::<PageError>() {
                Some(PageError(error)) => shell.refuse(&error, form.fields()),
                None => response,
            }
        }
        (Ok(Some(Admitted { shell, .. })), Err(error)) => shell.refuse(&error, Fields::default()),
        // The page needs a login, and the request has no valid session.
        (Ok(None), Ok(form)) if form.preserves_input => {
            let shell = Shell::bare(&guard.api, request.headers());
            login::ask_again(&guard.api, shell, request.uri().path(), &form.fields())
        }
        (Ok(None), _) => to_login(request.method(), request.uri(), request.headers()),
        (Err(Refused { error, shell }), form) => {
            let shell = shell.map_or_else(|| Shell::bare(&guard.api, request.headers()), |shell| *shell);
            shell.refuse(&error, form.map(|form| form.fields()).unwrap_or_default())
        }
    };

    if is_behind {
        causal::forget(is_https, &mut response);
    } else if is_write {
        causal::remember(&guard.api, &context, is_https, &mut response).await;
    }
    response.extensions_mut().insert(RouteLabel(guard.page.path));
    response
}

/// The guard's copy of a submitted form.
#[derive(Debug, Default)]
struct BufferedForm {
    bytes: Bytes,
    /// Whether an error or login page should preserve the input.
    preserves_input: bool,
    _permit: Option<OwnedSemaphorePermit>,
}

impl BufferedForm {
    /// Buffers the body, leaving a copy in `request`.
    async fn take(guard: &Guard, request: &mut Request) -> Result<Self, ApiError> {
        let headers = request.headers().clone();
        let is_authenticated = request.extensions().get::<Caller>().is_some();
        if is_safe(request.method()) || (!is_authenticated && !is_same_origin(&headers)) {
            return Ok(Self::default());
        }

        // Only authenticated users may queue for memory.
        let permit = if is_authenticated {
            guard.budgets.users.take(&headers, guard.api.limits.body_timeout).await?
        } else {
            guard.budgets.anonymous.take(&headers, Duration::ZERO).await?
        };

        let bytes = read_body(&guard.api, &headers, std::mem::take(request.body_mut())).await?;
        *request.body_mut() = Body::from(bytes.clone());
        let preserves_input = guard.page.preserves_input && !headers.contains_key("hx-request");
        Ok(Self { bytes, preserves_input, _permit: permit })
    }

    fn fields(&self) -> Fields {
        if self.preserves_input { Fields::parse_bytes(&self.bytes).unwrap_or_default() } else { Fields::default() }
    }
}

/// A request that may reach its handler.
struct Admitted {
    shell: Shell,
    /// Counts the request against the user's limits.
    permit: RequestPermit,
}

/// A request that gets an error page instead.
struct Refused {
    error: ApiError,
    /// `None` if the request failed before its layout was built.
    shell: Option<Box<Shell>>,
}

impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        Self { error, shell: None }
    }
}

/// Adds the shell and caller to the request. Returns `None` if a login is required.
async fn authorize(
    api: &Shared,
    page: &Page,
    context: &CausalContext,
    request: &mut Request,
) -> Result<Option<Admitted>, Refused> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let headers = request.headers().clone();
    if !page.path.starts_with(CLUSTER_PAGES) {
        refuse_write_while_leaving(api, &method)?;
    }
    causal::wait(api, context, &headers).await?;

    // The pages of documents count and sort, so reading them counts against the user's limit on queries.
    let is_query = page.applies_grants && is_safe(&method);
    let (access, permit) = authenticate_within_limits(api, &method, &headers, is_query).await?.unzip();
    let permit = permit.unwrap_or_default();
    let shell = Shell::new(api, access.as_ref(), &headers, &uri).await?;
    request.extensions_mut().insert(shell.clone());

    // A public page needs no login, but its form must come from this site. That prevents login CSRF.
    if page.needs == Needs::Nothing {
        if !is_safe(&method) && !is_same_origin(&headers) {
            return Err(Refused { error: ApiError::CrossSite, shell: Some(Box::new(shell)) });
        }
        return Ok(Some(Admitted { shell, permit }));
    }

    let Some(access) = access else { return Ok(None) };
    let checked = check(access.caller(), page.needs, &method, &uri);
    let is_granted = page.applies_grants && access.has_grants() && !access.readable().is_empty();
    request.extensions_mut().insert(access.caller().clone());
    request.extensions_mut().insert(access);

    match checked {
        // Grants replace the missing permission, because the handler of such a page checks each document.
        Err(ApiError::Forbidden(_)) if is_granted => Ok(Some(Admitted { shell, permit })),
        Ok(()) => Ok(Some(Admitted { shell, permit })),
        Err(error) => Err(Refused { error, shell: Some(Box::new(shell)) }),
    }
}

/// Redirects a GET of a form action, such as a reload, to the form's page.
pub(crate) async fn wrong_method(State(api): State<Shared>, request: Request) -> Response {
    if is_safe(request.method()) {
        return Redirect::to(page_of_form(request.uri().path())).into_response();
    }
    home::error_page(&api, request.uri(), request.headers(), ApiError::WrongMethod).await
}

/// The page that has the form with the action `path`. It is usually the parent path.
fn page_of_form(path: &str) -> &str {
    const LISTS_WITHOUT_DETAIL_PAGES: [&str; 4] = ["/api-tokens", "/profile", "/shares", "/invitations"];
    if let Some(list) = LISTS_WITHOUT_DETAIL_PAGES.into_iter().find(|list| path.starts_with(list)) {
        return list;
    }

    match path.rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((parent, _)) => parent,
    }
}

/// Redirects to the login page, which returns the user to the current page afterwards.
fn to_login(method: &Method, uri: &Uri, headers: &HeaderMap) -> Response {
    let is_htmx = headers.contains_key("hx-request");
    let back = if is_htmx {
        // The request is for a fragment, so return to the page that contains it.
        headers.get("hx-current-url").and_then(|url| url.to_str().ok()).and_then(path_of).unwrap_or("/")
    } else if is_safe(method) {
        uri.path_and_query().map_or("/", |path| path.as_str())
    } else {
        uri.path()
    };

    let login = if back == "/" { "/login".to_owned() } else { format!("/login?next={}", encode(back)) };
    if !is_htmx {
        return Redirect::to(&login).into_response();
    }

    // Redirect the whole page, not the htmx fragment.
    let location = HeaderValue::from_str(&login).unwrap_or(HeaderValue::from_static("/login"));
    (StatusCode::UNAUTHORIZED, [("hx-redirect", location)]).into_response()
}

/// The path and query of an absolute URL.
fn path_of(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    local_path(rest.find('/').and_then(|at| rest.get(at..)).unwrap_or("/"))
}

/// Returns `path` if it stays on this server, which prevents open redirects. Browsers treat backslashes as slashes and
/// strip control characters.
pub(crate) fn local_path(path: &str) -> Option<&str> {
    let leads_elsewhere = path.starts_with("//") || path.contains('\\') || path.chars().any(char::is_control);
    (path.starts_with('/') && !leads_elsewhere).then_some(path)
}

/// The middleware that adds the security headers to every response.
pub(crate) async fn secure(request: Request, next: Next) -> Response {
    with_security_headers(next.run(request).await)
}

pub(crate) fn with_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_of_this_server_are_followed() {
        for path in ["/", "/users", "/documents/global/plans/a%2Fb?x=//y", "/a//b"] {
            assert_eq!(local_path(path), Some(path));
        }
        for path in ["", "users", "//evil", "/\\evil", "https://evil", "/a\\b", "/\t/evil", "/a\nb", "javascript:x"] {
            assert_eq!(local_path(path), None, "{path:?}");
        }
    }

    #[test]
    fn reloading_an_action_redirects_to_its_page() {
        for (path, page) in [
            ("/spaces/0a/start", "/spaces/0a"),
            ("/users/0a/delete", "/users/0a"),
            ("/api-tokens/0a/revoke", "/api-tokens"),
            ("/profile/sessions/0a/end", "/profile"),
            ("/profile/password", "/profile"),
            ("/logout", "/"),
        ] {
            assert_eq!(page_of_form(path), page);
        }
    }

    #[test]
    fn login_redirect_preserves_the_url() {
        let at = |method: Method, uri: &str, headers: &[(&'static str, &'static str)]| {
            let headers: HeaderMap =
                headers.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect();
            let response = to_login(&method, &uri.parse().unwrap(), &headers);
            let location = response.headers().get("location").or(response.headers().get("hx-redirect"));
            location.and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
        };
        assert_eq!(at(Method::GET, "/", &[]), "/login");
        assert_eq!(at(Method::GET, "/users?q=a", &[]), "/login?next=%2Fusers%3Fq%3Da");
        assert_eq!(at(Method::POST, "/api-tokens", &[]), "/login?next=%2Fapi-tokens");
        let htmx = [("hx-request", "true"), ("hx-current-url", "http://knot:3000/audit?actor=ann")];
        assert_eq!(at(Method::GET, "/banner", &htmx), "/login?next=%2Faudit%3Factor%3Dann");
    }
}
