//! Three servers rewrite one document during a long partition, and then merge with small pages and frequent pruning.
//!
//! While the branches cross, servers restart and accept further writes. Then they trim. Two laws must hold:
//!
//! - Each server shows the last rewrite of every side, as its value or in a conflict, and nothing of an earlier one.
//! - A server's memory for the document is at no time more than `VERSIONS_MAX` versions of it, besides a few pages
//!   and `CHANGE_BYTES_MAX` for each change.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Scope};
use knot_engine::{Wall, knobs};
use serde_json::{Value, json};

use crate::cluster::{Cluster, EXPIRY_MS};
use crate::draw::Draw;

const SIDES: usize = 3;
/// Each side has at least this many rewrites, so that all together far exceed the bound.
const TURNS_MIN: usize = 100;
const VERSIONS_MAX: usize = 100;
const CHANGE_BYTES_MAX: usize = 700;
const PAGES_MAX: usize = 4;
/// The parts of a report, each of which names its rewrite.
const PARTS: usize = 20;
/// More than a compaction keeps after late changes, so that a snapshot can pass the merge.
const LATER_TURNS: usize = 80;

/// Ways to write a report whose parts all have this text.
const SHAPES: [fn(&str) -> Value; 4] = [
    |text| json!(text.repeat(PARTS)),
    |text| (0..PARTS).map(|host| json!({"host": host, "text": text})).collect(),
    |text| (0..PARTS).map(|id| json!({"id": id, "text": text})).collect(),
    |text| (0..PARTS).map(|id| json!({"id": format!("{id}{text}")})).collect(),
];

/// Checks one partition and its merge.
pub fn run(seed: u64) -> Result<(), String> {
    let mut draw = Draw::new(seed, "branches");
    let page_bytes = *draw.pick(&[1, 10_000, 50_000]);
    let settings = [("log_page_bytes", page_bytes), ("pruning_ops", 1), ("large_document_bytes", u32::MAX)];
    let _knobs = Knobs::set(settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect());

    let shape = *draw.pick(&SHAPES);
    let bytes_max = VERSIONS_MAX * weight_of(&shape(&text(0, 0))) + PAGES_MAX * page_bytes as usize;
    let mut run = Run { draw, cluster: Cluster::new(SIDES), shape, bytes_max, changes: 0 };
    (0..SIDES).for_each(|server| run.lower_limits(server));

    let last_rewrites = run.diverge()?;
    let notes = run.heal()?;
    run.expect_everywhere(&last_rewrites, notes)?;
    run.write_on_and_trim(notes)
}

/// Resets this thread's knobs when it is dropped.
struct Knobs;

impl Knobs {
    fn set(settings: BTreeMap<String, u32>) -> Self {
        knobs::set(settings);
        Self
    }
}

impl Drop for Knobs {
    fn drop(&mut self) {
        knobs::set(BTreeMap::new());
    }
}

struct Run {
    draw: Draw,
    cluster: Cluster,
    shape: fn(&str) -> Value,
    /// The bound on a server's memory, without the share of each change.
    bytes_max: usize,
    changes: usize,
}

impl Run {
    /// Returns the name of each side's last rewrite.
    fn diverge(&mut self) -> Result<BTreeSet<String>, String> {
        for turn in 0..=self.draw.index(20) {
            self.rewrite(0, SIDES, turn)?;
        }
        self.cluster.run(100);
        self.cluster.split(&[&[0], &[1], &[2]]);

        let mut last_rewrites = BTreeSet::new();
        for side in 0..SIDES {
            let turns = TURNS_MIN + self.draw.index(TURNS_MIN / 2);
            (0..=turns).try_for_each(|turn| self.rewrite(side, side, turn))?;
            last_rewrites.insert(name(side, turns));
        }
        Ok(last_rewrites)
    }

    /// Lets the branches cross one hop at a time. Returns how many notes the servers have written meanwhile.
    fn heal(&mut self) -> Result<usize, String> {
        self.cluster.held = Some(Vec::new());
        self.cluster.heal();

        let mut notes = 0;
        for _ in 0..self.draw.index(6) {
            for _ in 0..self.draw.index(TURNS_MIN) {
                self.cluster.deliver_held();
                self.cluster.run(1);
                check_memory(&self.cluster, self.bound())?;
            }

            let server = self.draw.index(SIDES);
            if self.draw.chance(400) {
                self.restart(server);
            } else {
                self.write(server, json!({"notes": {notes.to_string(): true}}))?;
                notes += 1;
            }
        }

        while self.cluster.held.as_ref().is_some_and(|held| !held.is_empty()) {
            self.cluster.deliver_held();
            check_memory(&self.cluster, self.bound())?;
        }
        self.cluster.held = None;
        self.wait(20_000)?;
        Ok(notes)
    }

