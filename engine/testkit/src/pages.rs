//! Loads a document as a server loads a long log, but with the smallest pages and a pruning before each change.

use std::collections::BTreeSet;

use knot_engine::ChangeHash;
use knot_engine::documents::{Authored, AutomergeDocument, Document, NotApplied, Page};

use crate::replica::id;

/// Applies each change as a page of its own. Before the one at the index `restart`, it resumes from a checkpoint.
///
/// A repeat may need a version that the checkpoint lacks. It then starts again once, as a server does.
pub fn load_in_pages(changes: &[&Authored], restart: usize) -> Result<AutomergeDocument, NotApplied> {
    match load_keeping(changes, restart, &BTreeSet::new()) {
        Err(NotApplied::Pruned(needed)) => load_keeping(changes, restart, &needed),
        loaded => loaded,
    }
}

fn load_keeping(
    changes: &[&Authored],
    restart: usize,
    needed: &BTreeSet<ChangeHash>,
) -> Result<AutomergeDocument, NotApplied> {
    let awaited_from = |index: usize| -> BTreeSet<ChangeHash> {
        changes[index..].iter().flat_map(|change| &change.header.deps).chain(needed).copied().collect()
    };

    let mut document = AutomergeDocument::new(&id());
    document.prune_eagerly();
    for (index, change) in changes.iter().enumerate() {
        if index == restart
            && let Some(checkpoint) = document.checkpoint(&awaited_from(index))?
            && let Some(resumed) = AutomergeDocument::resume_checkpoint(&id(), None, &checkpoint, needed)
        {
            document = resumed;
            document.prune_eagerly();
        }

        let is_last = index + 1 == changes.len();
        let page = Page { changes: std::slice::from_ref(&change.chunk), awaited: &awaited_from(index + 1), is_last };
        document = document.apply_page(page)?;
    }
    Ok(document)
}
