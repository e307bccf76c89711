//! Selects the documents whose history a revert reads.
//!
//! The feed names all documents, also deleted ones, in the order in which the server last stored them. The list adds
//! the time of each live document's last change. That is the change that arrived last, so an early time proves little:
//! after a partition, an old change arrives behind newer ones. But such a document is also late in the feed. So the
//! selection is the end of the feed, from [`MARGIN`] documents before the first one with a later time, and all deleted
//! documents, which have no time.

use std::collections::{BTreeMap, BTreeSet};

use hyper::Method;
use jiff::Timestamp;
use knot_api::changes::{ChangesQuery, FeedEvent};
use knot_client::EventStream;
use knot_engine::documents::Scope;
use serde::de::IgnoredAny;

use super::RevertArgs;
use crate::cli::bulk::collection::{Collection, RawDocument};
use crate::cli::client::{Ask, Client};
use crate::cli::error::CliError;
use crate::cli::output::printable;

const MARGIN: usize = 1_000;

/// A document as it was when the revert began.
pub(super) struct Candidate {
    pub(super) key: String,
    /// `None` if deleted.
    pub(super) etag: Option<String>,
}

pub(super) struct Selection {
    /// In key order.
    pub(super) candidates: Vec<Candidate>,
    /// All documents under the prefix, including deleted ones.
    pub(super) documents: usize,
    pub(super) damaged: BTreeSet<String>,
    /// The server may lack documents that it cannot name.
    pub(super) is_incomplete: bool,
}

/// The feed's snapshot.
struct Snapshot {
    /// Least recently stored first.
    documents: Vec<Candidate>,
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
        let (client, mut later) = (client.pinned(), BTreeSet::new());
        let is_later = |listed: &RawDocument<'_>| {
            !listed.modified.parse().is_ok_and(|time: Timestamp| time.as_millisecond() <= args.to_ms)
        };
        let gather = |page: Vec<RawDocument<'_>>| {
            later.extend(page.into_iter().filter(is_later).map(|listed| listed.key.into_owned()));
            Ok(())
        };
        let (damaged, may_lack_more) = collection.list(&client, (prefix, &[]), false, gather).await?;
        let (damaged, documents) = (BTreeSet::from_iter(damaged), snapshot.documents.len());
        let first_later = snapshot.documents.iter().position(|document| later.contains(&document.key));
        let first = if args.thorough { 0 } else { first_later.unwrap_or(documents).saturating_sub(MARGIN) };
        let mut candidates: Vec<Candidate> = (snapshot.documents.into_iter().enumerate())
            .filter(|(at, document)| (*at >= first || document.etag.is_none()) && !damaged.contains(&document.key))
            .map(|(_, document)| document)
            .collect();
        candidates.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        Ok((client, Self { candidates, documents, damaged, is_incomplete: snapshot.is_incomplete || may_lack_more }))
    }
}

impl Snapshot {
    async fn read(client: &Client, collection: &Collection, prefix: &str) -> Result<Self, CliError> {
        let scope = collection.zone.as_deref().map_or(Scope::Global, |zone| Scope::Zone(zone.into())).to_string();
        let mut query = ChangesQuery::default();
        (query.collection, query.prefix) = (Some(collection.name.clone()), prefix.to_owned());
        let answer = client.send(Ask::new(Method::GET, "/api/changes".to_owned()).parameters(&query)?).await?;
        let (mut events, mut found) = (EventStream::new(answer.body), BTreeMap::new());
        let interrupted = |why: &str| {
            CliError::NotSo(format!("cannot list the documents, so nothing was written: {}", printable(why)))
        };
        loop {
            let event = events.next().await.map_err(|error| interrupted(&error.to_string()))?;
            let parsed = FeedEvent::<IgnoredAny>::parse(&event.name, &event.data);
            match parsed.map_err(|error| client.malformed(error.to_string()))? {
                Some(FeedEvent::Change(change)) if change.scope == scope => {
                    found.insert(change.key, (change.sequence, (!change.deleted).then_some(change.etag)));
                }
                Some(FeedEvent::Reset(reset)) if event.id.is_none() => return Err(interrupted(&reset.reason)),
                Some(FeedEvent::Reset(_)) => found.clear(),
                Some(FeedEvent::SnapshotEnd(end)) => {
                    let mut found = Vec::from_iter(found);
                    found.sort_unstable_by_key(|(_, (sequence, _))| *sequence);
                    let documents = found.into_iter().map(|(key, (_, etag))| Candidate { key, etag }).collect();
                    return Ok(Self { documents, is_incomplete: end.incomplete });
                }
                // The other scope, heartbeats and unknown events.
                _ => {}
            }
        }
    }
}
