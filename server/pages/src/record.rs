//! Generic create, edit and delete handlers.
//!
//! Groups, roles, templates and variables implement [`Record`], and share these handlers. A save writes only the fields
//! that the user has changed, as [`merge`](super::merge) describes.
//!
//! A form carries its *baseline* (`was`): the values that it first showed. A field is *disputed* if both the user
//! (`mine`) and another writer (`theirs`) have changed it since. A form is *resumed* if its session had expired, and
//! the login page has posted it again; it is then shown, but not saved.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::{AccountError, Accounts, Caller, Directory, Refusal};
use knot_domain::templates::Complaint;
use knot_routes::api::error::{ApiError, RequestError};
use knot_routes::api::state::Shared;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::form::Fields;
use super::merge::{Baseline, Submission, Values, to_values, with_changes};
use super::page::{PageError, Problem, Shell, show_as};

/// A record edited through a form with matching field names.
pub(crate) trait Record: Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// List path, such as `/groups`.
    const PATH: &'static str;
    /// Singular name, such as `group`.
    const KIND: &'static str;

    fn find(directory: &Directory, id: &str) -> Option<Self>;

    /// The submitted values.
    fn submitted(fields: &Fields) -> Values;

    /// The values visible in the form.
    fn shown(&self) -> Values {
        let on_form = Self::submitted(&Fields::default());
        to_values(self).into_iter().filter(|(name, _)| on_form.contains_key(name)).collect()
    }

    /// A placeholder if the field is secret.
    fn placeholder(&self, _field: &str) -> Option<&'static str> {
        None
    }

    /// Builds the page with the record's form.
    fn page(
        api: &Shared,
        shell: Shell,
        draft: Draft<Self>,
    ) -> impl Future<Output = Result<impl Template + Send, ApiError>> + Send;

    /// Updates a record, or creates one if `id` is `None`.
    fn put(
        accounts: &Accounts,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Self) -> Result<Self, Refusal> + Send,
    ) -> impl Future<Output = Result<String, AccountError>> + Send;

    fn delete(accounts: &Accounts, by: &Caller, id: &str) -> impl Future<Output = Result<(), AccountError>> + Send;
}

/// The state of a record's form.
#[derive(Clone, Debug)]
pub(crate) struct Draft<R> {
    /// `None` for a new record.
    pub(crate) id: Option<String>,
    /// Only the fields visible in the form.
    pub(crate) record: R,
    /// Serialized baseline.
    pub(crate) was: String,
    pub(crate) problem: Option<Problem>,
    /// Stored values of disputed fields.
    pub(crate) theirs: Values,
    /// The errors of single fields.
    pub(crate) complaints: Vec<Complaint>,
}

impl<R: Record> Draft<R> {
    pub(crate) fn new(id: Option<String>, record: R) -> Self {
        let shown = record.shown();
        let was = Baseline::new(&shown).text();
        // Cannot fail: the values come from the same type.
        let record = with_changes(&R::default(), shown).unwrap_or_default();
        Self { id, record, was, problem: None, theirs: Values::new(), complaints: Vec::new() }
    }

    /// The form after a failed save: the submitted changes on top of the record that is stored now.
    fn from_submission(id: Option<String>, stored: &R, submission: &Submission) -> Result<Self, Refusal> {
        let shown = stored.shown();
        let merged = submission.merge(&shown, &to_values(stored));

        let mut theirs = merged.theirs(shown);
        for (name, value) in &mut theirs {
            if let Some(placeholder) = stored.placeholder(name) {
                *value = placeholder.into();
            }
        }

        let draft = Self::new(id, stored.clone());
        let record = with_changes(&draft.record, merged.changed).map_err(invalid_field)?;
        Ok(Self { record, theirs, ..draft })
    }
}

impl<R: Serialize> Draft<R> {
    /// The stored value of a field, if the field is disputed.
    pub(crate) fn theirs(&self, field: &str) -> Option<String> {
        self.theirs.get(field).map(plain_text)
    }

    /// The user's value of a disputed field. That of a protected variable stays hidden.
    pub(crate) fn mine(&self, field: &str) -> String {
        let record = to_values(&self.record);
        let is_hidden = field == "value" && record.get("protected") == Some(&true.into());
        if is_hidden { HIDDEN.to_owned() } else { record.get(field).map(plain_text).unwrap_or_default() }
    }
}

pub(crate) const HIDDEN: &str = "a hidden value";

/// Writes a disputed value for people: a line for each element of a list, and "nothing" for an empty value.
pub(crate) fn plain_text(value: &Value) -> String {
    let text = lines(value);
    if text.is_empty() { "nothing".to_owned() } else { text }
}

