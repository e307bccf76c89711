//! Sends the requests of `knot-api`, and decodes its responses.

use std::fmt::Arguments;
use std::ops::Deref;

use hyper::Method;
use knot_api::ExactValue;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::client::{Ask, Client, ClientArgs, ClientError};
use super::error::CliError;
use super::output::print;

/// A response, or one element of it, both decoded and as the server sent it.
///
/// Commands read the decoded fields. `--json` prints the original, which keeps the fields of a later release and does
/// not invent those that an earlier release lacks.
#[derive(Clone, Debug, Default)]
pub(super) struct Received<T> {
    decoded: T,
    json: Value,
}

/// The body `{}`.
#[derive(Serialize)]
pub(super) struct NoFields {}

impl<T> Received<T> {
    pub(super) fn json(&self) -> &Value {
        &self.json
    }

    /// The original with further top-level fields.
    pub(super) fn json_with<const N: usize>(&self, fields: [(&str, Value); N]) -> Value {
        let mut json = self.json.clone();
        if let Some(object) = json.as_object_mut() {
            object.extend(fields.map(|(name, value)| (name.to_owned(), value)));
        }
        json
    }

    /// Prints the original for `--json`, and else `sentence`.
    pub(super) fn print_or(&self, args: &ClientArgs, sentence: Arguments<'_>) -> Result<(), CliError> {
        if args.json { print(&self.json) } else { print(sentence) }
    }
}

impl<T: DeserializeOwned> Received<T> {
    pub(super) fn decode(json: Value) -> Result<Self, serde_json::Error> {
        Ok(Self { decoded: T::deserialize(&json)?, json })
    }
}

impl<T> Deref for Received<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.decoded
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Received<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(ExactValue::required(deserializer)?).map_err(D::Error::custom)
    }
}

pub(super) async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<Received<T>, ClientError> {
    receive(client, Ask::new(Method::GET, path.to_owned())).await
}

pub(super) async fn send<T: DeserializeOwned>(
    client: &Client,
    method: Method,
    path: &str,
    body: &impl Serialize,
) -> Result<Received<T>, ClientError> {
    receive(client, request(method, path, body)?).await
}

/// Sends a prepared request. Use it where [`get`] and [`send`] offer too little, as for a longer timeout.
pub(super) async fn receive<T: DeserializeOwned>(client: &Client, ask: Ask) -> Result<Received<T>, ClientError> {
    let reply = Box::pin(client.ask(ask)).await?;
    Received::decode(reply.body).map_err(|error| client.malformed(error.to_string()))
}

pub(super) fn request(method: Method, path: &str, body: &impl Serialize) -> Result<Ask, ClientError> {
    Ok(Ask::new(method, path.to_owned()).body("application/json", encode(body)?))
}

/// Encodes a body as JSON, with its fields sorted by name.
pub(super) fn encode(body: &impl Serialize) -> Result<String, ClientError> {
    serde_json::to_value(body).map(|body| body.to_string()).map_err(|_| ClientError::Unsendable("the request"))
}
