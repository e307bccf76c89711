//! Grants under faults: three users with a leaf each, on the machines and faults of [`leaves`](super::leaves).
//!
//! Each user has a role and tokens with random grants, which change twice while the servers are calm. Administrators,
//! users and leaves write documents throughout. Each document is written once, and has a unique mark in its key and in
//! its value. The `Oracle` finds the marks in every byte that a user or a leaf receives.

mod oracle;
mod users;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_domain::GrantDefect;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use self::oracle::{COLLECTIONS, Holder, Oracle};
use self::users::User;
use super::Planted;
use super::cluster::{is_success, text};
use super::leaves::faults::{LEAVES, LEAVES_START_MS, SERVERS};
pub use super::leaves::scenario;
use super::simulation::Simulation;
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::level::caught;
use crate::report::Report;
use crate::servers::{Request, Transport, joined};
use crate::shared::Shared;

const STEP_MS: usize = 250;
const FEED_READ_FOR: Duration = Duration::from_secs(4);
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Covers a leaf's silence limit and its longest backoff.
const SETTLES_WITHIN: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A mistake that the oracle must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sabotage {
    /// A prefix ends before the user's id.
    UserIdIgnored,
    /// A token has all grants of its user.
    TokenGrantsIgnored,
    /// A server tells a leaf the names of all changed documents.
    AllAnnounced,
    /// A leaf keeps the documents that its user has lost.
    LostDocumentsKept,
}

struct Run {
    cluster: super::cluster::Cluster<Sabotage>,
    oracle: Shared<Oracle>,
}

/// Runs one seed. In the report, `counts.acknowledged` counts the documents that the cluster holds at the end.
#[must_use]
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    GrantDefect::choose(sabotage.map(|sabotage| match sabotage {
        Sabotage::UserIdIgnored => GrantDefect::UserIdIgnored,
        Sabotage::TokenGrantsIgnored => GrantDefect::TokenGrantsIgnored,
        Sabotage::AllAnnounced => GrantDefect::AllAnnounced,
        Sabotage::LostDocumentsKept => GrantDefect::LostDocumentsKept,
    }));
    let report = caught(scenario(seed), |scenario| {
        let mut simulation = Simulation::new(scenario, Planted::default());
        let cluster = super::cluster::Cluster::new(&mut simulation, LEAVES, sabotage);
        let (run, documents) = (Arc::new(Run { cluster, oracle: Shared::default() }), Shared::new(0));
        let result = documents.clone();
        let mut report = simulation.run(async move {
            match Box::pin(run.play()).await {
                Ok(documents) => *result.get() = documents as u64,
                Err(why) => run.cluster.violation(Invariant::Answered, 0, why),
            }
        });
        report.counts.acknowledged = *documents.get();
        report
    });
    GrantDefect::choose(None);
    report
}

impl Run {
    async fn play(self: &Arc<Self>) -> Result<usize, String> {
        let mut draw = Draw::new(self.cluster.scenario.seed, "grants");
        let users: Arc<[User]> = users::set_up(self, &mut draw).await?.into();
        let work = async {
            let ((), changed) = tokio::join!(self.send_requests(&users), users::change(self, &users, &mut draw));
            changed?;
            self.settle(&users).await
        };
        tokio::select! {
            biased;
            never = self.watch_leaves() => match never {},
            settled = work => settled,
        }
    }

    async fn send_requests(self: &Arc<Self>, users: &Arc<[User]>) {
        let (seed, mut requests) = (self.cluster.scenario.seed, JoinSet::new());
        for at_ms in (LEAVES_START_MS..self.cluster.scenario.quiet_at_ms).step_by(STEP_MS) {
            self.cluster.sleep_until_ms(at_ms).await;
            let (run, users, mut draw) = (self.clone(), users.clone(), Draw::new(seed, &format!("requests {at_ms}")));
            requests.spawn(async move {
                run.write(&users, &mut draw).await;
                run.read(&users, &mut draw).await;
            });
        }
        while let Some(request) = requests.join_next().await {
            joined(request);
        }
    }

    /// Writers ignore their grants, so many writes must fail.
    async fn write(&self, users: &[User], draw: &mut Draw) {
        let user = draw.index(users.len());
        let author =
            *draw.pick(&[None, None, Some(Holder::Session(user)), Some(Holder::Token(user)), Some(Holder::Leaf(user))]);
        let (path, mark) = self.oracle.get().new_document(draw, author, self.cluster.now());
        let (request, server) = (Request::json("PUT", &path, &json!({ "text": mark })), draw.index(SERVERS.end));
        let (node, request) = match author {
            None => (server, request),
            Some(Holder::Leaf(_)) => (users[user].leaf, request),
            Some(holder) => (server, request.by(users[user].secret(holder))),
        };
        self.cluster.ask(node, &request).await;
        self.oracle.get().note_answer(&mark, self.cluster.now());
    }