fn lines(value: &Value) -> String {
    match value {
        Value::Array(items) => items.iter().map(lines).collect::<Vec<_>>().join("\n"),
        Value::Object(fields) => {
            fields.values().map(lines).filter(|text| !text.is_empty()).collect::<Vec<_>>().join(", ")
        }
        Value::String(text) => text.clone(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

pub(crate) fn invalid_field(error: serde_json::Error) -> Refusal {
    Refusal::Unfit(error.to_string())
}

pub(crate) async fn load<R: Record>(api: &Shared, id: &str) -> Result<R, ApiError> {
    api.accounts.ready().await?;
    Ok(R::find(&api.accounts.directory(), id).ok_or(Refusal::Unknown(R::KIND))?)
}

/// Like [`load`], but a new record, which has no `id`, consists of the defaults.
pub(crate) async fn load_or_default<R: Record>(api: &Shared, id: Option<&str>) -> Result<R, ApiError> {
    match id {
        None => Ok(R::default()),
        Some(id) => load::<R>(api, id).await,
    }
}

pub(crate) async fn show<R: Record>(api: &Shared, shell: Shell, draft: Draft<R>) -> Result<Response, PageError> {
    let status = draft.problem.as_ref().map_or(axum::http::StatusCode::OK, |problem| problem.status);
    Ok(show_as(status, &R::page(api, shell, draft).await?))
}

pub(crate) async fn form_new<R: Record>(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
) -> Result<Response, PageError> {
    api.accounts.ready().await?;
    show(&api, shell, Draft::new(None, R::default())).await
}

pub(crate) async fn form_edit<R: Record>(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    let record = load::<R>(&api, &id).await?;
    show(&api, shell, Draft::new(Some(id), record)).await
}

pub(crate) async fn create<R: Record>(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    save::<R>(&api, shell, &by, None, &fields).await
}

pub(crate) async fn change<R: Record>(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    save::<R>(&api, shell, &by, Some(id), &fields).await
}

/// New records use the defaults as their baseline.
pub(crate) fn baseline<R: Record>(id: Option<&str>, fields: &Fields) -> Result<Baseline, ApiError> {
    match id {
        None => Ok(Baseline::new(&R::default().shown())),
        Some(_) => Ok(Baseline::read(fields).ok_or(RequestError::NoBaseline)?),
    }
}

/// Saves a form and redirects to the list. If nothing was saved, it shows the form again with the user's input.
pub(crate) async fn save<R: Record>(
    api: &Shared,
    shell: Shell,
    by: &Caller,
    id: Option<String>,
    fields: &Fields,
) -> Result<Response, PageError> {
    let was = baseline::<R>(id.as_deref(), fields)?;
    let submission = Submission::new(was, R::submitted(fields), fields);

    let error = if fields.is_resumed() {
        None
    } else {
        let change = |stored: R| {
            let changed = submission.merge(&stored.shown(), &to_values(&stored)).undisputed()?;
            with_changes(&stored, changed).map_err(invalid_field)
        };
        let Err(error) = R::put(&api.accounts, by, id.as_deref(), change).await else {
            let done = if id.is_none() { "created" } else { "changed" };
            return Ok(Redirect::to(&format!("{}?done={}-{done}", R::PATH, R::KIND)).into_response());
        };
        Some(error)
    };

    let stored = load_or_default::<R>(api, id.as_deref()).await?;
    let draft = Draft::from_submission(id, &stored, &submission)?;
    let draft = match error {
        Some(error) => with_error(draft, error),
        None => Draft { problem: Some(Problem::resumed()), ..draft },
    };
    show(api, shell, draft).await
}

fn with_error<R>(draft: Draft<R>, error: AccountError) -> Draft<R> {
    if let AccountError::Refused(Refusal::Complaints(complaints)) = error {
        let hint = "Nothing was saved. Fix the errors below.";
        return Draft { problem: Some(Problem::new("Some fields are invalid.", hint)), complaints, ..draft };
    }
    Draft { problem: Some(Problem::from_error(&error.into())), ..draft }
}

pub(crate) async fn remove<R: Record>(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    let Err(error) = R::delete(&api.accounts, &by, &id).await else {
        return Ok(Redirect::to(&format!("{}?done={}-deleted", R::PATH, R::KIND)).into_response());
    };
    let record = load::<R>(&api, &id).await?;
    show(&api, shell, with_error(Draft::new(Some(id), record), error)).await
}
