//! A document as an Automerge file. No route accepts such a file, because the library can abort on a bad one.

use std::borrow::Cow;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderName, Uri, header};
use axum::response::{IntoResponse, Response};
use knot_api::automerge::FileHistory;
use knot_domain::accounts::Access;
use knot_engine::transfer::HistoryOmission;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use super::error::ApiError;
use super::etag;
use super::operation::{self as op, Needs, Operation};
use super::path::{Resource, resource};
use super::query::{self, NoQuery};
use super::state::Shared;

pub(super) const HISTORY_HEADER: HeaderName = HeaderName::from_static(knot_api::automerge::HISTORY_HEADER);
const MEDIA_TYPE: &str = "application/octet-stream";

pub(super) fn operations() -> [Operation; 2] {
    const HISTORY: &str =
        "`whole`, or why the file has only one change: `trimmed`, `too-long`, `withheld` or `invalid`.";

    ["/api/automerge/{collection}/{key}", "/api/zones/{zone}/automerge/{collection}/{key}"].map(|path| {
        op::get(path, "Automerge", "Read a document as an Automerge file", Needs::Collection, get)
            .gives_as::<BinaryFile>(MEDIA_TYPE)
            .gives_header("ETag", "The document's version, in quotes.")
            .gives_header("Knot-History", HISTORY)
    })
}

async fn get(State(api): State<Shared>, Extension(by): Extension<Access>, uri: Uri) -> Result<Response, ApiError> {
    let Resource::Document(id) = resource(uri.path())? else { return Err(ApiError::NoRoute) };
    let NoQuery {} = query::parse(&uri)?;
    let (version, file) = api.files.export(&by, &id).await?;

    let history = match file.omission {
        None => FileHistory::Whole,
        Some(HistoryOmission::Trimmed) => FileHistory::Trimmed,
        Some(HistoryOmission::TooLong) => FileHistory::TooLong,
        Some(HistoryOmission::Withheld) => FileHistory::Withheld,
        Some(HistoryOmission::Invalid) => FileHistory::Invalid,
    };
    let headers = [(header::CONTENT_TYPE, MEDIA_TYPE), (HISTORY_HEADER, history.as_str())];
    Ok((headers, [(header::ETAG, etag::header(version))], file.bytes).into_response())
}

/// Describes a body that generated clients must not decode as text.
struct BinaryFile;

impl JsonSchema for BinaryFile {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "BinaryFile".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "format": "binary"})
    }
}
