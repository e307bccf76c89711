//! URL-encoded forms and queries.
//!
//! A form submitted with an expired session survives the login: the login page carries its fields under a prefix and
//! posts them back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, Uri, header};
use bytes::BytesMut;
use http_body_util::BodyExt;
use knot_domain::accounts::Secret;
use knot_engine::EditError;
use knot_routes::api::error::{ApiError, RequestError};
use knot_routes::api::limits::BODY_BYTES_MAX;
use knot_routes::api::path;
use knot_routes::api::state::Api;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The most fields in a form. It allows a checkbox for each permission, role and group.
const FIELDS_MAX: usize = 4_096;
/// The largest document encodes to about 12 MiB: three bytes per non-ASCII byte, six per line break.
pub(crate) const FORM_BYTES_MAX: usize = 16 << 20;
/// How much of an oversized form to drain. Browsers show no response until the upload ends.
const DISCARD_BYTES_MAX: usize = 64 << 20;
/// Total budget for forms over [`BODY_BYTES_MAX`].
const LONG_FORMS_KIB_MAX: usize = 64 << 10;

/// The field with a carried form's target path.
pub(crate) const RESUME: &str = "resume";
const CARRIED_PREFIX: &str = "kept:";
/// A carried form and an error page omit these fields.
const SECRETS: [&str; 5] = ["password", "again", "present", "code", "ticket"];
/// The user does not type these fields, so an error page does not list them as unsaved input.
const INTERNAL_FIELDS: [&str; 6] = ["action", "etag", "was", "template", "next", "kind"];

/// Limits the memory that long forms take together. One permit stands for one KiB.
#[derive(Clone, Debug)]
pub(crate) struct FormBudget(Arc<Semaphore>);

impl Default for FormBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LONG_FORMS_KIB_MAX)))
    }
}

impl FormBudget {
    /// Reserves memory, waiting up to `limit`. Small forms need no permit.
    pub(crate) async fn take(
        &self,
        headers: &HeaderMap,
        limit: Duration,
    ) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        let length = announced_length(headers);
        if length <= BODY_BYTES_MAX {
            return Ok(None);
        }

        let kib = u32::try_from(length.min(FORM_BYTES_MAX) >> 10).unwrap_or(u32::MAX);
        match timeout(limit, self.0.clone().acquire_many_owned(kib)).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            Ok(Err(_)) | Err(_) => Err(ApiError::Edit(EditError::Busy)),
        }
    }
}

/// The length of the body according to the headers. It assumes the maximum for a chunked body.
fn announced_length(headers: &HeaderMap) -> usize {
    let announced = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    announced.unwrap_or(if is_chunked { FORM_BYTES_MAX } else { 0 })
}

/// Reads a form's body, within the limits on time and size.
pub(crate) async fn read_body(api: &Api, headers: &HeaderMap, body: Body) -> Result<Bytes, ApiError> {
    // Scale the timeout to require the same minimum rate as the API.
    let factor = u32::try_from(announced_length(headers) / BODY_BYTES_MAX).unwrap_or_default().saturating_add(1);
    let limit = api.limits.body_timeout.saturating_mul(factor);
    match timeout(limit, read_bounded(body)).await {
        Ok(result) => result,
        Err(_) => Err(RequestError::BodyTimeout(limit).into()),
    }
}

/// Reads at most [`FORM_BYTES_MAX`]. It drains a longer body before it fails, so that the browser shows the error.
async fn read_bounded(mut body: Body) -> Result<Bytes, ApiError> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    let mut bytes = BytesMut::with_capacity(announced.min(FORM_BYTES_MAX));
    let mut length = 0_usize;

    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| RequestError::BodyBroken)?.into_data() else { continue };
        length = length.saturating_add(data.len());
        if length <= FORM_BYTES_MAX {
            bytes.extend_from_slice(&data);
        } else if length > DISCARD_BYTES_MAX {
            break;
        } else {
            // The form will be refused, so free its memory while the rest arrives.
            bytes = BytesMut::new();
        }
    }

    if length > FORM_BYTES_MAX {
        return Err(RequestError::BodyTooLong(FORM_BYTES_MAX).into());
    }
    Ok(bytes.freeze())
}

/// The names and values of a form or query, in their order. A name can repeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fields {
    pairs: Vec<(String, String)>,
    is_resumed: bool,
}

