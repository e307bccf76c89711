//! Lists the documents whose history a revert reads: all under the prefix. It uses the change feed, which also names
//! the deleted ones.
//!
//! A document's `modified` cannot rule it out. That is the time of the change that arrived last, and after a partition
//! an old change arrives behind newer ones.

use std::collections::{BTreeMap, BTreeSet};

use hyper::Method;
use knot_api::build;
use knot_api::changes::{ChangesQuery, FeedEvent};
use knot_client::EventStream;
use knot_engine::documents::Scope;
use serde::de::IgnoredAny;

use super::RevertArgs;
use crate::cli::bulk::collection::{Collection, ListOptions};
use crate::cli::client::{Ask, Client};
use crate::cli::error::CliError;
use crate::cli::output::printable;

/// A document as it was when the revert began.
pub(super) struct Candidate {
    pub(super) key: String,
    /// `None` if deleted.
    pub(super) etag: Option<String>,
}

/// All documents under the prefix of a revert.
pub(super) struct Selection {
    /// The readable documents, in key order.
    pub(super) candidates: Vec<Candidate>,
    pub(super) damaged: BTreeSet<String>,
    /// The server may lack documents that it cannot name.
    pub(super) is_incomplete: bool,
}

/// The feed's snapshot.
struct Snapshot {
    /// The ETag of each key, or `None` if its document is deleted.
    documents: BTreeMap<String, Option<String>>,
    is_incomplete: bool,
}

impl Selection {
    /// Also returns a client for the server that answered, because another one may hold other changes.
    pub(super) async fn read(
        client: &Client,
        collection: &Collection,
        args: &RevertArgs,
    ) -> Result<(Client, Self), CliError> {
        let prefix = args.prefix.as_deref().unwrap_or_default();
        let snapshot = Snapshot::read(client, collection, prefix).await?;
        let client = client.pinned();

        // Only a list names the damaged documents.
        let ((), omissions) = collection.list(&client, ListOptions::keys(prefix), ()).await?;
        let damaged = BTreeSet::from_iter(omissions.damaged_keys);
        let readable = snapshot.documents.into_iter().filter(|(key, _)| !damaged.contains(key));
        let candidates = readable.map(|(key, etag)| Candidate { key, etag }).collect();
        Ok((client, Self { candidates, damaged, is_incomplete: snapshot.is_incomplete || omissions.is_incomplete }))
    }
}

impl Snapshot {
    async fn read(client: &Client, collection: &Collection, prefix: &str) -> Result<Self, CliError> {
        let scope = collection.zone.as_deref().map_or(Scope::Global, |zone| Scope::Zone(zone.into())).to_string();
        let query = build!(ChangesQuery { collection: Some(collection.name.clone()), prefix: prefix.to_owned() });
        let answer = client.send(Ask::new(Method::GET, "/api/changes".to_owned()).parameters(&query)?).await?;

        let mut events = EventStream::new(answer.body);
        let mut found = BTreeMap::new();
        loop {
            let event = events.next().await.map_err(|error| interrupted(&error.to_string()))?;
            let parsed = FeedEvent::<IgnoredAny>::parse(&event.name, &event.data);
            match parsed.map_err(|error| client.malformed(error.to_string()))? {
                Some(FeedEvent::Change(change)) if change.scope == scope => {
                    found.insert(change.key, (!change.deleted).then_some(change.etag));
                }
                // A reset without an id ends the feed. After any other, the feed starts over.
                Some(FeedEvent::Reset(reset)) if event.id.is_none() => return Err(interrupted(&reset.reason)),
                Some(FeedEvent::Reset(_)) => found.clear(),
                Some(FeedEvent::SnapshotEnd(end)) => {
                    return Ok(Self { documents: found, is_incomplete: end.is_incomplete_in(&scope) });
                }
                // The other scope, heartbeats and unknown events.
                _ => {}
            }
        }
    }
}

fn interrupted(why: &str) -> CliError {
    CliError::NotSo(format!("cannot list the documents, so nothing was written: {}", printable(why)))
}
