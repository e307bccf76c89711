//! Downloads the documents of a collection page, in key order, as JSON Lines or CSV.
//!
//! The response holds one page of the list at a time, and authenticates again for each. If it cannot be complete, it
//! breaks off, so that the browser reports a failed download.

use std::collections::BTreeSet;
use std::io;

use axum::body::Body;
use axum::http::{HeaderMap, Method, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use knot_api::bulk::JSON_LINES;
use knot_api::documents::ListedDocument;
use knot_domain::accounts::{Coverage, Refusal};
use knot_engine::ReadError;
use knot_engine::documents::Scope;
use knot_routes::api::error::{ApiError, RequestError};
use knot_routes::api::limits::LIMIT_MAX;
use knot_routes::api::state::Shared;
use knot_routes::api::{grants, guard};
use serde_json::json;
use serde_json::value::RawValue;

use super::cells::{NAME_BYTES_MAX, fields_of, string_of};
use super::selection::{PageRequest, Selection};

const CSV_COLUMNS_MAX: usize = 1_000;
/// Without this mark, Excel does not read the file as UTF-8.
const BYTE_ORDER_MARK: &str = "\u{feff}";
/// A spreadsheet evaluates a cell that starts with one of these. Some accept the full-width forms too.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

type Listed = ListedDocument<Box<RawValue>>;

enum Format {
    /// The lines of `knot doc export`.
    JsonLines,
    /// A table with a column for each of these fields.
    Csv(BTreeSet<String>),
}

/// Reads the selected documents, one page of the list at a time.
#[derive(Clone)]
struct PageReader {
    api: Shared,
    credentials: HeaderMap,
    selection: Selection,
    /// What the caller could read at the first page.
    readable: Option<Coverage>,
    /// The cursor of the next page. It is empty at the start, and `None` after the last page.
    after: Option<String>,
    is_incomplete: bool,
}

pub(super) async fn respond(
    api: Shared,
    credentials: HeaderMap,
    selection: Selection,
    extension: &str,
) -> Result<Response, ApiError> {
    let selection = Selection { order: String::new(), ..selection };
    let mut pages =
        PageReader { api, credentials, selection, readable: None, after: Some(String::new()), is_incomplete: false };
    let (format, media) = match extension {
        "jsonl" => (Format::JsonLines, JSON_LINES),
        "csv" => (Format::Csv(field_names(pages.clone()).await?), "text/csv; charset=utf-8"),
        _ => return Err(RequestError::BadQuery("export is csv or jsonl".to_owned()).into()),
    };

    // An error in the first page can still set the status. Success shows that the collection's name is valid, and so
    // can go into a header.
    let first = pages.next().await?.unwrap_or_default();
    let first = format.header() + &format.lines(&pages.selection, &first);
    let disposition = format!("attachment; filename=\"{}.{extension}\"", pages.selection.collection);

    let later = stream::try_unfold((pages, format), |(mut pages, format)| async move {
        let broken = |error: ApiError| io::Error::other(error.parts().message);
        match pages.next().await.map_err(broken)? {
            Some(page) => Ok(Some((format.lines(&pages.selection, &page), (pages, format)))),
            None if pages.is_incomplete => Err(broken(ReadError::Unreadable.into())),
            None => Ok(None),
        }
    });
    let headers = [(header::CONTENT_TYPE, media.to_owned()), (header::CONTENT_DISPOSITION, disposition)];
    Ok((headers, Body::from_stream(stream::iter([Ok(first)]).chain(later))).into_response())
}

impl PageReader {
    async fn next(&mut self) -> Result<Option<Vec<Listed>>, ApiError> {
        let Some(after) = self.after.take() else { return Ok(None) };
        let access =
            guard::authenticate(&self.api, &Method::GET, &self.credentials).await?.ok_or(ApiError::Unauthorized)?;

        // If the caller's grants change midway, the file would be complete under neither the old nor the new ones.
        let collection = &self.selection.collection;
        let readable = access.readable();
        let readable_at_start = self.readable.get_or_insert_with(|| readable.clone());
        let has_changed = readable_at_start.keys(collection) != readable.keys(collection);
        if has_changed || access.readable_keys(collection).is_empty() {
            return Err(grants::refusal(&access));
        }

        let request = PageRequest { after: Some(&after), limit: LIMIT_MAX, with_values: true };
        let page = self.selection.page(&self.api, &access, request).await?;
        self.is_incomplete |= page.incomplete || !page.damaged.is_empty();
        self.after = page.next;
        Ok(Some(page.data))
    }
}

/// Collects the columns of a CSV export. The header precedes the rows, so the export reads the documents twice.
async fn field_names(mut pages: PageReader) -> Result<BTreeSet<String>, ApiError> {
    let mut names = BTreeSet::new();
    while let Some(page) = pages.next().await? {
        for name in page.iter().flat_map(|listed| fields_of(json_of(listed).as_bytes()).into_keys()) {
            let is_too_long = name.len() > NAME_BYTES_MAX;
            names.insert(name);
            if is_too_long || names.len() > CSV_COLUMNS_MAX {
                let why = format!(
                    "CSV holds at most {CSV_COLUMNS_MAX} fields, with names of {NAME_BYTES_MAX} bytes; choose JSON Lines"
                );
                return Err(Refusal::Invalid { field: "export", why }.into());
            }
        }
    }
    Ok(names)
}

impl Format {
    fn header(&self) -> String {
        let Self::Csv(names) = self else { return String::new() };

        // The column of the keys needs a name that no field has.
        let mut key = "key".to_owned();
        while names.contains(&key) {
            key.insert(0, '_');
        }
        BYTE_ORDER_MARK.to_owned() + &csv_row([&key].into_iter().chain(names).map(|name| text_cell(name)))
    }

    fn lines(&self, selection: &Selection, page: &[Listed]) -> String {
        match self {
            Self::JsonLines => json_lines(selection, page),
            Self::Csv(names) => page.iter().map(|listed| csv_line(names, listed)).collect(),
        }
    }
}

fn json_lines(selection: &Selection, page: &[Listed]) -> String {
    let zone = match &selection.scope {
        Scope::Global => String::new(),
        Scope::Zone(zone) => format!("\"zone\":{},", json!(**zone)),
    };
    let collection = json!(selection.collection);

    let line = |listed: &Listed| {
        format!("{{{zone}\"collection\":{collection},\"key\":{},\"value\":{}}}\n", json!(listed.key), json_of(listed))
    };
    page.iter().map(line).collect()
}

fn csv_line(names: &BTreeSet<String>, listed: &Listed) -> String {
    let fields = fields_of(json_of(listed).as_bytes());
    let cells = names.iter().map(|name| fields.get(name).map(|value| cell(value)).unwrap_or_default());
    csv_row([text_cell(&listed.key)].into_iter().chain(cells))
}

fn json_of(listed: &Listed) -> &str {
    listed.value.as_deref().map_or("null", RawValue::get)
}

fn csv_row(cells: impl Iterator<Item = String>) -> String {
    cells.collect::<Vec<_>>().join(",") + "\r\n"
}

/// Numbers, booleans and null cannot hold a formula, so they stay as they are.
fn cell(value: &RawValue) -> String {
    match string_of(value) {
        Some(text) => text_cell(&text),
        None if value.get().starts_with(['[', '{']) => text_cell(value.get()),
        None => value.get().to_owned(),
    }
}

/// Quotes the text, and puts `'` before whatever a spreadsheet could take for a formula.
///
/// A spreadsheet that expects another separator than the comma ignores our quotes. A cell can then also begin after a
/// semicolon, a tab or a line break.
fn text_cell(text: &str) -> String {
    let mut cell = String::from('"');
    let mut may_begin_cell = true;
    for c in text.chars() {
        if may_begin_cell && FORMULA_STARTS.contains(&c) {
            cell.push('\'');
        }
        // CSV escapes a quote by doubling it.
        if c == '"' {
            cell.push('"');
        }
        cell.push(c);

        let is_separator = matches!(c, ';' | '\t' | '\r' | '\n');
        let is_padding = c.is_whitespace() || c.is_control() || c == '"';
        may_begin_cell = is_separator || (may_begin_cell && is_padding);
    }
    cell + "\""
}