impl Fields {
    /// Reads a form, unwrapping carried fields.
    pub(crate) async fn read(api: &Api, headers: &HeaderMap, body: Body) -> Result<Self, ApiError> {
        Ok(Self::parse_bytes(&read_body(api, headers, body).await?)?.resumed())
    }

    /// Reads the login form, in which carried fields keep their prefix.
    pub(crate) async fn read_login(api: &Api, headers: &HeaderMap, body: Body) -> Result<Self, ApiError> {
        Self::parse_bytes(&read_body(api, headers, body).await?)
    }

    pub(crate) fn parse_bytes(bytes: &[u8]) -> Result<Self, ApiError> {
        let text = std::str::from_utf8(bytes).map_err(|_| RequestError::BadPath("the form is not UTF-8"))?;
        Self::parse(text)
    }

    /// Parses the query. A malformed query is empty.
    pub(crate) fn from_query(uri: &Uri) -> Self {
        uri.query().and_then(|query| Self::parse(query).ok()).unwrap_or_default()
    }

    fn parse(text: &str) -> Result<Self, ApiError> {
        let pairs = text.split('&').filter(|pair| !pair.is_empty());
        if pairs.clone().count() > FIELDS_MAX {
            return Err(RequestError::BadPath("the form has more than 4,096 fields").into());
        }

        let fields = pairs.map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok((path::decode(&name.replace('+', " "))?, path::decode(&value.replace('+', " "))?))
        });
        let pairs = fields.collect::<Result<_, ApiError>>()?;
        Ok(Self { pairs, is_resumed: false })
    }

    /// If this is a login form that carries another form, returns that other form.
    fn resumed(self) -> Self {
        if !self.has(RESUME) {
            return self;
        }
        let kept = self
            .pairs
            .into_iter()
            .filter_map(|(name, value)| Some((name.strip_prefix(CARRIED_PREFIX)?.to_owned(), value)));
        Self { pairs: kept.collect(), is_resumed: true }
    }

    /// Whether the form was carried through a login. Redisplay it without saving: the user or the record may have
    /// changed.
    pub(crate) fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Prefixes the non-secret fields for the login page.
    pub(crate) fn to_carry(&self) -> Vec<(String, String)> {
        let fields = self.pairs.iter().filter(|(name, _)| !self.is_secret(name));
        fields.map(|(name, value)| (format!("{CARRIED_PREFIX}{name}"), value.replace('\r', ""))).collect()
    }

    /// The fields that a login form carries, with their prefix.
    pub(crate) fn carried(&self) -> Vec<(String, String)> {
        self.pairs.iter().filter(|(name, _)| name.starts_with(CARRIED_PREFIX)).cloned().collect()
    }

    /// The user's input, without secrets or internal fields. An error page shows it, so that it is not lost.
    pub(crate) fn typed(&self) -> Vec<(String, String)> {
        let mut typed = Vec::new();
        for (name, value) in &self.pairs {
            let is_internal = name.starts_with("was:") || INTERNAL_FIELDS.contains(&name.as_str());
            if !value.trim().is_empty() && !self.is_secret(name) && !is_internal {
                typed.push((name.clone(), value.replace('\r', "")));
            }
        }
        typed
    }

    /// Whether the field holds a credential, or the value of a protected template variable.
    fn is_secret(&self, name: &str) -> bool {
        SECRETS.contains(&name) || (name == "value" && self.has("protected"))
    }

    /// The first value, or an empty string.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.pairs.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value.as_str())
    }

    /// Like `get`, but trimmed.
    pub(crate) fn text(&self, name: &str) -> String {
        self.get(name).trim().to_owned()
    }

    /// Like `text`, but `None` if the field is blank or absent.
    pub(crate) fn optional_text(&self, name: &str) -> Option<String> {
        let text = self.text(name);
        if text.is_empty() { None } else { Some(text) }
    }

    /// Like `get`, but without the carriage returns that browsers add to line breaks.
    pub(crate) fn multiline(&self, name: &str) -> String {
        self.get(name).replace('\r', "")
    }

    pub(crate) fn secret(&self, name: &str) -> Secret {
        Secret::new(self.get(name))
    }

    /// Like `secret`, but `None` if the field is empty or absent.
    pub(crate) fn optional_secret(&self, name: &str) -> Option<Secret> {
        let secret = self.secret(name);
        if secret.is_empty() { None } else { Some(secret) }
    }

    /// The current password with which users confirm a change of their own account, if they have entered it.
    pub(crate) fn current_password(&self) -> Option<Secret> {
        self.optional_secret("present")
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.pairs.iter().any(|(found, _)| found == name)
    }

    /// The distinct values of a repeated field, such as a group of checkboxes.
    pub(crate) fn all(&self, name: &str) -> BTreeSet<String> {
        self.pairs.iter().filter(|(found, _)| found == name).map(|(_, value)| value.clone()).collect()
    }

    /// The values of a repeated field in their order, such as a column of inputs.
    pub(crate) fn list(&self, name: &str) -> Vec<&str> {
        self.pairs.iter().filter(|(found, _)| found == name).map(|(_, value)| value.as_str()).collect()
    }

    /// Fields starting with `prefix`, which is stripped.
    pub(crate) fn with_prefix(&self, prefix: &str) -> Vec<(&str, &str)> {
        let fields = self.pairs.iter().filter_map(|(name, value)| Some((name.strip_prefix(prefix)?, value.as_str())));
        fields.collect()
    }

    /// Parses an integer; blank is 0. Invalid input stays a string, so that deserialization rejects it.
    pub(crate) fn count(&self, name: &str) -> Value {
        match self.get(name).trim() {
            "" => 0.into(),
            text => text.parse::<u64>().map_or_else(|_| text.into(), Value::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_url_encoded_fields() {
        let fields = Fields::parse("name=Leaf+Test&scope=read&scope=leaf&empty=&a%26b=%C3%A9%3D+&on").unwrap();
        assert_eq!(fields.get("name"), "Leaf Test");
        assert_eq!(fields.all("scope"), ["leaf".to_owned(), "read".to_owned()].into());
        assert_eq!((fields.get("empty"), fields.get("none")), ("", ""));
        assert_eq!((fields.get("a&b"), fields.text("a&b").as_str()), ("\u{e9}= ", "\u{e9}="));
        assert!(fields.has("on") && !fields.has("off"));
        assert!(Fields::parse("a=%zz").is_err());
        assert!(Fields::parse(&"a&".repeat(FIELDS_MAX)).is_ok());
        assert!(Fields::parse(&"a&".repeat(FIELDS_MAX + 1)).is_err(), "what is beyond is not left out silently");
    }

    #[test]
    fn invalid_number_is_not_zero() {
        let fields = Fields::parse("few=+7+&many=4294967296&none=x&empty=").unwrap();
        assert_eq!(
            ["few", "many", "empty", "absent"].map(|name| fields.count(name)),
            [7, 4_294_967_296_u64, 0, 0].map(Value::from)
        );
        assert_eq!(fields.count("none"), "x");
    }

    #[tokio::test]
    async fn long_forms_take_bounded_memory_and_short_ones_none() {
        let budget = FormBudget::default();
        let of = |length: usize| [(header::CONTENT_LENGTH, length.into())].into_iter().collect::<HeaderMap>();
        let mut permits = Vec::new();
        while let Ok(permit) = budget.take(&of(FORM_BYTES_MAX), Duration::ZERO).await {
            permits.push(permit);
        }
        assert_eq!(permits.len() * (FORM_BYTES_MAX >> 10), LONG_FORMS_KIB_MAX);
        assert!(budget.take(&of(BODY_BYTES_MAX), Duration::ZERO).await.is_ok());
        permits.pop();
        assert!(budget.take(&of(FORM_BYTES_MAX), Duration::ZERO).await.is_ok());
    }

    #[test]
    fn a_form_comes_through_a_login_without_its_passwords() {
        let sent = Fields::parse("text=one%0D%0Atwo&password=x&value=s3cret&protected=on&email=mine").unwrap();
        let login: String =
            sent.to_carry().iter().map(|(name, value)| format!("&{name}={}", path::encode(value))).collect();
        assert!(!login.contains("s3cret") && !login.contains("password"), "{login}");
        let login = Fields::parse(&format!("email=ann&password=y&{RESUME}=/x{login}")).unwrap();
        assert_eq!((login.get("email"), login.carried().len()), ("ann", 3));
        let resumed = login.resumed();
        assert!(resumed.is_resumed() && !resumed.has("password"));
        assert_eq!((resumed.get("text"), resumed.get("email")), ("one\ntwo", "mine"));
    }
}
