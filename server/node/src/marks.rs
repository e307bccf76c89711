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
];

/// Reports a mark of [`MARKS`] to the simulator, optionally under a condition. Production builds have no code for it.
macro_rules! sometimes {
    ($($arguments:tt)+) => {
        knot_engine::sometimes_in!($crate::marks::MARKS, $($arguments)+)
    };
}
pub(crate) use sometimes;
