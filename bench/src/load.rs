//! A closed-loop load: each connection sends its next request when it has the previous response.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::documents::{Collection, DOCUMENTS_MAX, Document, mix, scatter};
use crate::process::Usage;
use crate::report::{Table, Unit, float, percentile_ms};
use crate::system::{Client, System};

/// The connections of a concurrent load.
pub(crate) const CONNECTIONS: usize = 32;

/// What the request with a given index does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// Creates a document of [`Collection::Writes`].
    Create { replicas: u64 },
    /// Edits one of the first `among` large documents. No two indexes below `among` edit the same one.
    Edit { among: u64 },
    /// Reads a random one of the first `among` large documents.
    Read { among: u64 },
}

/// The result of a load.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) latencies: Vec<Duration>,
    took: Duration,
}

/// What writes have cost, summed over repetitions. A median would hide work that runs rarely, such as a compaction.
#[derive(Debug, Default)]
pub(crate) struct Costs {
    writes: u64,
    writer_bytes: u64,
    /// What one replica has written, as the mean of all replicas.
    replica_bytes: f64,
    cpu_ms: u64,
}

/// What the connections of one load share.
struct Load {
    work: Work,
    /// The next index that no connection has taken.
    next: AtomicU64,
    end: u64,
    start: Instant,
    time: Duration,
}

/// Sends requests for consecutive `indexes` to one server, until they run out or `time` has passed.
pub(crate) async fn run(
    cluster: &Cluster,
    server: usize,
    work: Work,
    connections: usize,
    indexes: Range<u64>,
    time: Duration,
) -> io::Result<Run> {
    let mut clients = Vec::new();
    for _ in 0..connections {
        clients.push(cluster.connect(server).await?);
    }

    let mut tasks = JoinSet::new();
    let start = Instant::now();
    let load = Arc::new(Load { work, next: AtomicU64::new(indexes.start), end: indexes.end, start, time });
    for client in clients {
        tasks.spawn(load.clone().run_connection(client));
    }

    let mut latencies = Vec::new();
    while let Some(finished) = tasks.join_next().await {
        latencies.extend(finished??);
    }
    Ok(Run { latencies, took: start.elapsed() })
}

/// Creates the next documents of [`Collection::Writes`] for `time`.
pub(crate) async fn create(
    cluster: &mut Cluster,
    replicas: u64,
    connections: usize,
    time: Duration,
) -> io::Result<Run> {
    let writer = cluster.writer().await?;
    let indexes = cluster.written..DOCUMENTS_MAX;
    let run = run(cluster, writer, Work::Create { replicas }, connections, indexes, time).await?;
    cluster.written += run.count();
    Ok(run)
}

impl Load {
    /// Sends the requests of one connection, and returns their latencies. It sends one even if the time is up.
    async fn run_connection(self: Arc<Self>, mut client: Client) -> io::Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        while latencies.is_empty() || self.start.elapsed() < self.time {
            let index = self.next.fetch_add(1, Ordering::Relaxed);
            if index >= self.end {
                break;
            }

            let document = self.work.document(index);
            let sent = Instant::now();
            match self.work {
                Work::Create { replicas } => client.put(document, replicas).await?,
                Work::Edit { .. } => client.put(document, 0).await?,
                Work::Read { .. } => client.get(document).await?,
            }
            latencies.push(sent.elapsed());
        }
        Ok(latencies)
    }
}

impl Work {
    pub(crate) fn document(self, index: u64) -> Document {
        match self {
            Self::Create { .. } => Collection::Writes.document(index),
            Self::Edit { among } => Document { edited: true, ..Collection::Large.document(scatter(index, among)) },
            Self::Read { among } => Collection::Large.document(mix(index) % among),
        }
    }
}

impl Run {
    pub(crate) fn count(&self) -> u64 {
        self.latencies.len() as u64
    }

    pub(crate) fn per_second(&self) -> f64 {
        float(self.count()) / self.took.as_secs_f64()
    }

    /// Records the rate and the p99.
    pub(crate) fn record(&mut self, table: &mut Table, system: System, name: &str) {
        table.record(system, name, self.per_second(), Unit::PerSecond);
        table.record(system, &format!("{name}: p99"), percentile_ms(&mut self.latencies, 99), Unit::Millis);
    }
}

impl Costs {
    /// Adds a load on a cluster of at least two servers, and what each server has `used` for it.
    pub(crate) fn add(&mut self, writes: u64, writer: usize, used: &[Usage]) {
        let all_bytes: u64 = used.iter().map(|used| used.written_bytes).sum();
        self.writes += writes;
        self.writer_bytes += used[writer].written_bytes;
        self.replica_bytes += float(all_bytes - used[writer].written_bytes) / float(used.len() as u64 - 1);
        self.cpu_ms += used.iter().map(|used| used.cpu_ms).sum::<u64>();
    }

    /// Records the costs of one write. `write` says what was written, such as "edit".
    pub(crate) fn record(&self, table: &mut Table, system: System, write: &str) {
        let mut record = |name: String, sum: f64, unit| table.record(system, &name, sum / float(self.writes), unit);
        record(
            format!("Written to disk per {write}, accepting server"),
            float(self.writer_bytes) / 1e3,
            Unit::Kilobytes,
        );
        record(format!("Written to disk per {write}, each replica"), self.replica_bytes / 1e3, Unit::Kilobytes);
        record(format!("Processor time per {write}, all servers"), float(self.cpu_ms) * 1e3, Unit::Micros);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_summed_over_loads_whichever_server_accepted_them() {
        let used =
            |kilobytes: [u64; 3]| kilobytes.map(|kilobytes| Usage { cpu_ms: 10, written_bytes: kilobytes * 1_000 });
        let mut costs = Costs::default();
        costs.add(100, 0, &used([100, 40, 60]));
        costs.add(300, 2, &used([300, 400, 700]));
        let mut table = Table::new(String::new(), false);
        costs.record(&mut table, System::Knot, "edit");
        for row in ["accepting server | 2.00 kB", "each replica | 1.00 kB", "all servers | 150 µs"] {
            assert!(table.to_string().contains(row), "{row} is not in {table}");
        }
    }
}
