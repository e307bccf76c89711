//! The [knobs](knot_engine::knobs): constants of the product that a run can lower, and the values that seeds draw.
//!
//! The limits that operators can set are in [`Bounds`](super::Bounds) instead.

use std::collections::BTreeMap;

/// One use of `knob!` in the product, or several that must agree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Knob {
    pub(crate) name: &'static str,
    /// The values that seeds draw, lowest first. The product need not work below the first.
    pub(crate) values: &'static [u32],
    /// What it limits.
    pub(crate) about: &'static str,
}

/// The knobs that every level has.
pub(crate) const OF_ENGINES: &[Knob] = &[
    knob("push_bytes", &[1, 300, 2000], "one frame of a push"),
    knob("listed_child", &[1, 4], "the documents in a range that a repair lists instead of splitting it"),
    knob("whole_child", &[0, 1], "the documents in a missing range that a repair lists instead of sending it whole"),
    knob("fetch_request_bytes", &[1, 200], "one request of a repair"),
    knob("hint_updates", &[1, 4], "the updates in one page of hints"),
    knob("piece_changes", &[1, 3], "the changes in the first read of a log"),
    knob("batches_in_flight", &[1, 2], "the batches that wait for the disk"),
    knob("job_documents", &[1, 3], "the documents in a window whose creations a job checks"),
    knob("feed_documents", &[0, 2], "the documents that make a new node fetch a scope in the order of its peer"),
    knob("inline_bytes", &[0, 300], "the changes that the engine applies without a job"),
    knob("log_page_bytes", &[1, 400, 3000], "the changes that a document loads or keeps unapplied at a time"),
    knob(
        "pruning_ops",
        &[1, 100],
        "the operations that a state may have besides those for its size, before it is pruned",
    ),
    knob("large_document_bytes", &[1, 2000], "the size from which the cache counts a document as large"),
    knob("token_searched_changes", &[1, 4], "the changes that a causal token is sought in, before the log is read"),
    knob("expiry_checked", &[1, 3], "the expired documents in one check with the peers"),
    knob("expiry_deleting", &[1], "the expired documents that are being deleted"),
    knob("sweep_entries", &[1, 4], "the documents in one step of a trim or purge"),
    knob("purges_announced", &[4], "the documents that peers have purged, and that await a local check"),
    knob("missing_ranges", &[1, 2], "the ranges of a log that a repair tells apart"),
    knob("branch_held_bytes", &[1, 1000], "the changes that a client's branch holds before it drops its history"),
    knob("carried_part_bytes", &[100, 300], "the part of a branch change that one change carries"),
    knob("outline_page_bytes", &[1, 500], "one page of a log that is rebuilt, replayed, or read for a leaf or a base"),
    knob("old_log_window_ops", &[1, 20], "the operations in one window of a replay"),
    knob("kept_array_positions", &[0, 4], "the positions from which a resolved array is kept"),
    knob("archive_page_bytes", &[1, 500], "one page of a backup"),
];

/// The knobs of the driver.
pub(crate) const OF_SERVERS: &[Knob] = &[
    knob(
        "base_part_bytes",
        &[1000, 2000],
        "one part of a base; level 1 would miss the trims that no longer save a row",
    ),
    knob("short_log_bytes", &[1, 1000], "the log that each round of a leaf's sync reads again"),
    knob("commit_group", &[1, 2], "the batches in one commit"),
    knob("bulk_puts", &[1, 3], "the prepared documents in one group of an import"),
    knob("inputs_at_once", &[1, 2], "the inputs of one queue in one turn"),
    knob("bulk_frame_bytes", &[1, 200], "the size from which a frame waits for the end of a turn"),
    knob("burst_edits", &[1, 2], "the edits after which pushes are grouped"),
    knob("feed_events", &[1, 4], "the updates that a slow reader of the feed may lag"),
    knob("system_feed_events", &[1, 4], "the updates that the index of accounts may lag"),
    knob("feed_dropped", &[1, 3], "the documents without a tombstone whose removal the feed remembers"),
    knob("conflicts_page", &[1, 3], "the documents in one step of the search for conflicts"),
    knob(
        "page_documents",
        &[1, 3],
        "the documents in one step of a list or a feed, or of a scan for an index, a quota or a leaf",
    ),
];

/// The knobs of the store.
pub(crate) const OF_STORES: &[Knob] = &[
    knob("store_segment_bytes", &[1000, 4000], "the size at which a segment ends"),
    knob("store_segment_min_bytes", &[500, 2000], "the same size, while the store is small"),
    knob("store_zeros_bytes", &[1, 10_000], "the zeros ahead of small commits"),
    knob("store_step_bytes", &[1, 1000], "one step of a compaction or a scrub"),
    knob("store_garbage_bytes", &[500, 2000, 100_000], "the garbage that a store tolerates under load"),
    knob("store_commit_ms", &[50, 1000, 5000], "how far a commit advances the clock of checkpoints and scrubs"),
    knob("store_idle_garbage_bytes", &[500, 4000], "the garbage that an idle or full store tolerates"),
    knob("store_small_segments", &[1, 4], "the small segments that a store leaves unmerged"),
    knob("store_moves_at_once", &[1, 3], "the copies that enter the index under one lock"),
    knob("store_entry_bytes", &[1, 300], "the rows of a document that are read together"),
    knob("store_pack_rows", &[2, 5], "the changes from which a compaction compresses a history"),
    knob("store_window_bytes", &[64, 1000], "one read of a start or a scrub"),
    knob("store_listing_bytes", &[1, 200], "one frame of a keys file"),
    knob("store_lookup_bytes", &[1, 1000], "one lookup of stored values"),
    knob("store_stretch_bytes", &[200, 2000], "one read of stored values"),
    knob("store_chunk_items", &[2, 5, 20], "one chunk of the index"),
    knob("store_rewrite_bytes", &[100, 3000], "one write of the commits that a start has recovered"),
];

/// The knobs of leaves, and of the hubs that serve them.
pub(crate) const OF_LEAVES: &[Knob] = &[
    knob("leaf_batch", &[1, 2], "the documents in one request or announcement"),
    knob("leaf_window_bytes", &[600, 2000], "the changes in one message"),
    knob("leaf_listed", &[1, 2], "the documents in a bucket that the hub lists instead of splitting it"),
    knob("leaf_changed", &[0, 2], "the announced changes that a leaf queues, before it compares everything"),
    knob("leaf_edited", &[0, 2], "the own edits that a leaf queues, before it checks all documents"),
    knob("leaf_lost_after_ms", &[2000, 8000], "how long a leaf waits for a change that its server lacks"),
    knob("hub_recent_changes", &[1, 4], "the updates that a hub keeps for its leaves"),
    knob("hub_feed_page", &[1, 3], "the updates that a hub reads at once"),
];

pub(crate) fn all() -> impl Iterator<Item = &'static Knob> {
    OF_ENGINES.iter().chain(OF_SERVERS).chain(OF_STORES).chain(OF_LEAVES)
}

/// Fails if a knob is unknown, or set too low.
pub(crate) fn check(settings: &BTreeMap<String, u32>) -> Result<(), String> {
    for (name, value) in settings {
        let Some(knob) = all().find(|knob| knob.name == name) else {
            return Err(format!("there is no knob `{name}`; `knot-sim list --knobs` shows them"));
        };
        if *value < knob.values[0] {
            return Err(format!("the knob {name} must be at least {}", knob.values[0]));
        }
    }
    Ok(())
}

const fn knob(name: &'static str, values: &'static [u32], about: &'static str) -> Knob {
    Knob { name, values, about }
}
