//! Longer random histories, in which replicas edit, exchange changes and take snapshots.
//!
//! The reference model judges every new state. Most histories edit a *board*, a small document on which edits often
//! collide. A *cut* is a prefix of the changes that a snapshot can replace.

use std::collections::BTreeMap;

use knot_engine::Etag;
use knot_engine::documents::{Authored, Edit};

use super::holder::{LoggedDocument, actor, wrong};
use super::{Model, Reading, Rejection, board, describe};
use crate::Backend;
use crate::draw::Draw;
use crate::edits::{self, Base, Expected};

/// The share of histories with arbitrary JSON instead of a board.
const ARBITRARY_PER_MILLE: u64 = 250;
/// A history uses only this many kinds of board edit, so that they meet often.
const KIND_COUNTS: [usize; 3] = [4, 8, 50];
const NEIGHBOURS_PER_MILLE: u64 = 400;
const SNAPSHOT_PER_MILLE: u64 = 250;

/// Checks one history of up to `edits` edits on two to four replicas.
pub fn run(seed: u64, edits: usize) -> Result<(), Rejection> {
    let mut draw = Draw::new(seed, "laws");
    let replicas = vec![Replica { document: LoggedDocument::new(), writes: Vec::new() }; 2 + draw.index(3)];
    let mut kinds: Vec<usize> = (0..board::KINDS.len()).collect();
    // Neighbours in the list edit the same place.
    if draw.chance(NEIGHBOURS_PER_MILLE) {
        kinds.rotate_left(draw.index(board::KINDS.len()));
    } else {
        draw.shuffle(&mut kinds);
    }
    kinds.truncate(if draw.chance(ARBITRARY_PER_MILLE) { 0 } else { *draw.pick(&KIND_COUNTS) });

    let model = Model::default();
    let readings = BTreeMap::new();
    let mut cluster = RandomHistory { draw, kinds, replicas, model, changes: Vec::new(), lines: Vec::new(), readings };
    cluster.run(edits).map_err(|rejection| match rejection {
        // A message of one line does not show the history yet.
        Rejection::Wrong(why) if !why.contains('\n') => Rejection::Wrong(why + &cluster.lines.concat()),
        Rejection::Wrong(_) | Rejection::TooLarge | Rejection::Undecided => rejection,
    })
}

#[derive(Clone)]
struct Replica {
    document: LoggedDocument,
    /// The writes that the replica holds, in order of arrival.
    writes: Vec<usize>,
}

struct RandomHistory {
    draw: Draw,
    /// Indexes into [`board::KINDS`]; empty for arbitrary edits.
    kinds: Vec<usize>,
    replicas: Vec<Replica>,
    model: Model,
    /// The change of each write. A write is an index into this list.
    changes: Vec<Authored>,
    /// The history, for reports.
    lines: Vec<String>,
    /// The first reading of each sorted set of writes. Later readings must equal it.
    readings: BTreeMap<Vec<usize>, Reading>,
}

impl RandomHistory {
    fn run(&mut self, edits: usize) -> Result<(), Rejection> {
        let count = self.replicas.len();
        let pulls_per_mille = *self.draw.pick(&[200, 450, 650]);
        let shares_first_edit = self.draw.chance(700);

        for round in 0..edits {
            let at = self.draw.index(count);
            self.edit(at, round)?;
            if round == 0 && shares_first_edit {
                for to in 0..count {
                    self.pull(to, at)?;
                }
            }
            for _ in 0..count {
                let to = self.draw.index(count);
                let from = self.draw.index(count);
                if self.draw.chance(pulls_per_mille) {
                    self.pull(to, from)?;
                }
            }
        }

        // In the end, every replica receives every write.
        for to in 0..count {
            for from in 0..count {
                self.pull(to, from)?;
            }
        }
        Ok(())
    }

    fn edit(&mut self, at: usize, round: usize) -> Result<(), Rejection> {
        let before = self.replicas[at].document.read();
        let Some(edit) = self.draw_edit(&before, round) else { return Ok(()) };
        let Replica { document, writes } = &mut self.replicas[at];
        let Some(change) = document.edit(&actor(at), &before, &edit)? else {
            return self.model.unchanged(writes, &before, &edit);
        };

        self.lines.push(format!("\n  #{} after {writes:?}: {}", self.changes.len(), describe(&edit)));
        writes.push(self.model.write(writes, &before, &edit)?);
        self.changes.push(change);
        self.check(at)
    }

    /// Returns `None` if the drawn edit is one that the engine should not accept.
    fn draw_edit(&mut self, before: &Reading, round: usize) -> Option<Edit> {
        if self.kinds.is_empty() {
            let base = before.value.clone().map_or(Base::Nothing, |value| Base::Present(Etag([0; 16]), value));
            let drawn = edits::draw(&mut self.draw, &base, Backend::Automerge, false);
            return matches!(drawn.expected, Expected::Value(_) | Expected::Deleted).then_some(drawn.edit);
        }
        // The number of a board edit encodes its kind and the element that it picks.
        let element = 3 * round + self.draw.index(3);
        let kind = *self.draw.pick(&self.kinds);
        Some(board::numbered(element * board::KINDS.len() + kind, before.value.as_ref()))
    }

    /// Gives the replica `to` all writes that `from` holds.
    fn pull(&mut self, to: usize, from: usize) -> Result<(), Rejection> {
        let mut missing = self.replicas[from].writes.clone();
        let Replica { document, writes } = &mut self.replicas[to];
        missing.retain(|write| !writes.contains(write));
        if missing.is_empty() {
            return Ok(());
        }

        for write in missing {
            writes.push(write);
            *document = match document.clone().receive(&self.changes[write])? {
                Some(document) => document,
                // The change needs history from before the replica's snapshot.
                None => {
                    LoggedDocument::new().load(&writes.iter().map(|write| &self.changes[*write]).collect::<Vec<_>>())?
                }
            };
        }
        self.check(to)
    }

    /// Judges a replica's reading, and sometimes replaces the replica with a snapshot.
    fn check(&mut self, at: usize) -> Result<(), Rejection> {
        let Replica { document, writes } = &mut self.replicas[at];
        let changes: Vec<&Authored> = writes.iter().map(|write| &self.changes[*write]).collect();
        let mut set = writes.clone();
        set.sort_unstable();
        let reading = document.read();
        match self.readings.get(&set) {
            Some(known) if *known == reading => {}
            Some(known) => return wrong(format!("the writes {set:?} read as {known} and as {reading}")),
            None => {
                LoggedDocument::new().load(&changes)?.expect(&reading, "with the whole history")?;
                #[cfg(feature = "self-checks")]
                LoggedDocument::load_in_pages(&changes)?.expect(&reading, "in pages")?;
                self.model.read(writes, &reading)?;
                self.readings.insert(set, reading.clone());
            }
        }

        // The replica goes on either as compacted in memory, or as resumed from the stored snapshot.
        let kept_changes = self.draw.index(4);
        if let Some(cut) = document.log.cut(kept_changes)
            && self.draw.chance(SNAPSHOT_PER_MILLE)
            && let Some([compacted, resumed]) = document.snapshot(&cut, &changes)?
        {
            *document = if self.draw.chance(500) { compacted } else { resumed };
            document.expect(&reading, "after a snapshot")?;
        }
        Ok(())
    }
}
