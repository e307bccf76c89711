//! Lists the documents that break their collection's schema.

use std::time::Duration;

use knot_api::schemas::{InvalidDocument, InvalidPage, InvalidQuery};
use knot_api::{ExactValue, build};
use knot_engine::ReadError;
use knot_engine::documents::{DocumentId, Scope};
use knot_node::handle::ServerEngine;
use tokio::time::Instant;

use super::RuleError;
use crate::accounts::Access;
use crate::documents::DocumentWriter;
use crate::documents::error::DocumentError;
use crate::documents::list::{LIMIT_DEFAULT, check_limit};

const NAMES_AT_ONCE: usize = 512;
/// A page ends after this time, even if it has found nothing.
const PAGE_TIME_MAX: Duration = Duration::from_secs(2);

impl DocumentWriter {
    /// Lists one page of invalid documents, in key order. The caller must be allowed to read the whole collection.
    #[doc(hidden)]
    pub async fn invalid(&self, by: &Access, name: &str, query: InvalidQuery) -> Result<InvalidPage, DocumentError> {
        let scope = query.zone.map_or(Scope::Global, |zone| Scope::Zone(zone.into()));
        let limit = query.limit.unwrap_or(LIMIT_DEFAULT);
        if !by.readable_keys(name).is_all() {
            return Err(DocumentError::denied(by));
        }
        check_limit(limit)?;

        self.holdings.ensure_collection(&scope, name, false).await?;
        if self.collections.are_damaged(name).await? {
            return Err(DocumentError::SettingsDamaged);
        }
        if self.collections.schema(name).await?.is_none() {
            return Ok(InvalidPage::default());
        }

        let mut page = build!(InvalidPage { next: query.after });
        let began = Instant::now();
        loop {
            let scope = scope.clone();
            let name = name.to_owned();
            let after = page.next.take();
            let list = move |engine: &ServerEngine, _| engine.list(&scope, &name, "", after.as_deref(), NAMES_AT_ONCE);
            for summary in self.holdings.handle().query(list).await? {
                page.data.extend(self.find_violation(by, &summary.id).await?);
                page.next = Some(summary.id.key().to_owned());
                if page.data.len() == limit || began.elapsed() >= PAGE_TIME_MAX {
                    return Ok(page);
                }
            }

            // The engine has listed no further document.
            if page.next.is_none() {
                return Ok(page);
            }
        }
    }

    async fn find_violation(&self, by: &Access, id: &DocumentId) -> Result<Option<InvalidDocument>, DocumentError> {
        let document = match self.holdings.handle().read_json(id.clone()).await? {
            // Damaged documents have a list of their own.
            Err(ReadError::NotFound | ReadError::Gone { .. } | ReadError::Unreadable) => return Ok(None),
            read => read?,
        };

        let rules = self.rules.for_document(by, id).await?;
        let json = document.json;
        let check = move || rules.check_values(None, ExactValue::parse(&json).ok().as_ref());
        match self.rules.run_job(check).await? {
            Ok(_) => Ok(None),
            Err(RuleError::Schema(violation)) => Ok(Some(build!(InvalidDocument {
                key: id.key().to_owned(),
                etag: document.etag.to_string(),
                error: violation.to_string(),
                field: violation.pointer,
            }))),
            Err(error) => Err(error.into()),
        }
    }
}
