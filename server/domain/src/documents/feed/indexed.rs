//! Lets the snapshot of a feed with conditions read only the documents that an index offers.

use knot_node::handle::{Handle, ServerEngine, Stopped};

use crate::accounts::KeySet;
use crate::documents::Indexes;
use crate::documents::list::named;
use crate::documents::search::Filter;
use knot_engine::knob;

/// Keys per call into the engine.
const KEYS_AT_ONCE: usize = 512;

/// The sequence numbers of the documents that may match. `None` if no index tells them.
///
/// A document that changes meanwhile may be missing. It then has a later number than any from before the call.
pub(super) async fn sequences(
    handle: &Handle,
    indexes: &Indexes,
    collection: &str,
    keys: &KeySet,
    filter: &Filter,
) -> Result<Option<Vec<u64>>, Stopped> {
    let Some(scopes) = indexes.matching(collection, filter, keys).await else { return Ok(None) };

    let mut sequences = Vec::new();
    for (scope, candidates) in scopes {
        let mut left = candidates.keys.into_iter().peekable();
        while left.peek().is_some() {
            let keys: Vec<String> = left.by_ref().take(knob!("page_documents", KEYS_AT_ONCE)).collect();
            let scope = scope.clone();
            let collection = collection.to_owned();
            let find = move |engine: &ServerEngine, _| {
                let found = keys.iter().filter_map(|key| named(engine, &scope, &collection, key));
                found.map(|summary| summary.sequence).collect::<Vec<u64>>()
            };
            sequences.extend(handle.query(find).await?);
        }
    }
    Ok(Some(sequences))
}
