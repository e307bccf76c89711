//! Every queue stays under its named limit.
//!
//! The names are those of `Engine::queues`. An *orphan* is a change that waits for its dependencies.

use knot_engine::Queue;
use knot_engine::session::FRAME_BYTES_MAX;

use super::{Context, Invariant};

/// The last admitted item may take a queue past its limit. A drawn array of long strings alone can have 84 kB.
const OVERSHOOT_BYTES: usize = 192 << 10;
/// Peer queues also take a push, repair answers in progress and unthrottled frames.
const OVERSHOOT_PEER_BYTES: usize = 4 << 20;
/// The engine's own work on a document, such as a correction, joins even a full queue of requests.
const OVERSHOOT_WAITERS: usize = 4;

/// The queue of batches that wait for the disk.
const PERSIST: &str = "persist_bytes";

/// Queues that must drain. Streams, circuits, orphans and repairs with a dead peer may remain.
const MUST_DRAIN: [&str; 6] = [PERSIST, "waiters", "versions", "incoming_bytes", "replica_waits", "repair_answers"];

/// Whether the storage backlog requires edits to be refused.
pub(crate) fn is_persist_full(queues: &[Queue]) -> bool {
    queues.iter().any(|queue| queue.name == PERSIST && queue.depth >= queue.limit)
}

/// The greatest depth that a queue may reach, given its configured limit.
pub(crate) fn queue_max(name: &str, limit: usize) -> usize {
    let overshoot = match name {
        "orphan_bytes" => 0,
        "waiters" => OVERSHOOT_WAITERS,
        "peer_queue_bytes" => OVERSHOOT_PEER_BYTES,
        name if name.ends_with("_bytes") => OVERSHOOT_BYTES,
        _ => 0,
    };
    limit + overshoot
}

/// Whether a queue must be empty on an idle server.
pub(crate) fn must_drain(name: &str) -> bool {
    MUST_DRAIN.contains(&name)
}

/// Checks the size of a frame, because a stream drops oversized ones.
pub(crate) fn check_length(cx: &mut Context<'_>, node: usize, frame: &[u8]) {
    if frame.len() > FRAME_BYTES_MAX {
        cx.report(Invariant::QueuesBounded, node, || {
            format!("it sends a frame of {} bytes; the limit is {FRAME_BYTES_MAX}", frame.len())
        });
    }
}

/// Reports a write that the engine should have refused for lack of room.
pub(crate) fn report_over_admission(cx: &mut Context<'_>, node: usize, id: u32) {
    let write = cx.facts.describe(id);
    cx.report(Invariant::QueuesBounded, node, || format!("{write} was accepted although {PERSIST} was full"));
}

/// Checks that queues have drained. `least` is each queue's minimum depth over several samples after settling.
pub(crate) fn check_emptied(cx: &mut Context<'_>, node: usize, least: &[Queue]) {
    for queue in least.iter().filter(|queue| must_drain(queue.name) && queue.depth > 0) {
        cx.report(Invariant::QueuesBounded, node, || format!("{} holds {} while idle", queue.name, queue.depth));
    }
}

/// The caches of an idle server are within their limits, or hold a single document.
pub(crate) fn check_caches(cx: &mut Context<'_>, node: usize, caches: &[Queue], documents: usize) {
    for cache in caches.iter().filter(|cache| cache.depth > cache.limit && documents > 1) {
        cx.report(Invariant::QueuesBounded, node, || {
            format!("{} keeps {} of at most {} while idle", cache.name, cache.depth, cache.limit)
        });
    }
}

pub(crate) fn check_queues(cx: &mut Context<'_>, node: usize, queues: &[Queue]) {
    for queue in queues.iter().filter(|queue| queue.depth > queue_max(queue.name, queue.limit)) {
        cx.report(Invariant::QueuesBounded, node, || {
            format!("{} holds {} of at most {}", queue.name, queue.depth, queue.limit)
        });
    }
}
