//! Paged reads and bulk writes of one collection.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use knot_api::build;
use knot_api::bulk::{self, BulkQuery, BulkSummary, EXPORT_LINES, JSON_LINES};
use knot_api::documents::{ListQuery, PAGE_ROWS_MAX, collection_path};
use knot_engine::documents::Scope;
use knot_formats::export::LineFormat;
use knot_formats::import::Counts;
use knot_formats::json;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::mpsc;

use crate::cli::client::{Ask, Client, with_query};
use crate::cli::error::CliError;
use crate::cli::output::{printable, warn_of_typos};

const TIMEOUT: Duration = Duration::from_secs(300);
/// How many pages a listing fetches beyond the one that is being visited.
const PAGES_AHEAD: usize = 2;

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
    /// The server cannot tell whether it does.
    pub(super) is_unconfirmed: bool,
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
    #[serde(default)]
    damaged: Vec<String>,
    #[serde(default)]
    incomplete: bool,
    #[serde(default)]
    unconfirmed: bool,
}

fn parse_page<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, String> {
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

/// A response to a listing.
struct Page {
    /// The lines of an export, which come before the page itself.
    lines: Bytes,
    body: Bytes,
}

/// The field of a page that leads to the next one.
#[derive(Deserialize)]
struct PageLink {
    next: Option<String>,
}

impl PageLink {
    /// Servers write `next` after the documents, so this usually parses only the end of the page.
    fn parse(body: &[u8]) -> Result<Self, String> {
        const FIELD: &[u8] = br#","next":"#;

        // A match within a document leaves unbalanced brackets, and so does not parse.
        if let Some(at) = body.windows(FIELD.len()).rposition(|text| text == FIELD)
            && let Ok(link) = serde_json::from_slice(&[b"{", &body[at + 1..]].concat())
        {
            return Ok(link);
        }
        parse_page(body)
    }
}

/// Takes the documents of a listing in key order, one page at a time. It runs on a thread that may block.
pub(super) trait PageVisitor: Send + 'static {
    fn visit(&mut self, page: Vec<RawDocument<'_>>) -> Result<(), CliError>;

    /// Takes documents that the server has sent as the lines of an export. It does so only if values are listed.
    fn visit_lines(&mut self, _lines: &[u8]) -> Result<(), CliError> {
        Ok(())
    }
}

/// Ignores the documents.
impl PageVisitor for () {
    fn visit(&mut self, _: Vec<RawDocument<'_>>) -> Result<(), CliError> {
        Ok(())
    }
}

/// Gathers the keys.
impl PageVisitor for Vec<String> {
    fn visit(&mut self, page: Vec<RawDocument<'_>>) -> Result<(), CliError> {
        self.extend(page.into_iter().map(|listed| listed.key.into_owned()));
        Ok(())
    }
}

/// Parses and visits pages until the channel closes.
fn visit_pages<V: PageVisitor>(
    mut pages: mpsc::Receiver<Page>,
    mut visitor: V,
    client: &Client,
) -> Result<(V, Omissions), CliError> {
    let mut omissions = Omissions::default();
    while let Some(Page { lines, body }) = pages.blocking_recv() {
        let page: RawPage<'_> = parse_page(&body).map_err(|why| client.malformed(why))?;
        visitor.visit_lines(&lines)?;
        visitor.visit(page.data)?;
        omissions.damaged_keys.extend(page.damaged);
        omissions.is_incomplete |= page.incomplete;
        omissions.is_unconfirmed |= page.unconfirmed;
    }
    Ok((visitor, omissions))
}

impl Collection {
    /// Passes the documents to `visitor`, and returns it. The server reads the next page during each visit.
    pub(super) async fn list<V: PageVisitor>(
        &self,
        client: &Client,
        options: ListOptions<'_>,
        visitor: V,
    ) -> Result<(V, Omissions), CliError> {
        let (sender, pages) = mpsc::channel(PAGES_AHEAD);
        let visiting_client = client.clone();
        let visiting = tokio::task::spawn_blocking(move || visit_pages(pages, visitor, &visiting_client));
        let fetched = self.fetch_pages(client, options, sender).await;

        // The visitor's error comes first, because it concerns an earlier page.
        let visited = visiting.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        fetched.map(|()| visited)
    }

    /// Sends the body of each page, until the list ends or the channel closes.
    async fn fetch_pages(
        &self,
        client: &Client,
        options: ListOptions<'_>,
        pages: mpsc::Sender<Page>,
    ) -> Result<(), CliError> {
        let mut query = build!(ListQuery {
            prefix: options.prefix.to_owned(),
            limit: Some(PAGE_ROWS_MAX),
            values: Some(options.with_values),
            conditions: options.conditions.to_vec()
        });
        warn_of_typos(options.conditions, None);

        let format = self.line_format();
        let mut takes_lines = options.with_values && options.conditions.is_empty();
        let mut client = client.clone();
        while let Ok(slot) = pages.reserve().await {
            let ask = if takes_lines {
                let prefix = Some(query.prefix.clone()).filter(|prefix| !prefix.is_empty());
                let path = with_query(&self.path(), &[("prefix", prefix), ("after", query.after.clone())]);
                Ask::new(Method::GET, path).header("accept", Some(EXPORT_LINES))?
            } else {
                Ask::new(Method::GET, self.path()).parameters(&query)?
            };

            let mut body = client.fetch(ask).await?;
            let lines = body.split_to(format.split_page(&body).0.len());
            // An earlier release sends an ordinary page instead, of the default size.
            takes_lines &= !lines.is_empty();
            let link = PageLink::parse(&body).map_err(|why| client.malformed(why))?;
            // All pages must come from one server, because another may lag behind.
            client = client.pinned();

            slot.send(Page { lines, body });
            query.after = match link.next {
                None => break,
                next if next > query.after => next,
                Some(_) => return Err(client.malformed("the pages do not advance".to_owned()).into()),
            };
        }
        Ok(())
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

    pub(super) fn line_format(&self) -> LineFormat {
        let scope = self.zone.as_deref().map_or(Scope::Global, |zone| Scope::Zone(zone.into()));
        LineFormat::new(&scope, &self.name)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_of_a_document_is_never_taken_for_the_link_to_the_next_page() {
        let data = r#""data":[{"key":"a","value":{"n":1,"next":"wrong"}}]"#;
        for (page, next) in [
            (format!(r#"{{{data},"next":"a"}}"#), Some("a")),
            (format!(r#"{{{data},"next":null,"damaged":[",\"next\":"]}}"#), None),
            (format!(r#"{{"next":"a",{data}}}"#), Some("a")),
            (format!("{{{data}}}"), None),
        ] {
            assert_eq!(PageLink::parse(page.as_bytes()).unwrap().next.as_deref(), next, "{page}");
        }
    }
}
