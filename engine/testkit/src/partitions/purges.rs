//! An edit that no delete has seen is visible or listed in the end, however removals of members, restarts and purges
//! follow each other.

use knot_engine::documents::{DocumentId, Edit, Scope};
use serde_json::{Value, json};

use crate::cluster::{Cluster, EXPIRY_MS};
use crate::components::Checked;
use crate::draw::Draw;

const DOCUMENTS: usize = 8;

/// What happens to the whole cluster between two rounds of edits.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// The first node force-leaves the second, on the other side of the partition.
    ForceLeave(usize, usize),
    Restart(usize),
    /// Outlasts the retention.
    Wait,
}

/// One document, with the fields that its edits have set and no delete has seen.
struct History {
    id: DocumentId,
    unseen: Vec<String>,
    /// Describes each write, for the error.
    log: Vec<String>,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut cluster = Cluster::new(2);
    let new = |number: usize| History {
        id: crate::id(Scope::Global, &number.to_string()),
        unseen: Vec::new(),
        log: Vec::new(),
    };
    let mut histories: Vec<History> = (0..DOCUMENTS).map(new).collect();
    for history in &mut histories {
        for _ in 0..draw.between(1, 3) {
            history.patch(&mut cluster, draw.index(2), "before the partition");
        }
    }
    cluster.run(*draw.pick(&[0, EXPIRY_MS]));
    cluster.partition(&[1]);

    let mut steps = vec![Step::ForceLeave(0, 1), Step::ForceLeave(1, 0), Step::Wait, Step::Restart(draw.index(2))];
    draw.shuffle(&mut steps);
    steps.truncate(*draw.pick(&[2, 3, 4, 4]));
    steps.push(Step::Wait);
    for (number, step) in steps.iter().enumerate() {
        for history in &mut histories {
            history.maybe_write(&mut cluster, draw, &format!("before step {number}"));
        }
        match *step {
            Step::ForceLeave(by, node) => cluster.force_leave(by, node),
            Step::Restart(node) => cluster.restart(node),
            Step::Wait => cluster.run(EXPIRY_MS),
        }
    }

    cluster.heal();
    cluster.run(2 * EXPIRY_MS);
    for history in &histories {
        history.check(&mut cluster).map_err(|why| format!("{why}\n  writes: {:?}\n  steps: {steps:?}", history.log))?;
    }
    Ok(())
}

impl History {
    /// Most rounds leave a document alone, so that a later edit rarely covers up a mistake.
    fn maybe_write(&mut self, cluster: &mut Cluster, draw: &mut Draw, when: &str) {
        let node = draw.index(2);
        match draw.index(5) {
            0 => self.patch(cluster, node, when),
            1 => self.delete(cluster, node, when),
            _ => {}
        }
    }

    fn patch(&mut self, cluster: &mut Cluster, node: usize, when: &str) {
        let field = format!("field{}", self.log.len());
        if cluster.edit(node, &self.id, Edit::MergePatch(json!({ &field: true }))).is_ok() {
            self.log.push(format!("node {node} sets {field} {when}"));
            self.unseen.push(field);
        }
    }

    fn delete(&mut self, cluster: &mut Cluster, node: usize, when: &str) {
        let Ok(seen) = cluster.read(node, &self.id) else { return };
        if cluster.edit(node, &self.id, Edit::Delete).is_ok() {
            self.log.push(format!("node {node} deletes {when}"));
            self.unseen.retain(|field| seen.get(field).is_none());
        }
    }

    fn check(&self, cluster: &mut Cluster) -> Checked {
        let entries = cluster.nodes.iter().flat_map(|node| node.engine.unplaced(0, usize::MAX));
        let listed: Vec<Value> = entries.filter(|entry| entry.document == self.id).filter_map(|it| it.value).collect();
        for node in 0..cluster.nodes.len() {
            let value = cluster.read(node, &self.id).unwrap_or_default();
            let is_kept = |field: &&String| listed.iter().chain([&value]).any(|version| version.get(field).is_some());
            if let Some(field) = self.unseen.iter().find(|field| !is_kept(field)) {
                return Err(format!("node {node} shows {value}, and no node lists {field}"));
            }
        }
        Ok(())
    }
}
