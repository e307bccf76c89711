//! Coverage marks: states that a simulation campaign must reach.
//!
//! With the feature `marks`, [`sometimes!`](crate::sometimes) counts hits per thread. Otherwise it compiles to nothing.
//!
//! The table below pairs each mark's name with the behaviour that a run has tested if it reaches the mark. To see the
//! exact condition, search the engine for the name. The crates above the engine have tables of their own.

use std::cell::{Cell, RefCell};

/// A state that a campaign must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The literal that [`sometimes!`](crate::sometimes) takes.
    pub name: &'static str,
    /// The behaviour that stays untested if no run reaches the state.
    pub why: &'static str,
}

/// Whether hits are counted.
pub const ENABLED: bool = cfg!(feature = "marks");

macro_rules! marks {
    ($($name:literal: $why:literal,)+) => {
        /// Every mark, grouped by subsystem.
        pub const MARKS: &[Mark] = &[$(Mark { name: $name, why: $why },)+];
    };
}

marks! {
    // Membership
    "member suspected": "direct and indirect probes failed",
    "suspicion confirmed": "confirmations shorten a suspicion to its minimum",
    "refused by two": "a dead process is detected without a suspicion",
    "suspicion overtaken": "a refuted suspicion must not cause a failure",
    "suspicion drawn out": "recent contact extends a suspicion once",
    "cut off": "a node with poor local health delays declaring failures",
    "zone suspect at once": "a partition must not be mistaken for failed servers",
    "member failed": "dead members are detected",
    "failure contested": "a failure report is verified over an open session",
    "contest lost": "silence confirms a failure report",
    "contest overtaken": "a report about a previous run is ignored",
    "probe refused": "a refused connection ends a probe",
    "silence excused": "contact on another path prevents an accusation",
    "probe settled by refusal": "a refusal can arrive during indirect probing",
    "sick as can be": "local health is bounded",
    "contest won": "a false failure report is rejected",
    "clock seen to be set": "a clock jump invalidates earlier samples",
    "saved by its stream": "a member without UDP stays alive",
    "datagrams given up": "a broken UDP path is detected",
    "helper in vain": "a failed indirect probe is reported",
    "saved by a helper": "a member behind a bad link stays alive",
    "knocked": "failed members are retried indefinitely",
    "watched across zones": "other zones probe a small zone",
    "restored member heard of": "any report updates a restored member",
    "news of a stranger": "gossip about an unknown member triggers a query",
    "former start heard of": "a node supersedes its previous run's record",
    "fenced": "one of two duplicate processes stops",
    "refuted": "a refutation clears an accusation",
    "denied again": "a missed refutation is repeated",
    "accused told": "an accused sender learns of the accusation",
    "views differ": "comparing views finds missed gossip",
    "tables compared": "differing tables are exchanged by bucket",
    "word behind": "a member with an outdated record of itself is corrected",
    "address moved": "a member is found at its new address",
    "stuck stream closed": "a session that hangs after a partition is closed",
    "stranger introduced": "a session can precede the member's record",
    "member forgotten": "departed members are eventually reaped",
    "told to forget": "a restarted node learns that a member was reaped",
    "cluster adopted": "a standalone server adopts the cluster that it joins",
    "failed member back": "a failed member can rejoin",
    "left member back": "a member that left can rejoin",
    "member left": "peers process a graceful leave",
    "restored member given up": "a restored member that never answers fails",
    "isolated": "an isolated node retries its seeds",
    "seed asked again": "disjoint groups merge through a seed",
    "connection refused": "a refusal indicates a dead process",
    "attempt unanswered": "an unanswered connection attempt is retried",
    "probed at once": "a broken session triggers a probe",
    "goodbye": "a graceful stop is announced",
    "goodbye to nobody": "a lone node leaves immediately",

    // Sessions
    "connected to itself": "a seed may be the node itself",
    "evicted while connected": "eviction closes open sessions",
    "evicted node refused": "an evicted node cannot reconnect",
    "readmitted": "an eviction can be reversed",
    "sessions collided": "simultaneous connections leave one session",
    "peer by another name": "an address may lead to a connected peer",
    "session may not wait": "a peer has at most one standby session",
    "session replaced": "a restarted peer gets a new session",
    "waiting session used": "a standby session replaces a broken one",
    "waiting session spoken on": "a frame activates a standby session",
    "overtaken root": "a reordered root is corrected",
    "datagram of another boot": "datagrams for another run are rejected",
    "datagram repeated": "replayed datagrams are dropped",
    "datagram of a stranger": "datagrams from unknown senders are dropped",
    "later version spoke": "unknown frame kinds are skipped",
    "later version sent": "unknown datagram kinds are skipped",
    "start after a crash": "data in the page cache is not trusted",
    "start with members": "a restart remembers the cluster",
    "left while edits wait": "pending edits complete before shutdown",

    // Repair
    "root told to some": "a changing root goes to only a few peers",
    "repair waits": "a scope has one repair at a time",
    "repair started": "repair delivers what push missed",
    "fetch joined": "a fetch joins a running repair",
    "fetched alone": "an orphan triggers an immediate fetch",
    "fetch without room": "fetches are limited, and repair covers the rest",
    "fruitless repair": "a repair that fetches nothing backs off",
    "repair expired": "a stalled repair yields to another",
    "child asked for whole": "a missing range is sent whole",
    "child split again": "a large differing range is split",
    "child listed": "a small differing range is listed",
    "late window": "a late window is still applied",
    "range past a refusal": "a range continues past rejected changes",
    "next window asked for": "the next window waits until the last is durable",
    "request without room": "responses are limited per peer",
    "window cut": "a window ends at its limit",
    "document resumed": "a log resumes after the last window",
    "range cut": "a range ends at its limit",
    "piece too large": "a log is read in bounded pieces",
    "log at hand": "missing changes are found in a cached log",
    "log scanned": "missing changes are found from the peer's heads",

    // Push
    "wait met": "enough peers acknowledged",
    "held by who is in step": "an equal root replaces a lost acknowledgement",
    "wait met for some": "edits pushed together may wait for different counts",
    "wait timed out": "an edit without enough acknowledgements times out",
    "push without room": "a congested peer is skipped",
    "pushed to some": "a zone's documents stay in the zone",
    "pushed to nobody": "a partitioned server accepts writes",

    // Circuits
    "circuit": "a carrier relays to an unreachable member",
    "circuit refused": "the opener tries another carrier after a refusal",
    "circuit unanswered": "a carrier may be partitioned too",
    "circuit lost its carrier's stream": "a circuit ends with either underlying session",
    "circuit no longer needed": "a direct session can open during the search",
    "better way found": "a direct route replaces a circuit",

    // Documents
    "pushed again while written": "a duplicate is acknowledged only once durable",
    "change came again": "a duplicate is stored once",
    "orphan adopted": "an orphan is admitted when its dependencies arrive",
    "orphan evicted": "orphans are limited, and repair covers the rest",
    "judged again": "quarantined changes can be released",
    "put aside": "a quarantined change can be dropped",
    "refused untried": "an invalid change is never applied",
    "displaced": "all replicas resolve a duplicate sequence number alike",
    "orphan kept": "a change may overtake its dependencies",
    "recreated": "a deleted document can be created again",
    "read waited": "a read waits for pending writes",
    "heads split": "concurrent edits create several heads",
    "heads joined": "an edit merges all heads",
    "deleted twice": "concurrent deletes merge",
    "delete beside an edit": "an edit beats a concurrent delete",
    "changed during trial": "changes can arrive during a trial",
    "changed during load": "changes can arrive during a load",
    "loaded": "an uncached document is loaded",
    "content waits for storage": "a load waits for pending writes",
    "verdict of an earlier trial": "a verdict applies only to its own trial",
    "verdict too late": "a document's state can be replaced during a trial",
    "trial elsewhere": "expensive trials run on another core",
    "tried on content": "new changes are verified on first use",
    "evicted": "memory is bounded",
    "spared": "documents with waiters or pending writes stay cached",

    // Persistence
    "edit refused while full": "edits fail fast on a full disk",
    "edit refused as busy": "pending work is limited",
    "changes without room": "a peer can exceed the receive limit",
    "disk has room again": "writes resume when space is free",
    "refused in its turn": "every batch of a refused epoch is refused",
    "disk full": "a refused batch is rolled back completely",
    "read asked again": "a read is retried after a rollback",
    "storage failed": "nothing is acknowledged after a failed sync",
    "asked before the start": "requests wait until the start count is durable",
    "delivery not whole": "a partial delivery is not acknowledged",
    "batches waiting": "writes accumulate while storage is busy",
    "joined a batch under way": "a late request waits for the batch in flight",

    // Recovery
    "late change replayed": "a change of trimmed history is written again",
    "late change found replayed": "a second holder of a late change adds nothing",
    "replayed for another author": "a late change does not need its author",
    "replay paused": "a long replay continues after each commit",
    "old log read in windows": "a long replay needs memory for the document, not for its history",
    "late move replayed": "a late move finds its element",
    "predecessor removed": "an insertion follows its nearest surviving predecessor",
    "late insertion unites": "equal insertions of both sides are one element",
    "late insertion found retried": "a retried insertion counts once",
    "late increment found retried": "a retried increment counts once",
    "late replacement restores": "a late replacement beats a removal",
    "late write stranded": "a late write into a removed value is a conflict",
    "late removal strands a write": "a late removal keeps the cluster's write as a conflict",
    "late recreation replaces": "a late recreation shows nothing of the earlier document",
    "late edit revives": "a late edit beats a delete",
    "late edit deleted on both sides": "a replay does not revive what its author has deleted too",
    "late delete lost": "the cluster's edit beats a late delete, which is listed",
    "late edit of a purged document": "a purged document does not return",
    "both sides trimmed": "the side without its changes lists its version",
}

