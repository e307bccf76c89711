//! Endpoint declarations: the single source for routing, permissions, metrics and OpenAPI.

use axum::http::Method;
use knot_domain::accounts::Permission;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::handler::{AnyHandler, HandlerFn};

/// The authorization that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    Nothing,
    Login,
    OneOf(&'static [Permission]),
    /// The user in the path, or a caller with this permission.
    OwnOr(Permission),
    /// Read or edit access to the collection in the path.
    Collection,
}

/// Produces the schema of one type when the OpenAPI document is built.
type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

/// One method on one path. Start with `get`, `post` or another function below, and describe the rest with the methods.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) method: Method,
    pub(super) path: &'static str,
    pub(super) tag: &'static str,
    pub(super) summary: &'static str,
    pub(super) needs: Needs,
    /// Whether the handler requires every permission, beyond what the guard checks for `needs`.
    pub(super) needs_every_permission: bool,
    /// Whether it changes nothing. A POST can have this too, if its parameters do not fit into a URL.
    pub(super) only_reads: bool,
    pub(super) query: Option<SchemaOf>,
    /// Takes `Idempotency-Key` and `Knot-Base`.
    pub(super) edits_document: bool,
    /// Takes `If-Match` and `If-None-Match`, and gives an `ETag`.
    pub(super) is_conditional: bool,
    /// The system collection of the record that the path names, for its [conditions](super::conditions).
    pub(super) record: Option<&'static str>,
    pub(super) takes_last_event_id: bool,
    /// Accepted media types and their schemas.
    pub(super) bodies: Vec<(&'static str, SchemaOf)>,
    /// The body fields that this operation requires, although its schema does not.
    pub(super) required: &'static [&'static str],
    /// Success statuses, most common first.
    pub(super) statuses: Vec<u16>,
    /// The media type and schema of a successful response.
    pub(super) answer: Option<(&'static str, SchemaOf)>,
    /// The names and descriptions of further headers of a successful response.
    pub(super) answer_headers: Vec<(&'static str, &'static str)>,
    pub(super) handler: AnyHandler,
}

const JSON: &str = "application/json";

impl Operation {
    fn new(
        method: Method,
        path: &'static str,
        tag: &'static str,
        summary: &'static str,
        needs: Needs,
        handler: AnyHandler,
    ) -> Self {
        Self {
            only_reads: method.is_safe(),
            method,
            path,
            tag,
            summary,
            needs,
            needs_every_permission: false,
            query: None,
            edits_document: false,
            is_conditional: false,
            record: None,
            takes_last_event_id: false,
            bodies: Vec::new(),
            required: &[],
            statuses: vec![200],
            answer: None,
            answer_headers: Vec::new(),
            handler,
        }
    }

    /// Declares the fields of `T` as query parameters.
    pub(super) fn query<T: JsonSchema>(mut self) -> Self {
        self.query = Some(SchemaGenerator::subschema_for::<T>);
        self
    }

    pub(super) fn only_reads(mut self) -> Self {
        self.only_reads = true;
        self
    }

    pub(super) fn needs_every_permission(mut self) -> Self {
        self.needs_every_permission = true;
        self
    }

    pub(super) fn edits_document(mut self) -> Self {
        self.edits_document = true;
        self
    }

    /// Declares that the handler itself deals with ETags.
    pub(super) fn conditional(mut self) -> Self {
        self.is_conditional = true;
        self
    }

    /// Declares that the route reads or writes one record of this system collection.
    pub(super) fn of_record(mut self, collection: &'static str) -> Self {
        self.record = Some(collection);
        self
    }

    pub(super) fn takes_last_event_id(mut self) -> Self {
        self.takes_last_event_id = true;
        self
    }

    /// Declares a JSON request body.
    pub(super) fn takes<T: JsonSchema>(self) -> Self {
        self.takes_as::<T>(JSON)
    }

    /// Adds an accepted media type.
    pub(super) fn takes_as<T: JsonSchema>(mut self, media: &'static str) -> Self {
        self.bodies.push((media, SchemaGenerator::subschema_for::<T>));
        self
    }

    /// Requires fields that a shared schema leaves optional.
    pub(super) fn requires(mut self, fields: &'static [&'static str]) -> Self {
        self.required = fields;
        self
    }

    /// Declares a JSON response body.
    pub(super) fn gives<T: JsonSchema>(self) -> Self {
        self.gives_as::<T>(JSON)
    }

    pub(super) fn gives_as<T: JsonSchema>(mut self, media: &'static str) -> Self {
        self.answer = Some((media, SchemaGenerator::subschema_for::<T>));
        self
    }

    pub(super) fn gives_header(mut self, name: &'static str, description: &'static str) -> Self {
        self.answer_headers.push((name, description));
        self
    }

    /// Replaces the default status, 200.
    pub(super) fn status(mut self, status: u16) -> Self {
        self.statuses = vec![status];
        self
    }

    /// Adds another success status.
    pub(super) fn also(mut self, status: u16) -> Self {
        self.statuses.push(status);
        self
    }
}

/// Defines a function for each HTTP method, which declares an operation.
macro_rules! methods {
    ($($name:ident $method:ident)+) => {
        $(pub(super) fn $name<T>(
            path: &'static str,
            tag: &'static str,
            summary: &'static str,
            needs: Needs,
            handler: impl HandlerFn<T>,
        ) -> Operation {
            Operation::new(Method::$method, path, tag, summary, needs, AnyHandler::new(handler))
        })+
    };
}

methods! { get GET put PUT post POST patch PATCH delete DELETE }
