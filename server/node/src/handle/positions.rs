//! Positions in this server's change feed.
//!
//! A restored server reuses the engine's index positions, so a position in the feed also names the run (process
//! lifetime) that assigned the number. Runs are stored with the documents, which keeps both consistent in a backup. A
//! restored server thus knows how much of each earlier run it holds.
//!
//! For example, run A assigns the numbers 1 to 100, and a backup is taken at 60. After a restore, run B begins at 61. A
//! reader at `A-50` can resume. A reader at `A-80` has seen updates that the server has lost, and must start over.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use knot_engine::{Boot, Table, Write};

use super::ServerEngine;
use crate::storage::{SALVAGED_KEY, Storage, StorageError, read_meta};

/// Readers with a position from an older run start over.
const RUNS_MAX: usize = 256;
/// The record's key in [`Table::Meta`].
const KEY: &[u8] = b"feed-runs";
/// The version of the record's layout: `layout (1) | starts (4) | { run (16) | first (8) }`, integers little-endian.
const LAYOUT: u8 = 1;
const RUN_BYTES: usize = 16 + 8;

/// A position in the feed, formatted as `{run}-{sequence}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The run of the server that assigned the sequence number.
    pub run: Boot,
    /// An update's number in this server's feed. It means nothing on another server.
    pub sequence: u64,
}

impl FromStr for Position {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (run, sequence) = text.split_once('-').ok_or(())?;
        // `parse` would accept a sign.
        if !sequence.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(());
        }
        Ok(Self { run: run.parse().map_err(|_| ())?, sequence: sequence.parse().map_err(|_| ())? })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.run, self.sequence)
    }
}

/// One lifetime of the server's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    id: Boot,
    /// The first sequence number that belongs to this run.
    first: u64,
}

/// The recorded runs of this server, oldest first. The last is the current one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Runs {
    /// The server's start count in the latest run.
    starts: u32,
    runs: Vec<Run>,
}

