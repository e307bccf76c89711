//! Counts the documents that a caller may read.

use knot_engine::documents::Scope;
use knot_node::handle::{Handle, ServerEngine, Stopped};

use crate::accounts::{Access, KeySet};

/// Names per call into the engine.
const COUNTED_AT_ONCE: usize = 2_048;

/// A collection as one caller sees it.
#[derive(Debug)]
pub struct VisibleCollection {
    pub name: String,
    /// The number of readable documents.
    pub documents: usize,
    /// Whether the caller may read all keys, and may therefore know the collection's size.
    pub is_whole: bool,
}

/// The collections of a scope that have a readable document, by name.
pub async fn collections(handle: &Handle, access: &Access, scope: &Scope) -> Result<Vec<VisibleCollection>, Stopped> {
    let mut visible = Vec::new();
    for (name, total) in handle.collections(scope.clone()).await? {
        let keys = access.readable_keys(&name);
        let documents = if keys.is_all() { total } else { count(handle, scope, &name, &keys).await? };
        if documents > 0 {
            visible.push(VisibleCollection { name: name.to_string(), documents, is_whole: keys.is_all() });
        }
    }
    Ok(visible)
}

async fn count(handle: &Handle, scope: &Scope, collection: &str, keys: &KeySet) -> Result<usize, Stopped> {
    let mut count = 0;
    for prefix in keys.prefixes() {
        let mut after = Some(String::new());
        while let Some(from) = after.take() {
            let scope = scope.clone();
            let collection = collection.to_owned();
            let prefix = prefix.clone();
            let list =
                move |engine: &ServerEngine, _| engine.list(&scope, &collection, &prefix, Some(&from), COUNTED_AT_ONCE);
            let names = handle.query(list).await?;

            count += names.len();
            // Only a full page can have another behind it.
            after = names.get(COUNTED_AT_ONCE - 1).map(|last| last.id.key().to_owned());
        }
    }
    Ok(count)
}