    async fn read(&self, users: &[User], draw: &mut Draw) {
        let (user, server, collection) = (draw.index(users.len()), draw.index(SERVERS.end), draw.pick(&COLLECTIONS));
        let holder = *draw.pick(&[Holder::Session(user), Holder::Token(user)]);
        let (secret, asked) = (users[user].secret(holder), self.cluster.now());
        let path = match draw.index(12) {
            0 => format!("/api/changes?collection={collection}&values=true"),
            1 => "/api/changes".to_owned(),
            2 => format!("/api/documents/{collection}?order=text.desc&limit=20"),
            3 => format!("/api/documents/{collection}?where=text.like.*1*&values=false"),
            4 | 5 => format!("/api/documents/{collection}"),
            _ => self.oracle.get().any_path(draw),
        };
        let received = if path.starts_with("/api/changes") {
            self.read_feed(server, &path, secret).await
        } else {
            let answer = self.cluster.ask(server, &Request::get(&path).by(secret)).await;
            answer.filter(is_success).map(|answer| answer.body.to_string().into_bytes()).unwrap_or_default()
        };
        let forbidden = self.oracle.get().forbidden_in(&received, holder, asked..self.cluster.now());
        self.report(server, forbidden, &format!("is in the response of {holder:?} to {path}"));
    }

    async fn read_feed(&self, server: usize, path: &str, secret: &str) -> Vec<u8> {
        let mut received = Vec::new();
        let read = async {
            let mut stream = self.cluster.transport.connect(server).await?;
            let head = format!("GET {path} HTTP/1.1\r\nhost: knot\r\nauthorization: Bearer {secret}\r\n\r\n");
            stream.write_all(head.as_bytes()).await?;
            stream.read_to_end(&mut received).await
        };
        // A feed has no end, and a fault may break it.
        let _ = tokio::time::timeout(FEED_READ_FOR, read).await;
        received
    }

    async fn watch_leaves(&self) -> Infallible {
        loop {
            let since = self.cluster.now();
            tokio::time::sleep(SEARCH_INTERVAL).await;
            for (user, leaf) in LEAVES.enumerate() {
                let received = self.cluster.wires.get().take_newly_received(leaf);
                self.cluster.laptops[&leaf].get().committed.clear();
                let forbidden =
                    self.oracle.get().forbidden_in(&received, Holder::Leaf(user), since..self.cluster.now());
                self.report(leaf, forbidden, "is in the leaf's received bytes");
            }
        }
    }

    /// Waits until everybody sees exactly the documents of the final grants. Returns how many the cluster holds.
    async fn settle(&self, users: &[User]) -> Result<usize, String> {
        let deadline = self.cluster.scenario.quiet_at() + SETTLES_WITHIN;
        let all = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let all = self.names(0, None).await?;
            match self.difference(users, &all).await? {
                Some(_) if self.cluster.now() < deadline => continue,
                Some((node, detail)) => self.cluster.violation(Invariant::Convergence, node, detail),
                None => {}
            }
            break all;
        };
        let forbidden = self.oracle.get().written_without_right(&all);
        for name in forbidden {
            self.cluster.violation(Invariant::NoPhantom, 0, format!("{name} was written without a grant"));
        }
        for (index, user) in users.iter().enumerate() {
            let rows =
                self.cluster.laptops[&user.leaf].get().rows().ok_or(format!("n{} has no open store", user.leaf))?;
            let lost = self.oracle.get().lost_in(&rows, Holder::Leaf(index));
            self.report(user.leaf, lost, "was not removed from the leaf's disk");
        }
        Ok(all.len())
    }

    async fn difference(&self, users: &[User], all: &BTreeSet<String>) -> Result<Option<(usize, String)>, String> {
        for (index, user) in users.iter().enumerate() {
            for (holder, node) in
                [(Holder::Leaf(index), user.leaf), (Holder::Session(index), 1), (Holder::Token(index), 2)]
            {
                let secret = (node != user.leaf).then(|| user.secret(holder));
                let (seen, expected) = (self.names(node, secret).await?, self.oracle.get().readable_among(all, holder));
                if let Some(name) = seen.symmetric_difference(&expected).next() {
                    let what = if seen.contains(name) { "sees" } else { "lacks" };
                    return Ok(Some((node, format!("{holder:?} {what} {name}"))));
                }
            }
        }
        Ok(None)
    }

    /// `COLLECTION/KEY` of the listed documents. A refusal lists none.
    async fn names(&self, node: usize, secret: Option<&str>) -> Result<BTreeSet<String>, String> {
        let mut names = BTreeSet::new();
        for collection in COLLECTIONS {
            let request = Request::get(&format!("/api/documents/{collection}?values=false&limit=1000"));
            let request = secret.into_iter().fold(request, Request::by);
            let page = self.cluster.until(node, &request, |answer| matches!(answer.status, 200 | 403 | 503)).await?;
            names.extend(crate::servers::rows(&page["data"]).map(|row| format!("{collection}/{}", text(&row["key"]))));
        }
        Ok(names)
    }

    fn report(&self, node: usize, forbidden: Vec<String>, what: &str) {
        // One is enough to replay, and a bug leaks hundreds.
        let Some(name) = forbidden.first() else { return };
        if self.oracle.get().is_first_report(node, what) {
            self.cluster.violation(Invariant::ScopeEntitlement, node, format!("{name} {what}"));
        }
    }
}
