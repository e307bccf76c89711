//! Paged reads and bulk writes of one collection.

use std::fmt;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::Method;
use knot_http::api::path::encode;
use knot_http::import::Counts;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cli::client::{Ask, Client, ClientError, with_query};
use crate::cli::error::CliError;
use crate::cli::output::text;

const PAGE_DOCUMENTS: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(300);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

pub(in crate::cli) fn collection_path(zone: Option<&str>, collection: &str) -> String {
    match zone {
        Some(zone) => format!("/api/zones/{}/documents/{}", encode(zone), encode(collection)),
        None => format!("/api/documents/{}", encode(collection)),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Collection {
    pub(super) zone: Option<String>,
    pub(super) name: String,
}

#[derive(Deserialize)]
pub(super) struct Listed {
    pub(super) key: String,
    #[serde(default)]
    pub(super) value: Value,
}

#[derive(Deserialize)]
struct Page {
    data: Vec<Listed>,
    next: Option<String>,
    #[serde(default)]
    damaged: Vec<String>,
}

pub(super) struct Written {
    pub(super) counts: Counts,
    /// By index within the request.
    pub(super) failures: Vec<(usize, String)>,
}

impl Collection {
    /// Visits the documents in key order. Returns the keys of damaged documents.
    pub(super) async fn list(
        &self,
        client: &Client,
        prefix: &str,
        with_values: bool,
        mut visit: impl FnMut(Vec<Listed>) -> Result<(), CliError>,
    ) -> Result<Vec<String>, CliError> {
        let (mut client, mut after, mut damaged) = (client.clone(), None, Vec::new());
        loop {
            let path = self.path(&[
                ("prefix", Some(prefix.to_owned())),
                ("after", after.clone()),
                ("limit", Some(PAGE_DOCUMENTS.to_string())),
                ("values", Some(with_values.to_string())),
            ]);
            let page: Page = typed(&client, client.ask(Ask::new(Method::GET, path)).await?.body)?;
            // Another server may lag behind.
            client = client.pinned();
            visit(page.data)?;
            damaged.extend(page.damaged);
            after = match page.next {
                None => return Ok(damaged),
                next if next > after => next,
                Some(_) => return Err(client.malformed("the pages do not advance".to_owned()).into()),
            };
        }
    }

    /// Fails unless the server has processed all of `lines`.
    pub(super) async fn write(
        &self,
        client: &Client,
        query: &[(&str, Option<String>)],
        lines: Vec<u8>,
    ) -> Result<Written, CliError> {
        let path = self.path(&[query, &[("errors_only", Some("true".to_owned()))]].concat());
        let ask = Ask::new(Method::POST, path).body("application/x-ndjson", lines).waiting(TIMEOUT);
        let response = client.send(ask).await?;
        let body = tokio::time::timeout(TIMEOUT, Limited::new(response.body, RESPONSE_BYTES_MAX).collect()).await;
        let Ok(Ok(body)) = body else { return Err(CliError::NotSo("the response was interrupted".to_owned())) };
        let body = body.to_bytes();
        let answers: Result<Vec<Value>, _> = serde_json::Deserializer::from_slice(&body).into_iter().collect();
        let mut answers = answers.map_err(|error| client.malformed(error.to_string()))?;
        let message = |answer: &Value| format!("{}; {}", text(answer, "error"), text(answer, "hint"));
        let summary = answers.pop().unwrap_or_default();
        client.causal_tokens().replace(summary["causal"].as_str().unwrap_or_default());
        if summary["done"] == false {
            return Err(CliError::NotSo(message(&summary)));
        }
        let failure = |answer: &Value| typed(client, answer["index"].clone()).map(|index| (index, message(answer)));
        Ok(Written {
            counts: typed(client, summary)?,
            failures: answers.iter().map(failure).collect::<Result<_, _>>()?,
        })
    }

    fn path(&self, query: &[(&str, Option<String>)]) -> String {
        with_query(&collection_path(self.zone.as_deref(), &self.name), query)
    }
}

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.zone.iter().try_for_each(|zone| write!(f, " (zone {zone})"))
    }
}

pub(super) fn typed<T: DeserializeOwned>(client: &Client, value: Value) -> Result<T, ClientError> {
    serde_json::from_value(value).map_err(|error| client.malformed(error.to_string()))
}

pub(super) fn ensure_complete(counts: &Counts) -> Result<(), CliError> {
    match (counts.failed, counts.unreplicated) {
        (0, 0) => Ok(()),
        (0, late) => Err(CliError::NotSo(format!("{late} writes are durable here, but their replicas timed out"))),
        (failed, _) => Err(CliError::NotSo(format!("{failed} of {} records failed", counts.total()))),
    }
}
