//! The section `updates`: changes to existing documents on three servers.
//!
//! `cases` lists the workloads. `workers` sends their requests, and `tracked` knows what each document must hold.
//!
//! A *load* is one timed run of a case's requests. A *rival* is etcd or Redis. *Hot* documents are few enough to stay
//! in knot's cache.

mod cases;
mod tracked;
mod workers;

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use self::cases::Access;
pub(crate) use self::cases::Case;
use self::workers::{Job, Requests, Workers};
use crate::cluster::{Cluster, in_turn};
use crate::documents::Collection;
use crate::options::Options;
use crate::report::{Table, Unit, float, percentile_ms};
use crate::system::System;

const SERVERS: usize = 3;
/// An open document takes far more memory than its JSON, so knot's cache would not hold 16 of 10 kB or of 100 kB.
const HOT_DOCUMENTS_MAX: u64 = 8;
/// The pause between the small writes of the other client.
const WRITE_PAUSE: Duration = Duration::from_millis(10);

/// The servers of one system, and the clients that know their documents.
struct Testbed {
    cluster: Cluster,
    workers: Workers,
    /// How many documents loads with [`Access::Cached`] have created.
    hot_documents: u64,
}

/// The figures of one system in one case.
#[derive(Clone, Debug, Default)]
struct Figures {
    /// Requests a second in each repetition.
    rates: Vec<f64>,
    /// The requests and their costs are summed over the repetitions. A median would hide rare work such as a
    /// compaction.
    requests: Requests,
    cpu_ms: u64,
    written_bytes: u64,
    /// Of the stores of all servers, if the system counts them.
    compactions: Option<u64>,
    /// The latencies of another client's small writes during a load.
    small_writes: Vec<Duration>,
}

pub(crate) async fn run(options: &Options) -> io::Result<Table> {
    let title = format!("Updates on three servers, in loads of {} s", load_time(options).as_secs_f64());
    let mut table = Table::new(title, options.verbose);

    for cases in options.cases.chunk_by(Case::shares_documents) {
        // New servers keep the history of earlier cases, which etcd holds in memory, from slowing these.
        table.progress("start");
        let mut testbeds = Vec::new();
        for program in &options.programs {
            let cluster = Cluster::start(program, &options.dir, SERVERS, Duration::ZERO).await?;
            let mut testbed = Testbed { cluster, workers: Workers::default(), hot_documents: 0 };
            testbed.fill(options, cases[0]).await.map_err(testbed.cluster.error_context())?;
            testbeds.push(testbed);
        }

        for cases in cases.chunk_by(Case::shares_whole_values) {
            table.progress(&cases.iter().map(Case::to_string).collect::<Vec<_>>().join(", "));
            compare(options, &mut table, &mut testbeds, cases).await?;
        }
    }
    Ok(table)
}

/// knot runs each of `cases`. They are all the same work for a rival, so it runs the first, and its figures repeat.
async fn compare(options: &Options, table: &mut Table, testbeds: &mut [Testbed], cases: &[Case]) -> io::Result<()> {
    let mut measured = Vec::new();
    for testbed in testbeds {
        let loads = if testbed.cluster.system() == System::Knot { cases.len() } else { 1 };
        measured.push((testbed, vec![Figures::default(); loads]));
    }

    for repetition in 0..=options.repetitions {
        for (testbed, figures) in in_turn(&mut measured, repetition) {
            for (case, figures) in cases.iter().zip(figures) {
                // The small writes get a load of their own, or they would count as costs of the updates.
                let result = if repetition < options.repetitions {
                    testbed.measure_costs(options, *case, figures).await
                } else {
                    testbed.measure_small_writes(options, *case, figures).await
                };
                let system = testbed.cluster.system();
                result.map_err(|error| io::Error::other(format!("{system}: {case}: {error}")))?;
            }
        }
    }

    for (testbed, figures) in &measured {
        for (case, figures) in cases.iter().zip(figures.iter().cycle()) {
            figures.record(table, testbed.cluster.system(), *case);
        }
    }
    Ok(())
}

impl Testbed {
    /// Creates the documents that outlast a load.
    async fn fill(&mut self, options: &Options, case: Case) -> io::Result<()> {
        if case.access != Access::Cached {
            self.workers = Workers::new(case.shape, 0, options.update_connections, options.uncached_bytes);
            self.workers.run(&self.cluster, self.cluster.writer().await?, Job::Create).await?;
            self.wait_until_quiet().await?;
        }
        Ok(())
    }

