//! `knot doc list`: reads pages up to the user's limit, and prints them as one list.

use std::collections::BTreeSet;

use comfy_table::Table;
use hyper::Method;
use knot_api::ExactValue;
use knot_api::documents::{DocumentPage, ListQuery, ListedDocument, PAGE_ROWS_MAX};
use serde::Deserialize;
use serde_json::{Value, json};

use super::INCOMPLETE;
use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{abbreviated, print, print_table, printable, shortened, table, warn_of_typos};

const VALUE_CHARACTERS: usize = 60;

/// The pages that have been read, combined.
struct Listing {
    /// The rows for `--json`. Without it, they go into `table`.
    raw_rows: Vec<Value>,
    table: Table,
    damaged_keys: BTreeSet<String>,
    /// The server may lack documents that it cannot name.
    is_incomplete: bool,
    /// The number of all matching documents, if the user has asked for it.
    count: Option<u64>,
}

/// A page's rows as the server sent them, with the fields that this release does not know.
#[derive(Deserialize)]
struct RawRows {
    data: Vec<ExactValue>,
}

pub(super) async fn run(path: &str, mut query: ListQuery, limit: u32, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    warn_of_typos(&query.conditions, query.order.as_deref());

    let mut listing = Listing::new(&query);
    let mut rows_left = usize::try_from(limit).unwrap_or(usize::MAX);
    loop {
        query.limit = Some(rows_left.min(PAGE_ROWS_MAX));
        let body = client.ask(Ask::new(Method::GET, path.to_owned()).parameters(&query)?).await?.body;
        let page: DocumentPage<ExactValue> = client.view(&body)?;

        if args.json {
            listing.raw_rows.extend(client.view::<RawRows>(&body)?.data.into_iter().map(Value::from));
        } else {
            listing.table.add_rows(page.data.iter().map(|document| row(document, &query)));
        }
        listing.damaged_keys.extend(page.damaged.iter().map(|key| printable(key)));
        listing.is_incomplete |= page.incomplete;
        listing.count = listing.count.or(page.count);
        rows_left = rows_left.saturating_sub(page.data.len());

        // A page can be empty although more follow.
        let has_advanced = page.next > query.after;
        query.after = page.next;
        if !has_advanced || rows_left == 0 {
            break;
        }
        // The first page has brought the count.
        query.count = false;
    }

    listing.warn_of_damage();
    if args.json { listing.print_json(query.after) } else { listing.print_text(query.after) }
}

impl Listing {
    fn new(query: &ListQuery) -> Self {
        let last_column = if query.conflicts { "CONFLICTS" } else { "VALUE" };
        Self {
            raw_rows: Vec::new(),
            table: table(&["KEY", "MODIFIED", "ETAG", last_column]),
            damaged_keys: BTreeSet::new(),
            is_incomplete: false,
            count: None,
        }
    }

    fn warn_of_damage(&self) {
        for key in &self.damaged_keys {
            eprintln!("{key} is damaged on this server and left out: see `knot cluster damaged list`");
        }
        if self.is_incomplete {
            eprintln!("warning: {INCOMPLETE}");
        }
    }

    fn print_json(self, next: Option<String>) -> Result<(), CliError> {
        let mut answer = json!({"data": self.raw_rows, "next": next});
        if let Some(count) = self.count {
            answer["count"] = count.into();
        }
        print(answer)
    }

    fn print_text(self, next: Option<String>) -> Result<(), CliError> {
        print_table(self.table)?;
        if let Some(count) = self.count {
            eprintln!("matching documents: {count}");
        }
        if let Some(after) = next {
            eprintln!("more results: continue with --after '{}'", printable(&after));
        }
        Ok(())
    }
}

fn row(document: &ListedDocument<ExactValue>, query: &ListQuery) -> [String; 4] {
    let detail = if query.conflicts {
        let pointers: Vec<String> = document.conflicts.iter().map(|conflict| printable(&conflict.pointer)).collect();
        pointers.join(" ")
    } else {
        document.value.as_ref().map_or("-".to_owned(), ToString::to_string)
    };
    let detail = shortened(&detail, VALUE_CHARACTERS);
    [printable(&document.key), printable(&document.modified), abbreviated(&document.etag), detail]
}
