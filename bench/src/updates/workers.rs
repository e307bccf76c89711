//! The clients of a load of updates.
//!
//! Each connection has documents of its own. No two updates of a document are therefore concurrent, a system that
//! takes whole values loses none, and every read has exactly one right answer.

use std::collections::BTreeSet;
use std::io;
use std::ops::AddAssign;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::cases::{Access, Case, Edit, Shape};
use super::tracked::{Rng, Tracked};
use crate::cluster::Cluster;
use crate::report::float;
use crate::system::Client;

/// YCSB's default.
const ZIPFIAN_EXPONENT: f64 = 0.99;

/// One worker for each connection.
#[derive(Debug, Default)]
pub(super) struct Workers(Vec<Worker>);

/// What a load has done.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Requests {
    pub(super) reads: u64,
    pub(super) updates: u64,
}

impl AddAssign for Requests {
    fn add_assign(&mut self, other: Self) {
        self.reads += other.reads;
        self.updates += other.updates;
    }
}

/// What all workers do at once.
#[derive(Clone, Copy, Debug)]
pub(super) enum Job {
    Create,
    /// Updates each document once, which brings it into the cache.
    Warm(Edit),
    /// Sends requests for this long, and at least one update.
    Load(Case, Duration),
    /// Reads every document that was updated since the last check.
    Check,
}

/// The documents of one connection.
#[derive(Debug)]
struct Worker {
    documents: Vec<Tracked>,
    /// For each document, the probability that [`Access::Zipfian`] chooses it or an earlier one.
    zipfian: Vec<f64>,
    /// How many documents [`Access::Uncached`] has taken. The next load continues there.
    turns: usize,
    /// The indexes of the documents that were updated since the last check.
    unchecked: BTreeSet<usize>,
    rng: Rng,
}

impl Workers {
    /// Distributes the documents from the number `first` on. Each worker gets equally many, and together they have at
    /// least `bytes`.
    pub(super) fn new(shape: Shape, first: u64, connections: u64, bytes: usize) -> Self {
        let mut shares: Vec<Vec<Tracked>> = (0..connections).map(|_| Vec::new()).collect();
        let mut round = 0;
        let mut total_bytes = 0;
        while round == 0 || total_bytes < bytes {
            for (index, share) in (0..).zip(&mut shares) {
                // Rotating gives every worker all sizes of a set whose sizes repeat.
                let document = Tracked::new(shape, first + round * connections + (index + round) % connections);
                total_bytes += document.json.len();
                share.push(document);
            }
            round += 1;
        }

        Self((0..).zip(shares).map(|(seed, documents)| Worker::new(seed, documents)).collect())
    }

    /// Returns the requests of a [`Job::Load`], and the time until the last worker has finished.
    pub(super) async fn run(&mut self, cluster: &Cluster, server: usize, job: Job) -> io::Result<(Requests, Duration)> {
        let mut connected = Vec::new();
        for worker in self.0.drain(..) {
            connected.push((worker, cluster.connect(server).await?));
        }

        let start = Instant::now();
        let mut tasks = JoinSet::new();
        for (mut worker, mut client) in connected {
            tasks.spawn(async move { worker.run(&mut client, job).await.map(|requests| (worker, requests)) });
        }

        let mut sum = Requests::default();
        while let Some(finished) = tasks.join_next().await {
            let (worker, requests) = finished??;
            self.0.push(worker);
            sum += requests;
        }
        Ok((sum, start.elapsed()))
    }
}

impl Worker {
    fn new(seed: u64, documents: Vec<Tracked>) -> Self {
        let zipfian = zipfian(documents.len() as u64);
        Self { documents, zipfian, turns: 0, unchecked: BTreeSet::new(), rng: Rng(!seed) }
    }

    async fn run(&mut self, client: &mut Client, job: Job) -> io::Result<Requests> {
        match job {
            Job::Create => {
                for document in &self.documents {
                    client.create(&document.name, &document.json).await?;
                }
            }
            Job::Warm(edit) => {
                for index in 0..self.documents.len() {
                    self.update(client, index, edit).await?;
                }
            }
            Job::Load(case, time) => return self.load(client, case, time).await,
            Job::Check => {
                for index in std::mem::take(&mut self.unchecked) {
                    self.read(client, index).await?;
                }
            }
        }
        Ok(Requests::default())
    }

    async fn load(&mut self, client: &mut Client, case: Case, time: Duration) -> io::Result<Requests> {
        // An append adds two bytes. This keeps a document below one and a half times its size.
        let appends_max = (self.documents.len() * self.documents[0].json.len() / 4) as u64;
        let updates_max = if case.edit == Edit::Append { appends_max } else { u64::MAX };

        let start = Instant::now();
        let mut requests = Requests::default();
        while requests.updates == 0 || (requests.updates < updates_max && start.elapsed() < time) {
            let index = self.choose(case.access);
            if self.rng.next() % 100 < case.reads_percent {
                self.read(client, index).await?;
                requests.reads += 1;
            } else {
                self.update(client, index, case.edit).await?;
                requests.updates += 1;
            }
        }
        Ok(requests)
    }

    fn choose(&mut self, access: Access) -> usize {
        match access {
            Access::Cached | Access::Uncached => {
                self.turns += 1;
                (self.turns - 1) % self.documents.len()
            }
            Access::Zipfian => {
                let draw = float(self.rng.next() >> 32) / float(1 << 32);
                self.zipfian.partition_point(|probability| *probability <= draw)
            }
        }
    }

    async fn update(&mut self, client: &mut Client, index: usize, edit: Edit) -> io::Result<()> {
        let document = &mut self.documents[index];
        let patch = document.update(edit);
        self.unchecked.insert(index);
        client.update(&document.name, &document.json, patch.as_ref()).await
    }

    async fn read(&self, client: &mut Client, index: usize) -> io::Result<()> {
        let document = &self.documents[index];
        document.check(&client.read(&document.name).await?)
    }
}

/// The cumulative distribution over `ranks`. Its last entry is exactly 1.
fn zipfian(ranks: u64) -> Vec<f64> {
    let mut sum = 0.0;
    let mut sums: Vec<f64> = Vec::new();
    for rank in 1..=ranks {
        sum += float(rank).powf(-ZIPFIAN_EXPONENT);
        sums.push(sum);
    }
    sums.into_iter().map(|partial| partial / sum).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_have_enough_documents_and_share_none() {
        let workers = Workers::new(Shape::Generated { kilobytes: 1 }, 0, 4, 50_000);
        let documents: Vec<&Tracked> = workers.0.iter().flat_map(|worker| &worker.documents).collect();
        assert!(documents.iter().map(|document| document.json.len()).sum::<usize>() >= 50_000);
        assert_eq!(documents.iter().map(|document| &document.name).collect::<BTreeSet<_>>().len(), documents.len());
    }

    #[test]
    fn zipfian_access_chooses_the_first_document_twice_as_often_as_the_second() {
        let mut worker = Workers::new(Shape::Ycsb, 0, 1, 100_000).0.remove(0);
        let mut counts = vec![0.0; worker.documents.len()];
        (0..50_000).for_each(|_| counts[worker.choose(Access::Zipfian)] += 1.0);
        assert!((1.85..2.15).contains(&(counts[0] / counts[1])), "{counts:?}");
        assert!(!counts.contains(&0.0));
    }
}
