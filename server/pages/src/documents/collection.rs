//! The collection page: a table with a column for each field, which can be filtered, sorted and [exported](export).
//!
//! The page asks the API's list for the keys, so both agree on queries and grants. It then reads one document at a
//! time, and keeps only the text of its cells.

mod cells;
mod export;
mod selection;

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use knot_domain::accounts::Access;
use knot_domain::documents::list::named;
use knot_domain::documents::search::Outline;
use knot_engine::Summary;
use knot_node::handle::ServerEngine;
use knot_routes::api::error::ApiError;
use knot_routes::api::grants;
use knot_routes::api::limits::LIMIT_MAX;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;

use self::cells::{Cell, FieldPath, read_cells, shortened};
use self::selection::{PageRequest, Selection};
use super::{scope_of, watching};
use crate::form::Fields;
use crate::listing::{Column, Listing, PAGE_ROWS, SortKey};
use crate::moment::Moment;
use crate::page::{PageError, Problem, Shell, show_as};

const COLUMNS: &[Column] = &[("key", "Key"), ("modified", "Last modified"), ("changes", "Changes")];
/// The most documents that the page sorts itself. Beyond that, it offers only the orders of the API's list: by a field,
/// or by ascending key.
const ORDERED_MAX: usize = 5_000;
/// Each field of the filter and the order gets a column. The most common other fields are added until there are this
/// many.
const FIELD_COLUMNS_MAX: usize = 12;
/// Once a page has read this much, its other rows show no values.
const PAGE_BYTES_MAX: usize = 32 << 20;

#[derive(Template)]
#[template(path = "collection.html")]
struct CollectionPage {
    shell: Shell,
    problem: Option<Problem>,
    scope: String,
    selection: Selection,
    list: Listing,
    here: String,
    /// The column headings: key, fields, modification time and changes.
    heads: Vec<ColumnHead>,
    table: Table,
    is_first: bool,
    may_edit: bool,
    may_configure: bool,
}

#[derive(Default)]
struct Table {
    /// The fields that have a column.
    fields: Vec<FieldPath>,
    warnings: Vec<String>,
    /// The number of fields without a column.
    hidden_fields: usize,
    rows: Vec<DocumentRow>,
    /// The cursor of the next page.
    next: Option<String>,
    /// Whether there are too many documents for the requested sort.
    is_unordered: bool,
    /// Whether the list may lack documents, because they are damaged on this server.
    is_incomplete: bool,
}

struct ColumnHead {
    title: String,
    is_number: bool,
    href: String,
    /// The `aria-sort` value.
    order: Option<&'static str>,
}

struct DocumentRow {
    href: String,
    key: String,
    /// `None` if the value was not read.
    cells: Option<BTreeMap<FieldPath, Cell>>,
    modified: Moment,
    changes: u32,
    is_revived: bool,
    has_conflicts: bool,
}