    fn write_on_and_trim(&mut self, notes: usize) -> Result<(), String> {
        let merged_changes = self.changes;
        let server = self.draw.index(SIDES);
        self.write(server, json!({"report": null}))?;
        (0..=LATER_TURNS).try_for_each(|turn| self.rewrite(server, SIDES + 1, turn))?;
        self.wait(4 * EXPIRY_MS)?;

        for server in 0..SIDES {
            let trimmed = self.cluster.nodes[server].engine.history_start(&document()) as usize;
            if trimmed < merged_changes {
                return Err(format!("server {server} has trimmed only {trimmed} of {} changes", self.changes));
            }
            self.restart(server);
        }
        self.expect_everywhere(&[name(SIDES + 1, LATER_TURNS)].into(), notes)
    }

    fn rewrite(&mut self, server: usize, side: usize, turn: usize) -> Result<(), String> {
        self.write(server, json!({"report": (self.shape)(&text(side, turn))}))
    }

    fn write(&mut self, server: usize, patch: Value) -> Result<(), String> {
        let edited = self.cluster.edit(server, &document(), Edit::MergePatch(patch));
        edited.map_err(|why| format!("server {server} refuses change {}: {why}", self.changes))?;
        self.changes += 1;
        check_memory(&self.cluster, self.bound())
    }

    fn restart(&mut self, server: usize) {
        if let Some(held) = &mut self.cluster.held {
            held.retain(|(to, ..)| *to != server);
        }
        self.cluster.restart(server);
        self.lower_limits(server);
    }

    fn lower_limits(&mut self, server: usize) {
        self.cluster.nodes[server].engine.compact_after(4, 2);
    }

    fn wait(&mut self, milliseconds: u64) -> Result<(), String> {
        let bound = self.bound();
        let mut verdict = Ok(());
        self.cluster.run_watching(milliseconds, &mut |cluster| {
            if verdict.is_ok() {
                verdict = check_memory(cluster, bound);
            }
        });
        verdict
    }

    const fn bound(&self) -> usize {
        self.bytes_max + self.changes * CHANGE_BYTES_MAX
    }

    fn expect_everywhere(&mut self, rewrites: &BTreeSet<String>, notes: usize) -> Result<(), String> {
        let mut readings = Vec::new();
        for server in 0..SIDES {
            let value = self.cluster.read(server, &document()).map_err(|why| format!("server {server}: {why}"))?;
            let reading = json!([value, self.cluster.contested(server, &document())]);

            let shown: BTreeSet<String> =
                reading.to_string().split('|').skip(1).step_by(2).map(str::to_owned).collect();
            let shown_notes = value["notes"].as_object().map_or(0, serde_json::Map::len);
            if shown != *rewrites || shown_notes != notes {
                return Err(format!(
                    "server {server} shows {shown:?} and {shown_notes} notes, not {rewrites:?} and {notes}"
                ));
            }
            readings.push(reading);
        }

        readings.dedup();
        if readings.len() > 1 {
            return Err(format!("the servers differ: {readings:?}"));
        }
        check_memory(&self.cluster, self.bound())
    }
}

fn document() -> DocumentId {
    crate::id(Scope::Global, "report")
}

fn name(side: usize, turn: usize) -> String {
    format!("{side}-{turn}")
}

fn text(side: usize, turn: usize) -> String {
    format!("|{}|{:200}", name(side, turn), "")
}

/// The memory of a document that has only this report.
fn weight_of(report: &Value) -> usize {
    let mut content = AutomergeDocument::new(&document());
    let created = content.edit(&Actor(vec![1; 24].into()), &Edit::Put(json!({"report": report})), true, Wall(0));
    assert!(created.is_ok() && content.value()["report"] == *report, "a report is a valid document");
    content.weight()
}

fn check_memory(cluster: &Cluster, bytes_max: usize) -> Result<(), String> {
    for (server, node) in cluster.nodes.iter().enumerate() {
        let cached: usize = node.engine.caches().iter().map(|cache| cache.depth).sum();
        if cached + node.load_bytes_max > bytes_max {
            let loaded = node.load_bytes_max;
            return Err(format!(
                "server {server} holds {cached} and has loaded {loaded} bytes, of at most {bytes_max}"
            ));
        }
    }
    Ok(())
}
