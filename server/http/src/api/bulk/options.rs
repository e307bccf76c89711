//! The parameters of a bulk write.

use std::time::Duration;

use axum::http::{HeaderMap, header};
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::membership::MEMBERS_MAX;
use knot_engine::{EditRequest, EtagMatch, Precondition};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::documents::durability;
use crate::api::error::{ApiError, RequestError};
use crate::api::path;
use crate::api::query::EditQuery;
use crate::import::{Decimal, Entry, Format, Options, Problem};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BulkQuery {
    /// The field that holds the key, or a path to it.
    key: Option<String>,
    /// Derive keys from the content.
    #[serde(default)]
    generate_keys: bool,
    /// Comma-separated CSV columns that stay text.
    text: Option<String>,
    #[schemars(with = "Option<String>", extend("enum" = ["point", "comma"]))]
    decimal: Option<Decimal>,
    #[schemars(with = "Option<String>", extend("enum" = ["replace", "create", "merge"]))]
    mode: Option<Mode>,
    #[serde(default)]
    pub(super) dry_run: bool,
    #[serde(default)]
    pub(super) errors_only: bool,
    #[schemars(range(max = MEMBERS_MAX))]
    w: Option<usize>,
    #[schemars(range(max = 60_000))]
    timeout: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Replace,
    Create,
    Merge,
}

impl BulkQuery {
    pub(super) fn parsing(&self, headers: &HeaderMap) -> Result<Options, RequestError> {
        if self.key.is_some() && self.generate_keys {
            return Err(RequestError::BadQuery("`key` cannot be combined with `generate_keys`".to_owned()));
        }
        if let Some(name) = ["If-Match", "If-None-Match"].into_iter().find(|name| headers.contains_key(*name)) {
            return Err(RequestError::BadHeader { name, why: "to protect existing documents, use ?mode=create" });
        }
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
        Ok(Options {
            format,
            key: self.key.clone(),
            generate_keys: self.generate_keys,
            text: self.text.iter().flat_map(|names| names.split(',')).map(str::to_owned).collect(),
            decimal: self.decimal,
            allows_several_collections: false,
        })
    }
}

pub(super) struct Target {
    pub(super) scope: Scope,
    pub(super) collection: String,
    pub(super) is_dry_run: bool,
    mode: Mode,
    replicas: usize,
    timeout: Duration,
}

impl Target {
    pub(super) fn new(path: &str, query: &BulkQuery) -> Result<Self, ApiError> {
        let (scope, collection) = path::collection(path)?;
        let (replicas, timeout) = durability(EditQuery { w: query.w, timeout: query.timeout })?;
        let mode = query.mode.unwrap_or(Mode::Replace);
        Ok(Self { scope, collection, is_dry_run: query.dry_run, mode, replicas, timeout })
    }

    pub(super) fn request(&self, Entry { key, value, .. }: Entry) -> Result<EditRequest, Problem> {
        let invalid = |error: ApiError| Problem { error: error.parts().1, hint: "choose another key".into() };
        let document =
            DocumentId::new(self.scope.clone(), &self.collection, &key).map_err(|error| invalid(error.into()))?;
        if value.is_some() {
            path::ensure_addressable(&document).map_err(invalid)?;
        }
        let edit = value.map_or(Edit::Delete, if self.mode == Mode::Merge { Edit::MergePatch } else { Edit::Put });
        let if_none_match = (self.mode == Mode::Create).then_some(EtagMatch::Any);
        let precondition = Precondition { if_none_match, ..Precondition::default() };
        Ok(EditRequest { document, edit, precondition, replicas: self.replicas, timeout: self.timeout })
    }
}