impl Runs {
    /// Appends the current run to the stored runs. If the write fails, its positions are valid only until shutdown.
    pub(super) fn begin(storage: &dyn Storage, engine: &ServerEngine) -> Self {
        let known = read(storage).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the record of runs: readers of the change feed start over");
            None
        });
        let runs = Self::with_current_run(known, engine);

        let write = Write { table: Table::Meta, key: Bytes::from_static(KEY), value: Some(runs.encode().into()) };
        match storage.commit(&[&[write]]) {
            // With a full disk the server assigns no positions.
            Ok(()) | Err(StorageError::Full) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot record this run: readers of the change feed start over after the next start");
            }
        }
        runs
    }

    /// Only the current run, without a record in the store.
    pub(super) fn unrecorded(engine: &ServerEngine) -> Self {
        Self::with_current_run(None, engine)
    }

    fn with_current_run(known: Option<Self>, engine: &ServerEngine) -> Self {
        let me = &engine.me().record;
        let known = known.unwrap_or(Self { starts: 0, runs: Vec::new() });
        known.with_run(me.boot, me.incarnation.starts, engine.sequence())
    }

    /// Appends a run that starts after `sequence`.
    fn with_run(mut self, id: Boot, starts: u32, sequence: u64) -> Self {
        // Drop runs that wrote nothing.
        self.runs.retain(|run| run.first <= sequence);

        let mut first = sequence + 1;
        let follows_directly = self.starts.checked_add(1) == Some(starts);
        // A run in between was not recorded, so the end of the last recorded run is unknown: forget its id.
        if !follows_directly && let Some(forgotten) = self.runs.pop() {
            first = forgotten.first;
        }
        if self.runs.is_empty() {
            first = 1;
        }
        self.runs.push(Run { id, first });

        let excess = self.runs.len().saturating_sub(RUNS_MAX);
        self.runs.drain(..excess);
        Self { starts, runs: self.runs }
    }

    /// Pairs a sequence number with the run that assigned it, or with the oldest run that is still recorded.
    pub fn position(&self, sequence: u64) -> Position {
        let later = self.runs.partition_point(|run| run.first <= sequence);
        // Updates of runs that are no longer recorded are named after the oldest recorded run.
        let run = self.runs.get(later.saturating_sub(1)).map_or(Boot([0; 16]), |run| run.id);
        Position { run, sequence }
    }

    /// Whether this server has every update up to `position`. `present` is its last sequence number.
    pub fn holds(&self, position: Position, present: u64) -> bool {
        let Some(at) = self.runs.iter().position(|run| run.id == position.run) else { return false };
        let last = self.runs.get(at + 1).map_or(present, |next| next.first - 1);
        position.sequence <= last
    }

    /// Whether `run` is one of this server's recorded runs.
    pub fn knows(&self, run: Boot) -> bool {
        self.runs.iter().any(|known| known.id == run)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![LAYOUT];
        bytes.extend_from_slice(&self.starts.to_le_bytes());
        for run in &self.runs {
            bytes.extend_from_slice(&run.id.0);
            bytes.extend_from_slice(&run.first.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (starts, rest) = bytes.strip_prefix(&[LAYOUT])?.split_first_chunk()?;
        let (encoded_runs, rest) = rest.as_chunks::<RUN_BYTES>();

        let mut runs = Vec::new();
        for encoded in encoded_runs {
            let (id, first) = encoded.split_first_chunk::<16>()?;
            runs.push(Run { id: Boot(*id), first: u64::from_le_bytes(first.try_into().ok()?) });
        }

        let is_ordered = runs.is_sorted_by(|one, next| one.first < next.first);
        if !rest.is_empty() || !is_ordered {
            return None;
        }
        Some(Self { starts: u32::from_le_bytes(*starts), runs })
    }
}

/// Reads the stored runs. With `None`, all readers of the feed start over.
fn read(storage: &dyn Storage) -> Result<Option<Runs>, StorageError> {
    // Damage has cost rows. A reader may hold documents whose records are lost, and no event could name them.
    if read_meta(storage, SALVAGED_KEY)?.is_some() {
        return Ok(None);
    }

    Ok(read_meta(storage, KEY)?.and_then(|value| Runs::decode(&value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn run(number: u8) -> Boot {
        Boot([number; 16])
    }

    fn none() -> Runs {
        Runs { starts: 0, runs: Vec::new() }
    }

    fn at(number: u8, sequence: u64) -> Position {
        Position { run: run(number), sequence }
    }

    #[test]
    fn position_round_trips() {
        assert_eq!(at(1, 42).to_string(), format!("{}-42", "01".repeat(16)));
        assert_eq!(at(1, 42).to_string().parse(), Ok(at(1, 42)));
        for text in ["", "7", "x-1", &format!("{}-", run(1)), &format!("{}-+1", run(1)), &run(1).to_string()] {
            assert_eq!(text.parse::<Position>(), Err(()), "{text}");
        }
    }

    #[test]
    fn positions_survive_restarts() {
        let first = none().with_run(run(1), 1, 0);
        assert_eq!(first.position(5), at(1, 5));
        let second = first.with_run(run(2), 2, 10);
        assert_eq!((second.position(10), second.position(11)), (at(1, 10), at(2, 11)));
        assert!(second.holds(at(1, 10), 12) && second.holds(at(2, 12), 12));
        assert!(!second.holds(at(1, 11), 12) && !second.holds(at(2, 13), 12) && !second.holds(at(3, 1), 12));
    }

    #[test]
    fn restore_invalidates_later_positions() {
        let before = none().with_run(run(1), 1, 0);
        // Backed up at 10, read up to 15, restored, then written up to 20.
        let restored = before.with_run(run(2), 2, 10);
        assert!(restored.holds(at(1, 10), 20) && !restored.holds(at(1, 15), 20));
    }

    #[test]
    fn runs_that_wrote_nothing_take_no_room() {
        let mut runs = none().with_run(run(1), 1, 0);
        for start in 2..1_000 {
            runs = runs.with_run(Boot(u128::from(start).to_be_bytes()), start, 10);
        }
        assert_eq!(runs.runs.len(), 2);
        assert!(runs.holds(at(1, 10), 10));
        assert_eq!(runs.position(10), at(1, 10));
    }

    #[test]
    fn oldest_runs_are_dropped() {
        let mut runs = none();
        for start in 1..=1_000_u32 {
            runs = runs.with_run(Boot(u128::from(start).to_be_bytes()), start, u64::from(start));
        }
        assert_eq!(runs.runs.len(), RUNS_MAX);
        let oldest = runs.position(1);
        assert!(runs.holds(oldest, 1_000));
        assert_eq!(Runs::decode(&runs.encode()), Some(runs));
    }

    #[test]
    fn a_run_that_was_not_recorded_makes_the_one_before_unknown() {
        let runs = none().with_run(run(1), 1, 0).with_run(run(2), 2, 10);
        // An older version ran in between and wrote up to 30.
        let later = runs.with_run(run(4), 4, 30);
        assert!(later.holds(at(1, 10), 30) && !later.holds(at(2, 11), 30));
        assert_eq!(later.position(20), at(4, 20));
    }

    #[test]
    fn malformed_records_are_ignored() {
        let runs = none().with_run(run(1), 1, 0).with_run(run(2), 2, 10);
        let bytes = runs.encode();
        for len in 0..bytes.len() {
            assert_ne!(Runs::decode(&bytes[..len]).as_ref(), Some(&runs), "{len}");
        }
        assert_eq!(Runs::decode(&[&[2], &bytes[1..]].concat()), None);
    }
}
