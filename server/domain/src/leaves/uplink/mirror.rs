//! Keeps the leaf's copies of the cluster's records current: its user, roles, groups, templates, variables and schemas.
//!
//! Each copy has a *digest*, which the server has computed from its value. The server's message `Grant` has the sum of
//! the digests that the leaf should hold. Records without a digest are the leaf's own, and stay.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use knot_engine::EditRequest;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_node::handle::Submission;
use serde_json::{Map, Value};

use super::connection::{Connection, Ended, unexpected};
use super::store::Store;
use crate::accounts::AccountError;
use crate::collections::{COLLECTION_SETTINGS, is_settings};
use crate::leaves::link::malformed;
use crate::leaves::selection::MIRRORED;
use crate::leaves::wire::{BATCH_MAX, Record, Request, Response, WANTS_SCHEMAS};

/// The field in which a copy keeps the digest of the cluster's record.
const DIGEST: &str = "cluster_digest";

/// The records that the leaf has copied from the cluster.
pub(super) struct Mirror {
    digests: BTreeMap<DocumentId, u64>,
    /// The server's sum omits schemas, so it would not show one that an interrupted session has left.
    has_unconfirmed_schemas: bool,
}

impl Mirror {
    pub(super) async fn load(store: &Store) -> Result<Self, AccountError> {
        let mut digests = BTreeMap::new();
        for collection in MIRRORED.into_iter().chain([COLLECTION_SETTINGS]) {
            let mut after = Some(String::new());
            while let Some(key) = after.take() {
                for summary in store.records.list(collection, "", Some(key), BATCH_MAX).await? {
                    after = Some(summary.id.key().to_owned());
                    let value = store.records.read(collection, summary.id.key()).await?;
                    let digest: Option<u64> = value.and_then(|value| value[DIGEST].as_str()?.parse().ok());
                    if let Some(digest) = digest {
                        digests.insert(summary.id, digest);
                    }
                }
            }
        }
        Ok(Self { has_unconfirmed_schemas: digests.keys().any(is_settings), digests })
    }

    /// Fetches the missing records and removes the stale ones, if the grant shows that they differ.
    pub(super) async fn sync(&mut self, store: &Store, connection: &mut Connection) -> Result<(), Ended> {
        let mut is_due = std::mem::take(&mut self.has_unconfirmed_schemas) || self.sum() != connection.grant.records;
        while is_due {
            let held = self.digests.values().copied().chain([WANTS_SCHEMAS]).collect();
            let response = connection.ask(&Request::Records(held)).await?;
            let Response::Records { missing, stale, has_more } = response else { return Err(unexpected()) };
            is_due = has_more && !missing.is_empty();

            let written = try_join_all(missing.into_iter().map(|record| write(store, record))).await?;
            self.digests.extend(written);

            // A record that was just replaced has its new digest, and so stays.
            let stale = BTreeSet::from_iter(stale);
            let stale = self.digests.extract_if(.., |_, digest| stale.contains(digest)).map(|(id, _)| id).collect();
            store.removal.remove(stale, None).await?;
        }
        Ok(store.records.caught_up().await?)
    }

    /// The sum of the digests as the server computes it, without the schemas.
    fn sum(&self) -> u64 {
        self.digests.iter().filter(|(id, _)| !is_settings(id)).map(|(_, digest)| *digest).fold(0, u64::wrapping_add)
    }
}

/// Removes all copies of the cluster's records.
pub(super) async fn clear(store: &Store) -> Result<(), AccountError> {
    store.removal.remove(Mirror::load(store).await?.digests.into_keys().collect(), None).await?;
    Ok(store.records.caught_up().await?)
}

/// Stores a copy. It refuses other collections, so that a server cannot write the leaf's own tokens or sessions.
async fn write(store: &Store, record: Record) -> Result<(DocumentId, u64), Ended> {
    if !MIRRORED.contains(&record.collection.as_str()) && record.collection != COLLECTION_SETTINGS {
        return Err(unexpected());
    }

    let id = DocumentId::new(Scope::Global, &record.collection, &record.key).map_err(malformed)?;
    let mut fields: Map<String, Value> = serde_json::from_str(&record.json).map_err(malformed)?;
    fields.insert(DIGEST.to_owned(), record.digest.to_string().into());

    let request = EditRequest::new(id.clone(), Edit::Put(fields.into()));
    store.handle().submit(request, Submission::InOrder(None)).await?.outcome.map_err(AccountError::from)?;
    Ok((id, record.digest))
}