/// The last of the [`MARKS`]. They need a node that returns after a trim, so the histories of returns must reach them,
/// and a campaign need not.
#[doc(hidden)]
pub const RECOVERY: &[Mark] = MARKS.split_at(place("late change replayed") as usize).1;

/// The marks of expiry, retention, long branches and new documents. Only the [`Listener`] sees them, so a search can aim
/// at them, and the plain campaigns of the engine need not reach them.
#[doc(hidden)]
pub const UPKEEP: &[Mark] = &[
    // Expiry
    Mark { name: "expiry check begun", why: "a renewal can arrive during the check" },
    Mark { name: "expiry check answered", why: "a renewal can follow a replica's answer" },
    Mark { name: "expiry check failed", why: "a replica that has not answered is asked again" },
    Mark { name: "expiry without quorum", why: "a minority deletes nothing" },
    Mark { name: "expiry delete begun", why: "a renewal can overtake the delete" },
    Mark { name: "overdue edit held", why: "edits do not postpone a delete" },
    // Retention
    Mark { name: "round entered", why: "a round can be lost before it is stored" },
    Mark { name: "member retired", why: "the rounds stop waiting for a member" },
    Mark { name: "trim begun", why: "changes can arrive during a trim" },
    Mark { name: "trim committed", why: "a base and the removal of its changes are one write" },
    Mark { name: "tombstone purged", why: "purged actors are durable no later than the removal" },
    Mark { name: "purge learned", why: "a peer's purge is stored" },
    Mark { name: "purged document found", why: "a returning node drops or lists what the cluster has purged" },
    Mark { name: "old tombstone edited", why: "a new document can race the purge of its predecessor" },
    // Long branches
    Mark { name: "parent was pruned", why: "a change builds on a version that the state has dropped" },
    Mark { name: "repeated change was pruned", why: "a retry needs the version after the first attempt" },
    Mark { name: "pruned between branches", why: "a pruned state keeps the version of each branch" },
    Mark { name: "loaded in pages", why: "a long log is applied with one page in memory" },
    Mark { name: "backlog left on disk", why: "content that lags catches up from the disk" },
    Mark { name: "checkpoint stored", why: "a checkpoint holds all that later changes and corrections need" },
    Mark { name: "checkpoint resumed", why: "a load begins at a checkpoint only if that belongs to the log" },
    Mark { name: "version was dropped", why: "a load starts again for a version that its checkpoint lacks" },
    Mark { name: "trim made a checkpoint", why: "a trim passes long branches with one page in memory" },
    // New documents
    Mark { name: "created in a group", why: "many documents share one buffer and one completion" },
    Mark { name: "created beside an ordinary edit", why: "a known name leaves its group for the general path" },
    Mark { name: "content dropped after an import's edit", why: "a log stays open without the content that wrote it" },
    Mark { name: "put answered unopened", why: "a stored value stands in for a document that may be changing" },
    Mark { name: "creation stored unopened", why: "a peer's first change is checked without its document" },
    Mark {
        name: "opened while being created",
        why: "a request waits for a document that is neither open nor in the index",
    },
    Mark { name: "window checked by a job", why: "later frames overtake a window" },
    Mark { name: "feed fetched", why: "a new node fetches a scope in the order of its peer" },
    Mark { name: "feed fetch resumed", why: "positions in a peer's feed outlive the session that has named them" },
    Mark { name: "feed cut within a page", why: "a window ends within a document of the feed" },
    // Newcomers and returns
    Mark { name: "first fetch begun", why: "a restart does not end the first sync" },
    Mark { name: "first sync ended", why: "a server stores its members before it is done" },
    Mark { name: "late edits set aside", why: "an old log is moved, and never just deleted" },
    Mark { name: "replay concluded", why: "an entry goes only together with its replay" },
];

