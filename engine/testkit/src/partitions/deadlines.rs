//! After a partition, a document expires when the manual's "Guarantees" say so: neither earlier nor much later.
//!
//! Each side writes up to twice. The last write of a side that names a `ttl` *decides* for that side, and a patch
//! without one decides nothing. If both sides decide, the later deadline counts. If neither does, the earlier one stays.

use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Scope, Ttl};
use knot_engine::{EditOptions, EditRequest, Event, Instant, Wall};
use serde_json::json;

use crate::cluster::{Cluster, Node};
use crate::components::Checked;
use crate::draw::Draw;

const DOCUMENTS: usize = 12;
/// A node of the larger side, which goes on deleting, and the node that is partitioned from it.
const SIDES: [usize; 2] = [0, 2];
const TTLS_S: [u64; 3] = [30, 60, 90];
/// Covers the detection of a failure, the repair after the partition and the check before a delete.
const LATE_BY_MAX: Duration = Duration::from_secs(12);
const RETENTION: Duration = Duration::from_secs(86_400);

/// One document, and the `ttl` of each of its writes.
#[derive(Debug)]
struct History {
    id: DocumentId,
    /// The write before the partition. Without one, both sides create the document.
    common: Option<Ttl>,
    sides: [Vec<Ttl>; 2],
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let histories: Vec<History> = (0..DOCUMENTS).map(|number| History::draw(draw, number)).collect();
    let mut cluster = Cluster::keeping(3, RETENTION);
    let written = cluster.now;
    for history in &histories {
        history.common.into_iter().for_each(|ttl| write(&mut cluster, 0, &history.id, "common", ttl));
    }

    cluster.partition(&SIDES[1..]);
    for history in &histories {
        for (node, ttls) in SIDES.into_iter().zip(&history.sides) {
            for (number, ttl) in ttls.iter().enumerate() {
                write(&mut cluster, node, &history.id, &format!("{node}-{number}"), *ttl);
            }
        }
    }

    cluster.run(*draw.pick(&[1_000, 20_000, 45_000, 75_000]));
    let healed = cluster.now;
    cluster.heal();
    cluster.run(5_000);
    while cluster.now < healed + Duration::from_secs(TTLS_S[2]) + 2 * LATE_BY_MAX {
        for history in &histories {
            history.check(&cluster, written, healed)?;
        }
        cluster.run(2_000);
    }
    Ok(())
}

/// Sets a field that no other write sets.
fn write(cluster: &mut Cluster, node: usize, id: &DocumentId, field: &str, ttl: Ttl) {
    let mut options = EditOptions::default();
    options.ttl = ttl;
    let request = EditRequest::new(id.clone(), Edit::MergePatch(json!({ field: true })));
    cluster.nodes[node].engine.edit_with(request, options, Wall(1), cluster.now);
    cluster.answer(node, |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None }).unwrap();
}

impl History {
    fn draw(draw: &mut Draw, number: usize) -> Self {
        let draw_ttl = |draw: &mut Draw| match draw.index(7) {
            0..3 => Ttl::Keep,
            3 => Ttl::Never,
            _ => Ttl::For(Duration::from_secs(*draw.pick(&TTLS_S))),
        };
        let common = draw.chance(850).then(|| draw_ttl(draw));
        let sides =
            [(); 2].map(|()| (0..draw.between(u64::from(common.is_none()), 3)).map(|_| draw_ttl(draw)).collect());
        Self { id: crate::id(Scope::Global, &number.to_string()), common, sides }
    }

    /// The times to live that count after the merge. The list is empty if the document never expires.
    fn deciding(&self) -> Vec<Duration> {
        let last_of = |ttls: &Vec<Ttl>| ttls.iter().copied().rfind(|ttl| *ttl != Ttl::Keep);
        let mut deciding: Vec<Ttl> = self.sides.iter().filter_map(last_of).collect();
        if deciding.is_empty() {
            deciding.extend(self.common);
        }

        let length = |ttl: Ttl| if let Ttl::For(length) = ttl { Some(length) } else { None };
        deciding.into_iter().map(length).collect::<Option<_>>().unwrap_or_default()
    }

    /// All writes happened at `written`, and the partition ended at `healed`.
    fn check(&self, cluster: &Cluster, written: Instant, healed: Instant) -> Checked {
        let now = cluster.now;
        let deciding = self.deciding();
        let longest = deciding.iter().copied().max();
        let must_live = longest.is_none_or(|longest| now < written + longest);

        // A node counts the other side's write from its arrival, and the node with the earlier end deletes.
        let after_healing = if let [one, other] = deciding[..] { one.min(other) } else { Duration::ZERO };
        let must_be_gone =
            longest.is_some_and(|longest| now > (written + longest).max(healed + after_healing) + LATE_BY_MAX);
        let latest_deadline = longest.map(|longest| healed + longest + LATE_BY_MAX);

        for (node, Node { engine, .. }) in cluster.nodes.iter().enumerate() {
            let is_live = engine.summary(&self.id).is_some_and(|summary| !summary.deleted);
            let deadline = engine.expires_in(&self.id, now).map(|left| now + left);
            let has_right_deadline = deadline.is_some() == longest.is_some() && deadline <= latest_deadline;

            let is_right = if is_live { !must_be_gone && has_right_deadline } else { !must_live };
            if !is_right {
                let state = if is_live { format!("has the deadline {deadline:?} for") } else { "lacks".to_owned() };
                return Err(format!(
                    "at {now}, node {node} {state} {self:?}, written at {written}, healed at {healed}"
                ));
            }
        }
        Ok(())
    }
}
