//! The [coverage marks](knot_engine::marks) of the driver and the store.

use knot_engine::marks::Mark;

/// Every mark of this crate, grouped by subsystem.
pub const MARKS: &[Mark] = &[
    // Driver
    Mark { name: "commit taken", why: "a crash can lose a whole group of batches" },
    Mark { name: "batches grouped", why: "one sync covers several batches" },
    Mark { name: "commit written", why: "a write can be durable and never acknowledged" },
    Mark { name: "commit refused", why: "a full disk refuses the rest of an epoch" },
    Mark { name: "commit failed", why: "a server stops after a failed commit" },
    Mark { name: "bulk frame deferred", why: "a large frame keeps its place in its session" },
    Mark { name: "stream opened", why: "a session can end right after its handshake" },
    Mark { name: "stream ended", why: "the engine learns of a broken stream" },
    Mark { name: "edits grouped", why: "a bulk request is one group of edits" },
    Mark { name: "push held", why: "a burst of pushes waits in the driver" },
    Mark { name: "edit answered", why: "an acknowledged write survives a crash at once" },
    Mark { name: "update published", why: "a feed shows only durable writes" },
    Mark { name: "shutdown begun", why: "a graceful stop can be interrupted" },
    Mark { name: "driver stopped", why: "the last commits of a process can be lost" },
    Mark { name: "keys replaced", why: "sessions under a removed key end" },
    // Store: commits
    Mark { name: "store segment created", why: "a new data file is not in the manifest yet" },
    Mark { name: "store segment listed", why: "the manifest lists a segment without commits" },
    Mark { name: "store zeros written", why: "a file can end in zeros" },
    Mark { name: "store frame due", why: "the disk can fill up in a commit's write" },
    Mark { name: "store frame written", why: "an unsynced commit is all or nothing" },
    Mark { name: "store frame synced", why: "a synced commit survives" },
    Mark { name: "store segment ended", why: "the manifest may lack a segment's end" },
    Mark { name: "store reserve kept", why: "commits leave room for deletes and compaction" },
    Mark { name: "store room found", why: "a full disk takes commits again" },
    Mark { name: "store closing", why: "a clean close can be interrupted" },
    Mark { name: "store shortage ended", why: "a store that was short takes all commits again" },
    // Store: checkpoints and the manifest
    Mark { name: "store manifest due", why: "neither copy has the new manifest" },
    Mark { name: "store manifest written", why: "a copy of the manifest can be torn" },
    Mark { name: "store manifest synced", why: "the two copies of the manifest can differ" },
    Mark { name: "store manifest created", why: "a copy of the manifest can be empty" },
    Mark { name: "store keys due", why: "the manifest can be ahead of a keys file" },
    Mark { name: "store keys created", why: "a keys file can be empty" },
    Mark { name: "store keys written", why: "a keys file can be torn" },
    Mark { name: "store keys synced", why: "a checkpoint is complete" },
    Mark { name: "store checkpoint damaged", why: "a damaged last commit is not taken for a torn one" },
    // Store: compaction
    Mark { name: "store compaction begun", why: "commits go on in a new generation" },
    Mark { name: "store batch taken", why: "a compaction takes several segments at once" },
    Mark { name: "store output created", why: "an empty copy is a leftover" },
    Mark { name: "store copy written", why: "an unfinished copy is ignored" },
    Mark { name: "store copy synced", why: "commits can replace rows that have a copy" },
    Mark { name: "store gathering skipped", why: "a compaction copies less on a nearly full disk" },
    Mark { name: "store output split", why: "a batch can have several outputs" },
    Mark { name: "store copy published", why: "a copy and its originals can both be listed" },
    Mark { name: "store batch unlisted", why: "the manifest can still list copied segments" },
    Mark { name: "store file removed", why: "a segment can be half deleted, and a deletion undone" },
    Mark { name: "store batch removed", why: "a compaction can end between two batches" },
    Mark { name: "store compaction finished", why: "a compaction frees the garbage" },
    Mark { name: "store compaction failed", why: "a failed compaction is retried" },
    Mark { name: "store compaction cancelled", why: "a close removes an unfinished copy" },
    Mark { name: "store debt repaid", why: "commits cannot outrun compaction" },
    Mark { name: "store erased", why: "an erasure can be interrupted before its cleanup" },
    Mark { name: "store changes packed", why: "long histories are compressed" },
    Mark { name: "store copy outdated", why: "a commit overrides a copy" },
    // Store: recovery and damage
    Mark { name: "store manifest read", why: "a start can be interrupted before its replay" },
    Mark { name: "store replayed", why: "a start can be interrupted before it writes" },
    Mark { name: "store tail rewritten", why: "recovered commits may exist only in the page cache" },
    Mark { name: "store tail synced", why: "recovered commits are durable" },
    Mark { name: "store losses written", why: "a loss stays reported until a row records it" },
    Mark { name: "store manifest copy lost", why: "one copy of the manifest is enough" },
    Mark { name: "store manifest rebuilt", why: "the segments are readable without a manifest" },
    Mark { name: "store leftovers adopted", why: "old segments replace their lost copies" },
    Mark { name: "store listing found", why: "a keys file is read behind its damage" },
    Mark { name: "store gap found", why: "lost commits are reported" },
    Mark { name: "store rows lost", why: "a start gives up only the damaged rows" },
    Mark { name: "store spare used", why: "the manifest restores a row that no peer can supply" },
    Mark { name: "store last change kept", why: "an incomplete document does not pass for an older one" },
    Mark { name: "store discarding", why: "damaged rows are replaced while the store is open" },
    Mark { name: "store damage reported", why: "the engine learns of damaged rows" },
    Mark { name: "store file missed", why: "a deleted file is copied while it is open" },
    Mark { name: "store scrub begun", why: "commits go on during a scrub" },
    Mark { name: "store manifest restored", why: "the scrub repairs a copy of the manifest" },
    Mark { name: "store keys damaged", why: "the scrub has a damaged keys file replaced" },
    Mark { name: "store scrub finished", why: "the scrub has verified every current row" },
];

/// Reports a mark of [`MARKS`] to the simulator, optionally under a condition. Production builds have no code for it.
macro_rules! sometimes {
    ($($arguments:tt)+) => {
        knot_engine::sometimes_in!($crate::marks::MARKS, $($arguments)+)
    };
}
pub(crate) use sometimes;