/// Reports a mark of [`UPKEEP`], optionally under a condition.
macro_rules! upkeep {
    ($($arguments:tt)+) => {
        $crate::sometimes_in!($crate::marks::UPKEEP, $($arguments)+)
    };
}
pub(crate) use upkeep;

/// Counts a coverage mark, optionally under a condition. An unlisted name fails to compile.
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {
        $crate::sometimes!($name, true)
    };
    ($name:literal, $reached:expr) => {
        if $crate::marks::ENABLED && $reached {
            const INDEX: u32 = $crate::marks::place($name);
            $crate::marks::hit(INDEX);
        }
    };
}

/// Like [`sometimes!`](crate::sometimes), for a mark in the table of another crate. Only the [`Listener`] sees it.
#[doc(hidden)]
#[macro_export]
macro_rules! sometimes_in {
    ($table:expr, $name:literal) => {
        $crate::sometimes_in!($table, $name, true)
    };
    ($table:expr, $name:literal, $reached:expr) => {
        if $crate::marks::ENABLED && $reached {
            $crate::marks::announce(const { $table[$crate::marks::place_in($table, $name) as usize].name });
        }
    };
}

/// The index of `name` in [`MARKS`].
///
/// # Panics
/// If it is not listed.
#[must_use]
pub const fn place(name: &str) -> u32 {
    place_in(MARKS, name)
}

