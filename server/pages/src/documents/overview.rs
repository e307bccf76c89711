//! The summary of the documents with which the dashboard begins.

use std::cmp::Reverse;

use knot_domain::accounts::Access;
use knot_domain::documents::list;
use knot_engine::documents::Scope;
use knot_routes::api::state::Shared;

use super::{collection_href, is_system, scope_of};
use crate::page::PageError;

/// The dashboard lists this many collections.
const ROWS_MAX: usize = 8;

/// The documents that one caller may read, without those of system collections.
pub(crate) struct Overview {
    pub(crate) documents: usize,
    pub(crate) collections: usize,
    /// The collections with the most documents.
    pub(crate) rows: Vec<OverviewRow>,
    pub(crate) may_edit: bool,
}

pub(crate) struct OverviewRow {
    pub(crate) href: String,
    pub(crate) name: String,
    /// Whether only this server's zone stores the collection.
    pub(crate) is_zonal: bool,
    pub(crate) documents: usize,
}

impl Overview {
    /// Returns `None` if the caller may read no documents.
    pub(crate) async fn new(api: &Shared, access: &Access) -> Result<Option<Self>, PageError> {
        if access.readable().is_empty() {
            return Ok(None);
        }

        let mut rows = Vec::new();
        for scope in [Scope::Global, scope_of(api, "zone")?] {
            let visible = list::collections(&api.handle, access, &scope).await?;
            for collection in visible.into_iter().filter(|collection| !is_system(collection)) {
                rows.push(OverviewRow {
                    href: collection_href(&scope, &collection.name),
                    name: collection.name,
                    is_zonal: scope != Scope::Global,
                    documents: collection.documents,
                });
            }
        }

        let documents = rows.iter().map(|row| row.documents).sum();
        let collections = rows.len();
        rows.sort_by_key(|row| Reverse(row.documents));
        rows.truncate(ROWS_MAX);
        Ok(Some(Self { documents, collections, rows, may_edit: !access.writable().is_empty() }))
    }
}