pub(super) async fn read(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    Path((scope, collection)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, PageError> {
    let fields = Fields::from_query(&uri);
    let selection = Selection::new(scope_of(&api, &scope)?, collection, &fields);
    if access.readable_keys(&selection.collection).is_empty() {
        return Err(grants::refusal(&access).into());
    }
    if fields.has("export") {
        return Ok(export::respond(api, headers, selection, fields.get("export")).await?);
    }

    let path = format!("/documents/{scope}/{}", encode(&selection.collection));
    let mut list = Listing::searching("prefix", &path, &uri, COLUMNS).keeping("where", &selection.conditions);
    let after = Some(fields.get("after")).filter(|after| !after.is_empty());
    let (table, problem) = match Table::read(&api, &access, &selection, &mut list, after).await {
        Ok(table) => (table, None),
        // The form stays, so that the user can correct the query.
        Err(error @ ApiError::Request(_)) => (Table::default(), Some(Problem::from_error(&error))),
        Err(error) => return Err(error.into()),
    };

    let status = problem.as_ref().map_or(StatusCode::OK, |problem| problem.status);
    let page = CollectionPage {
        shell: watching(shell, &api, &scope, &selection.collection, ""),
        here: uri.path_and_query().map_or(path, ToString::to_string),
        heads: heads(&list, &selection, &table.fields),
        may_edit: !access.writable().keys(&selection.collection).is_empty(),
        may_configure: access.caller().may_edit(&selection.collection) && !api.accounts.is_leaf(),
        is_first: after.is_none(),
        problem,
        scope,
        selection,
        list,
        table,
    };
    Ok(show_as(status, &page))
}

impl CollectionPage {
    /// The page with the same filter and order that begins after the cursor.
    fn page_after(&self, cursor: &str) -> String {
        self.list.url_with(&[("order", &self.selection.order), ("after", cursor)])
    }

    fn export(&self, format: &str) -> String {
        self.list.url_with(&[("export", format)])
    }
}

/// The headings of all columns. The fields come between the key and the other fixed columns.
fn heads(list: &Listing, selection: &Selection, fields: &[FieldPath]) -> Vec<ColumnHead> {
    let is_sorted_by_field = !selection.order.is_empty();
    let mut fixed = list.heads().into_iter().map(|head| ColumnHead {
        title: head.title.to_owned(),
        is_number: head.is_number,
        href: head.href.unwrap_or_default(),
        order: if is_sorted_by_field { None } else { head.order },
    });

    // The listing takes the key for the sorted column, and would link to its reverse order.
    let mut key = fixed.next();
    if is_sorted_by_field && let Some(key) = &mut key {
        key.href = list.url_with(&[]);
    }

    let field_heads = fields.iter().map(|path| field_head(list, &selection.order, path));
    key.into_iter().chain(field_heads).chain(fixed).collect()
}

/// The heading of a field. Its link sorts by the field, or reverses the order if the table is sorted by it already.
fn field_head(list: &Listing, current_order: &str, path: &[String]) -> ColumnHead {
    let ascending = query_name(path);
    let descending = format!("{ascending}.desc.nullslast");
    let (order, next) = if current_order == ascending {
        (Some("ascending"), descending)
    } else if current_order == descending {
        (Some("descending"), ascending)
    } else {
        (None, ascending)
    };
    ColumnHead { title: shortened(&path.join(".")), is_number: false, href: list.url_with(&[("order", &next)]), order }
}

/// Spells a field as a query does, such as `title` or `"home address"."city"`.
fn query_name(path: &[String]) -> String {
    if let [name] = path
        && !needs_quotes(name)
    {
        return name.clone();
    }
    let quoted: Vec<String> = path.iter().map(|name| serde_json::Value::from(name.as_str()).to_string()).collect();
    quoted.join(".")
}

/// Whether the name is not a plain word, or would look like a typing error in an order.
fn needs_quotes(name: &str) -> bool {
    let is_word = !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_');
    !is_word || !Outline::of(&[], Some(name)).warnings.is_empty()
}

impl Table {
    async fn read(
        api: &Shared,
        access: &Access,
        selection: &Selection,
        list: &mut Listing,
        after: Option<&str>,
    ) -> Result<Self, ApiError> {
        let outline = Outline::of(&selection.conditions, Some(&selection.order));
        let queried: BTreeSet<FieldPath> = outline.fields().map(<[String]>::to_vec).collect();
        let mut table = Self { warnings: outline.warnings, ..Self::default() };

        // To sort by a fixed column, the page needs the summaries of all documents.
        let is_sorted_here = !list.has_default_sort() && selection.order.is_empty();
        let all = if is_sorted_here { table.read_all_summaries(api, access, selection).await? } else { None };
        table.is_unordered = is_sorted_here && all.is_none();
        let summaries = match all {
            Some(all) => list.arrange(all, |summary, column| match column {
                "modified" => SortKey::Number(summary.modified.0),
                "changes" => SortKey::count(summary.changes),
                _ => SortKey::Text(summary.id.key().to_owned()),
            }),
            None => table.read_summaries(api, access, selection, after, PAGE_ROWS).await?,
        };

        let now = api.accounts.now();
        let mut bytes = 0;
        for Summary { id, modified, changes, revived, .. } in summaries {
            table.rows.push(DocumentRow {
                href: format!("{}/{}", list.path(), encode(id.key())),
                key: id.key().to_owned(),
                modified: Moment::new(modified.0, now),
                changes,
                is_revived: revived,
                has_conflicts: api.handle.conflicts().has(&id),
                cells: if bytes < PAGE_BYTES_MAX { read_cells(api, id, &queried, &mut bytes).await? } else { None },
            });
        }

        table.choose_fields(queried);
        Ok(table)
    }

    /// Reads one page of the list, and notes its cursor.
    async fn read_summaries(
        &mut self,
        api: &Shared,
        access: &Access,
        selection: &Selection,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Summary>, ApiError> {
        let page = selection.page(api, access, PageRequest { after, limit, with_values: false }).await?;
        self.is_incomplete |= page.incomplete || !page.damaged.is_empty();
        self.next = page.next;

        let scope = selection.scope.clone();
        let collection = selection.collection.clone();
        let summaries = move |engine: &ServerEngine, _| {
            page.data.iter().filter_map(|listed| named(engine, &scope, &collection, &listed.key)).collect()
        };
        Ok(api.handle.query(summaries).await?)
    }

    /// Reads all pages of the list. Returns `None` if it has more than about [`ORDERED_MAX`] documents.
    async fn read_all_summaries(
        &mut self,
        api: &Shared,
        access: &Access,
        selection: &Selection,
    ) -> Result<Option<Vec<Summary>>, ApiError> {
        let mut all = Vec::new();
        for _ in 0..ORDERED_MAX / LIMIT_MAX {
            let after = self.next.take();
            all.extend(self.read_summaries(api, access, selection, after.as_deref(), LIMIT_MAX).await?);
            if self.next.is_none() {
                return Ok(Some(all));
            }
        }
        Ok(None)
    }

    /// Gives a column to each `queried` field, and the remaining columns to the fields that most rows have.
    fn choose_fields(&mut self, queried: BTreeSet<FieldPath>) {
        let mut counts: BTreeMap<&FieldPath, usize> = BTreeMap::new();
        for name in self.rows.iter().flat_map(|row| &row.cells).flat_map(BTreeMap::keys) {
            *counts.entry(name).or_default() += 1;
        }

        let mut names: Vec<_> = counts.into_iter().filter(|(path, _)| !queried.contains(*path)).collect();
        let room = FIELD_COLUMNS_MAX.saturating_sub(queried.len());
        names.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        self.hidden_fields = names.len().saturating_sub(room);
        self.fields = names.into_iter().take(room).map(|(name, _)| name.clone()).chain(queried).collect();

        // Columns stay in place while rows change.
        self.fields.sort_unstable();
    }
}