/// The index of `name` in a table of marks.
#[doc(hidden)]
#[must_use]
pub const fn place_in(table: &[Mark], name: &str) -> u32 {
    let mut index = 0;
    let mut rest = table;
    while let Some((mark, others)) = rest.split_first() {
        if equal(mark.name.as_bytes(), name.as_bytes()) {
            return index;
        }
        index += 1;
        rest = others;
    }
    panic!("no such mark is listed in marks.rs")
}

/// Compares two slices at compile time, where `==` is not available.
const fn equal(mut one: &[u8], mut other: &[u8]) -> bool {
    while let (Some((a, rest)), Some((b, others))) = (one.split_first(), other.split_first()) {
        if *a != *b {
            return false;
        }
        one = rest;
        other = others;
    }
    one.is_empty() && other.is_empty()
}

/// How often each mark was hit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hits(Vec<u32>);

impl Hits {
    /// Nonzero counts, in the order of [`MARKS`].
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u32)> {
        MARKS.iter().zip(&self.0).filter(|(_, count)| **count > 0).map(|(mark, count)| (mark.name, *count))
    }
}

/// Receives the name of each mark at the moment of its hit, so that a simulator can inject a fault there.
#[doc(hidden)]
pub type Listener = Box<dyn FnMut(&'static str)>;

thread_local! {
    static HITS: [Cell<u32>; MARKS.len()] = const { [const { Cell::new(0) }; MARKS.len()] };
    static LISTENER: RefCell<Option<Listener>> = const { RefCell::new(None) };
}

/// Counts a mark on this thread.
pub fn hit(index: u32) {
    let Some(mark) = MARKS.get(index as usize) else { return };
    HITS.with(|hits| {
        if let Some(count) = hits.get(index as usize) {
            count.set(count.get().saturating_add(1));
        }
    });
    announce(mark.name);
}

/// Tells this thread's listener of a hit.
#[doc(hidden)]
pub fn announce(name: &'static str) {
    LISTENER.with_borrow_mut(|listener| {
        if let Some(listener) = listener {
            listener(name);
        }
    });
}

/// Replaces this thread's listener. A listener must not run code that has marks.
#[doc(hidden)]
pub fn listen(listener: Option<Listener>) {
    LISTENER.set(listener);
}

/// Returns and resets this thread's counts.
#[must_use]
pub fn take() -> Hits {
    HITS.with(|hits| Hits(hits.iter().map(Cell::take).collect()))
}