    /// Runs one load, and adds its rate and what it has cost the servers to `figures`.
    async fn measure_costs(&mut self, options: &Options, case: Case, figures: &mut Figures) -> io::Result<()> {
        let writer = self.prepare(options, case).await?;
        let compactions_before = self.cluster.compactions().await?;
        let before = self.cluster.usage()?;
        let (requests, took) = self.workers.run(&self.cluster, writer, Job::Load(case, load_time(options))).await?;
        self.wait_until_quiet().await?;

        for used in self.cluster.usage_since(&before)? {
            figures.cpu_ms += used.cpu_ms;
            figures.written_bytes += used.written_bytes;
        }
        if let Some((before, after)) = compactions_before.zip(self.cluster.compactions().await?) {
            *figures.compactions.get_or_insert(0) += after - before;
        }
        figures.rates.push(float(requests.reads + requests.updates) / took.as_secs_f64());
        figures.requests += requests;
        self.check(writer).await
    }

    /// Runs one load, and measures how long the small writes of another client take meanwhile.
    async fn measure_small_writes(&mut self, options: &Options, case: Case, figures: &mut Figures) -> io::Result<()> {
        let writer = self.prepare(options, case).await?;
        let mut client = self.cluster.connect(writer).await?;
        let first = self.cluster.written;
        let latencies = &mut figures.small_writes;

        let finished = Cell::new(false);
        let load = async {
            self.workers.run(&self.cluster, writer, Job::Load(case, load_time(options))).await?;
            finished.set(true);
            io::Result::Ok(())
        };
        let small_writes = async {
            while latencies.is_empty() || !finished.get() {
                tokio::time::sleep(WRITE_PAUSE).await;
                let sent = Instant::now();
                client.put(Collection::Writes.document(first + latencies.len() as u64), 0).await?;
                latencies.push(sent.elapsed());
            }
            Ok(())
        };
        tokio::try_join!(load, small_writes)?;

        self.cluster.written += latencies.len() as u64;
        self.wait_until_quiet().await?;
        self.check(writer).await
    }

    /// Returns the server to write to. Hot documents are new in each load, so that all loads meet the same history.
    async fn prepare(&mut self, options: &Options, case: Case) -> io::Result<usize> {
        let writer = self.cluster.writer().await?;
        if case.access == Access::Cached {
            let documents = options.update_connections.min(HOT_DOCUMENTS_MAX);
            self.workers = Workers::new(case.shape, self.hot_documents, documents, 0);
            self.hot_documents += documents;
            for job in [Job::Create, Job::Warm(case.edit)] {
                self.workers.run(&self.cluster, writer, job).await?;
            }
            self.wait_until_quiet().await?;
        }
        Ok(writer)
    }

    /// Waits until the servers hold the same data and are idle.
    async fn wait_until_quiet(&mut self) -> io::Result<()> {
        self.cluster.agree().await?;
        self.cluster.wait_until_idle().await
    }

    /// Reads every updated document on a server that got it by replication.
    async fn check(&mut self, writer: usize) -> io::Result<()> {
        self.workers.run(&self.cluster, (writer + 1) % SERVERS, Job::Check).await.map(drop)
    }
}

impl Figures {
    fn record(&self, table: &mut Table, system: System, case: Case) {
        let mut record = |name: &str, value, unit| table.record(system, &format!("`{case}`: {name}"), value, unit);
        let Requests { reads, updates } = self.requests;
        let request = if case.reads_percent == 0 { "update" } else { "request" };
        for rate in &self.rates {
            record(&format!("{request}s"), *rate, Unit::PerSecond);
        }

        let cpu_micros = float(self.cpu_ms) * 1e3 / float(reads + updates);
        record(&format!("processor time per {request}"), cpu_micros, Unit::Micros);
        record("written to disk per update", float(self.written_bytes) / 1e3 / float(updates), Unit::Kilobytes);
        if let Some(compactions) = self.compactions {
            record("compactions of the stores", float(compactions), Unit::Count);
        }
        for (name, percent) in [("small write meanwhile, median", 50), ("small write meanwhile, maximum", 100)] {
            record(name, percentile_ms(&mut self.small_writes.clone(), percent), Unit::Millis);
        }
    }
}

/// The duration of a load. By default it is half the usual time, because this section has many more loads than others.
fn load_time(options: &Options) -> Duration {
    options.update_time.unwrap_or(options.time / 2)
}
