//! One client on each machine. It sends one request at a time, so its own writes have an order.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::Edit;
use knot_engine::{EditRequest, EtagMatch, Precondition};
use serde_json::{Value, json};

use super::Cluster;
use super::ledger::{Effect, Ledger};
use crate::checker::{Invariant, written_fields};
use crate::draw::Draw;
use crate::l2::cluster::is_success;
use crate::scenario::Target;
use crate::servers::{Request, path, rows};
use crate::shared::Shared;
use crate::workload::field;

pub(super) const COLLECTIONS: [&str; 3] = ["counters", "registers", "jobs"];
const PAUSE_MS: u64 = 300;
/// A hurried client writes more than all others together, so that its history is the longest.
const HURRIED_PAUSE_MS: u64 = 40;
const JOBS: usize = 24;
/// How long a renewed job stays deleted. Backups often fall into such a gap.
const RENEWAL: Duration = Duration::from_millis(400);

/// What the operator tells the clients.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Names the documents that are new in this absence.
    pub(super) absence: usize,
    pub(super) hurried: Vec<usize>,
    /// The clients only delete, so that the cluster purges what a restored disk still holds.
    pub(super) is_cleaning: bool,
    pub(super) is_stopped: bool,
}

pub(super) struct Client {
    pub(super) cluster: Arc<Cluster>,
    pub(super) ledger: Shared<Ledger>,
    pub(super) pace: Shared<Pace>,
    pub(super) node: usize,
    pub(super) draw: Draw,
}

impl Client {
    pub(super) async fn run(mut self) {
        while !self.pace.get().is_stopped {
            let (is_hurried, is_cleaning, fresh) = {
                let pace = self.pace.get();
                (pace.hurried.contains(&self.node), pace.is_cleaning, format!("a{}", pace.absence))
            };
            let job = target("jobs", &format!("j{}", self.draw.index(JOBS)));
            match self.draw.index(if is_hurried { 40 } else { 10 }) {
                _ if is_cleaning => self.delete(&job).await,
                0 | 1 => self.create(&job).await,
                2 => self.delete(&job).await,
                3 => {
                    self.delete(&job).await;
                    tokio::time::sleep(RENEWAL).await;
                    self.create(&job).await;
                }
                4 | 5 => self.add(&target("counters", "all")).await,
                6 | 7 | 10..20 => self.set().await,
                _ => self.add(&target("counters", &fresh)).await,
            }
            let pause_ms = if is_hurried || is_cleaning { HURRIED_PAUSE_MS } else { PAUSE_MS };
            tokio::time::sleep(Duration::from_millis(self.draw.between(pause_ms / 2, pause_ms * 3 / 2))).await;
        }
    }

    async fn add(&self, target: &Target) {
        let (field, digit) = self.ledger.get().next_digit(&name(target));
        let edit = Edit::Increment { pointer: format!("/{field}"), by: 1 << (2 * digit) };
        self.write(target, Effect::Add { field, digit }, Precondition::default(), |_| edit).await;
    }

    /// Half of the writes first check that the machine still shows the previous one.
    async fn set(&mut self) {
        let (target, life) = (target("registers", "shared"), self.ledger.get().life(self.node));
        let field = format!("n{}-{life}", self.node);
        if self.draw.chance(500)
            && let Some(read) = self.cluster.ask(self.node, &Request::get(&path(&target))).await.filter(is_success)
            && let Some(latest) = self.ledger.get().latest_set(&field)
            && read.body[&field].as_u64() < Some(latest.into())
        {
            let detail = format!("{field} reads {} after write {latest}", read.body[&field]);
            self.cluster.violation(Invariant::ReadsOwnWrites, self.node, detail);
        }
        if life == self.ledger.get().life(self.node) {
            let effect = Effect::Set { field: field.clone() };
            self.write(&target, effect, Precondition::default(), |number| Edit::MergePatch(json!({ field: number })))
                .await;
        }
    }

    async fn create(&self, job: &Target) {
        let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
        self.write(job, Effect::Create, precondition, |number| Edit::Put(json!({ field(number): number }))).await;
    }

    async fn delete(&self, job: &Target) {
        let read = self.cluster.ask(self.node, &Request::get(&format!("{}?conflicts=true", path(job)))).await;
        let Some(read) = read.filter(is_success) else { return };
        let etag = read.etag.and_then(|etag| etag.trim_matches('"').parse().ok());
        let if_match = Some(EtagMatch::OneOf(etag.into_iter().collect()));
        let effect = Effect::Delete {
            seen: written_fields(&read.body["value"]).into_iter().chain(in_conflict(&read.body)).collect(),
        };
        self.write(job, effect, Precondition { if_match, ..Precondition::default() }, |_| Edit::Delete).await;
    }

    async fn write(&self, target: &Target, effect: Effect, precondition: Precondition, edit: impl FnOnce(u32) -> Edit) {
        let life = self.ledger.get().life(self.node);
        let number = self.ledger.get().begin((self.node, self.cluster.now()), &name(target), effect);
        let request = EditRequest { precondition, ..EditRequest::new(target.id(), edit(number)) };
        if let Some(answer) = self.cluster.ask(self.node, &Request::edit(target, request)).await {
            self.ledger.get().answer(number, answer.status, life);
        }
    }
}

/// The creations that a response lists as conflicts. A replayed creation is an edit, which a concurrent recreation hides.
pub(super) fn in_conflict(read: &Value) -> impl Iterator<Item = u32> {
    rows(&read["conflicts"]).filter_map(|conflict| conflict["pointer"].as_str()?.strip_prefix("/w")?.parse().ok())
}

fn target(collection: &str, key: &str) -> Target {
    Target { zone: None, collection: collection.to_owned(), key: key.to_owned() }
}

fn name(target: &Target) -> String {
    format!("{}/{}", target.collection, target.key)
}
