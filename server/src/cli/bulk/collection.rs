//! Paged reads and bulk writes of one collection.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use hyper::Method;
use knot_api::build;
use knot_api::bulk::{self, BulkQuery, BulkSummary, JSON_LINES};
use knot_api::documents::{ListQuery, PAGE_ROWS_MAX, collection_path};
use knot_formats::import::Counts;
use knot_formats::json;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::cli::client::{Ask, Client};
use crate::cli::error::CliError;
use crate::cli::output::{printable, warn_of_typos};

const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Collection {
    pub(super) zone: Option<String>,
    pub(super) name: String,
}

/// Selects what [`Collection::list`] returns.
#[derive(Clone, Copy)]
pub(super) struct ListOptions<'a> {
    pub(super) prefix: &'a str,
    pub(super) conditions: &'a [String],
    pub(super) with_values: bool,
}

impl<'a> ListOptions<'a> {
    /// Selects all keys with this prefix, without their values.
    pub(super) fn keys(prefix: &'a str) -> Self {
        Self { prefix, conditions: &[], with_values: false }
    }
}

/// The documents that a listing has left out.
#[derive(Default)]
pub(super) struct Omissions {
    pub(super) damaged_keys: Vec<String>,
    /// The server may also lack documents that it cannot name.
    pub(super) is_incomplete: bool,
}

/// The outcome of one bulk request.
pub(super) struct Written {
    pub(super) counts: Counts,
    /// The index within the request and the error of each failed record.
    pub(super) failures: Vec<(usize, String)>,
}

/// What the CLI needs of a [`ListedDocument`](knot_api::documents::ListedDocument). The value stays as the server sent it.
#[derive(Deserialize)]
pub(super) struct RawDocument<'a> {
    #[serde(borrow)]
    pub(super) key: Cow<'a, str>,
    #[serde(borrow)]
    pub(super) value: Option<&'a RawValue>,
}

/// A [`DocumentPage`](knot_api::documents::DocumentPage) that borrows from the response.
#[derive(Deserialize)]
struct RawPage<'a> {
    #[serde(borrow)]
    data: Vec<RawDocument<'a>>,
    next: Option<String>,
    #[serde(default)]
    damaged: Vec<String>,
    #[serde(default)]
    incomplete: bool,
}

impl<'a> RawPage<'a> {
    fn parse(body: &'a [u8]) -> Result<Self, String> {
        // One check of the whole text is faster than one for each string.
        let page = match str::from_utf8(body) {
            Ok(text) => serde_json::from_str(text),
            Err(_) => serde_json::from_slice(body),
        };
        page.map_err(|error| match json::read(body) {
            Ok(_) => error.to_string(),
            Err(error) => format!("the response is not JSON ({error})"),
        })
    }
}

impl Collection {
    /// Passes the documents to `visit` in key order, one page at a time.
    pub(super) async fn list(
        &self,
        client: &Client,
        options: ListOptions<'_>,
        mut visit: impl FnMut(Vec<RawDocument<'_>>) -> Result<(), CliError>,
    ) -> Result<Omissions, CliError> {
        let mut query = build!(ListQuery {
            prefix: options.prefix.to_owned(),
            limit: Some(PAGE_ROWS_MAX),
            values: Some(options.with_values),
            conditions: options.conditions.to_vec()
        });
        warn_of_typos(options.conditions, None);

        let mut client = client.clone();
        let mut omissions = Omissions::default();
        loop {
            let body = client.fetch(Ask::new(Method::GET, self.path()).parameters(&query)?).await?;
            let page = RawPage::parse(&body).map_err(|why| client.malformed(why))?;
            // All pages must come from one server, because another may lag behind.
            client = client.pinned();

            visit(page.data)?;
            omissions.damaged_keys.extend(page.damaged);
            omissions.is_incomplete |= page.incomplete;
            query.after = match page.next {
                None => return Ok(omissions),
                next if next > query.after => next,
                Some(_) => return Err(client.malformed("the pages do not advance".to_owned()).into()),
            };
        }
    }

    /// Fails unless the server has processed all of `lines`.
    pub(super) async fn write(
        &self,
        client: &Client,
        mut query: BulkQuery,
        lines: Vec<u8>,
    ) -> Result<Written, CliError> {
        query.errors_only = true;
        let ask = Ask::new(Method::POST, self.path()).parameters(&query)?.body(JSON_LINES, lines).waiting(TIMEOUT);
        let body = client.send(ask).await?.body.read(TIMEOUT).await;
        let body = body.map_err(|_| CliError::NotSo("the response was interrupted".to_owned()))?;

        let (failed, summary) = bulk::parse_response(&body).map_err(|error| client.malformed(error.to_string()))?;
        client.causal_tokens().replace(summary.causal.as_deref().unwrap_or_default());
        if !summary.done {
            return Err(CliError::NotSo(message(summary.error, summary.hint)));
        }

        let BulkSummary { created, changed, unchanged, deleted, unreplicated, .. } = summary;
        let counts = Counts { created, changed, unchanged, deleted, failed: summary.failed, unreplicated };
        let failures = failed
            .into_iter()
            .map(|record| (usize::try_from(record.index).unwrap_or(usize::MAX), message(record.error, record.hint)));
        Ok(Written { counts, failures: failures.collect() })
    }

    fn path(&self) -> String {
        collection_path(self.zone.as_deref(), &self.name)
    }
}

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.zone.iter().try_for_each(|zone| write!(f, " (zone {zone})"))
    }
}

fn message(error: Option<String>, hint: Option<String>) -> String {
    printable(&format!("{}; {}", error.as_deref().unwrap_or("-"), hint.as_deref().unwrap_or("-")))
}

/// Fails if a record has failed, or has not reached the requested number of replicas.
pub(super) fn ensure_complete(counts: &Counts) -> Result<(), CliError> {
    match (counts.failed, counts.unreplicated) {
        (0, 0) => Ok(()),
        (0, late) => Err(CliError::NotSo(format!("{late} writes are durable here, but their replicas timed out"))),
        (failed, _) => Err(CliError::NotSo(format!("{failed} of {} records failed", counts.total()))),
    }
}
