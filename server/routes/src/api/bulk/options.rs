//! The parameters of a bulk write.

use std::time::Duration;

use axum::http::{HeaderMap, header};
use knot_api::bulk::{BulkMode, BulkQuery, DecimalSeparator};
use knot_api::documents::EditQuery;
use knot_engine::documents::{Creations, DocumentId, Edit, Scope};
use knot_engine::{EditRequest, EtagMatch, Precondition, PutAll};
use knot_formats::import::{Decimal, Entry, Format, Options, Problem};

use crate::api::documents::durability;
use crate::api::error::{ApiError, RequestError};
use crate::api::path;

pub(super) fn parser_options(query: &BulkQuery, headers: &HeaderMap) -> Result<Options, RequestError> {
    if query.key.is_some() && query.generate_keys {
        return Err(RequestError::BadQuery("`key` cannot be combined with `generate_keys`".to_owned()));
    }
    if let Some(name) = ["If-Match", "If-None-Match"].into_iter().find(|name| headers.contains_key(*name)) {
        return Err(RequestError::BadHeader { name, why: "to protect existing documents, use ?mode=create" });
    }

    Ok(Options {
        format: declared_format(headers)?,
        key: query.key.clone(),
        generate_keys: query.generate_keys,
        text: query.text.iter().flat_map(|names| names.split(',')).map(str::to_owned).collect(),
        decimal: query
            .decimal
            .map(|mark| if mark == DecimalSeparator::Comma { Decimal::Comma } else { Decimal::Point }),
        allows_several_collections: false,
    })
}

/// The format that `Content-Type` names, or `None` if it names no known one.
fn declared_format(headers: &HeaderMap) -> Result<Option<Format>, RequestError> {
    let media = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    let format = match media.unwrap_or_default().trim().to_ascii_lowercase().as_str() {
        "application/json" => Some(Format::Json),
        "application/x-ndjson" | "application/jsonl" => Some(Format::JsonLines),
        "text/csv" | "text/tab-separated-values" => Some(Format::Csv),
        "multipart/form-data" => {
            return Err(RequestError::BadBody("send the file itself: curl --data-binary @FILE"));
        }
        _ => None,
    };
    Ok(format)
}

/// Where and how the records of one request are written.
pub(super) struct Target {
    pub(super) scope: Scope,
    pub(super) collection: String,
    pub(super) is_dry_run: bool,
    mode: BulkMode,
    replicas: usize,
    timeout: Duration,
}

impl Target {
    pub(super) fn new(path: &str, query: &BulkQuery) -> Result<Self, ApiError> {
        let (scope, collection) = path::collection(path)?;
        let (replicas, timeout) = durability(&EditQuery::new(query.w, query.timeout))?;
        let mode = query.mode.unwrap_or(BulkMode::Replace);
        Ok(Self { scope, collection, is_dry_run: query.dry_run, mode, replicas, timeout })
    }

    /// Whether a record replaces its document.
    pub(super) fn replaces(&self) -> bool {
        self.mode != BulkMode::Merge
    }

    /// The edits that write these documents, if a record [replaces](Target::replaces) its document.
    pub(super) fn puts(&self, creations: Creations) -> PutAll {
        PutAll {
            creations,
            only_creates: self.mode == BulkMode::Create,
            replicas: self.replicas,
            timeout: self.timeout,
        }
    }

    /// Turns a record into an edit.
    pub(super) fn request(&self, Entry { key, value, .. }: Entry) -> Result<EditRequest, Problem> {
        let invalid = |error: ApiError| Problem { error: error.parts().message, hint: "choose another key".into() };
        let document =
            DocumentId::new(self.scope.clone(), &self.collection, &key).map_err(|error| invalid(error.into()))?;

        let edit = match value {
            None => Edit::Delete,
            Some(value) if self.mode == BulkMode::Merge => Edit::MergePatch(value),
            Some(value) => Edit::Put(value),
        };
        let if_none_match = (self.mode == BulkMode::Create).then_some(EtagMatch::Any);
        let precondition = Precondition { if_none_match, ..Precondition::default() };
        Ok(EditRequest { document, edit, precondition, replicas: self.replicas, timeout: self.timeout })
    }
}
