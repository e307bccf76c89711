//! The section `large`: one server imports many documents, serves them and restarts, and a second one joins it.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use knot_measure::number;
use rustix::process::Signal;

use crate::cluster::{Cluster, in_turn};
use crate::disk;
use crate::documents::{Collection, SMALL_DOCUMENTS};
use crate::input::{Input, Order, Version};
use crate::load::{self, CONNECTIONS, Costs, Work};
use crate::options::Options;
use crate::report::{Table, Unit, float, percentile_ms};
use crate::scan::Scan;
use crate::system::{Client, System};

/// The indexes of the two servers.
const IMPORTER: usize = 0;
const RECEIVER: usize = 1;
const HOT_DOCUMENTS: u64 = 100;
const MEMORY_SETTLES: Duration = Duration::from_secs(6);
/// The pause between single writes during the import.
const WRITE_PAUSE: Duration = Duration::from_millis(5);
/// The most snapshots in one repetition. A server may notice a closed feed only at its next heartbeat, and it limits
/// the open ones.
const SNAPSHOTS_MAX: usize = 10;
const SMALL_ALONE: &str = "Feed snapshot of 100 documents, otherwise empty server";
const SMALL_BESIDE: &str = "Feed snapshot of 100 documents, beside the large collection";

/// One step of the section. All systems finish a step before any starts the next.
#[derive(Clone, Copy, Debug)]
enum Step {
    Import,
    ScanImporter,
    Restart,
    Get,
    SmallSnapshot,
    CatchUp,
    ScanReceiver,
    Edit,
}

/// Each step with its description. The edits come last, because the other steps expect unedited documents.
///
/// The short reads follow the restarts. etcd 3.4 copies its whole buffer of recent writes for each read, even when it is
/// empty. The import enlarges that buffer, and a restart resets it.
const STEPS: [(Step, &str); 8] = [
    (Step::Import, "import"),
    (Step::ScanImporter, "scans of the importing server"),
    (Step::Restart, "restarts"),
    (Step::Get, "GET"),
    (Step::SmallSnapshot, "snapshots of a small collection"),
    (Step::CatchUp, "catch-up"),
    (Step::ScanReceiver, "scans of the receiving server"),
    (Step::Edit, "edits"),
];

/// The large store of one system.
struct LargeStore {
    cluster: Cluster,
    /// The counts of reads and edits so far. A later load continues there, so that it does not repeat the same
    /// requests.
    reads: u64,
    edits: u64,
    edit_costs: Costs,
}

/// What all steps share.
struct Benchmark<'a> {
    options: &'a Options,
    table: Table,
    input: Input,
}

pub(crate) async fn run(options: &Options) -> io::Result<Table> {
    let table = Table::new(format!("{} documents", number(float(options.documents))), options.verbose);
    let input = Input::write(&options.dir, options.documents, Order::Sorted, Version::First)?;
    let mut benchmark = Benchmark { options, table, input };
    for round in 0..options.large_repetitions {
        benchmark.run_round(round).await?;
    }
    Ok(benchmark.table)
}

impl Benchmark<'_> {
    async fn run_round(&mut self, round: u64) -> io::Result<()> {
        let mut stores = Vec::new();
        for program in self.options.programs.iter().filter(|program| program.system != System::Redis) {
            let cluster = Cluster::start(program, &self.options.dir, 1, Duration::ZERO).await?;
            stores.push(LargeStore { cluster, reads: 0, edits: 0, edit_costs: Costs::default() });
        }

        // The rounds share the repetitions of the short steps.
        let short_repetitions = self.options.repetitions.div_ceil(self.options.large_repetitions);
        for (step, description) in STEPS {
            self.table.progress(description);
            let is_short = matches!(step, Step::Get | Step::SmallSnapshot | Step::Edit);
            let repetitions = if is_short { short_repetitions } else { 1 };
            for repetition in 0..repetitions {
                for store in in_turn(&mut stores, round + repetition) {
                    self.run_step(step, store).await.map_err(store.cluster.error_context())?;
                }
            }
        }

        for store in &stores {
            store.edit_costs.record(&mut self.table, store.cluster.system(), "edit");
        }
        Ok(())
    }

    async fn run_step(&mut self, step: Step, store: &mut LargeStore) -> io::Result<()> {
        let cluster = &mut store.cluster;
        match step {
            Step::Import => self.import(cluster).await?,
            Step::ScanImporter => self.scan(cluster, IMPORTER, "importing").await?,
            Step::Get => self.get(store).await?,
            Step::SmallSnapshot => self.small_snapshots(cluster).await?,
            Step::Restart => self.restart(cluster).await?,
            Step::CatchUp => self.catch_up(cluster).await?,
            Step::ScanReceiver => self.scan(cluster, RECEIVER, "receiving").await?,
            Step::Edit => self.edit(store).await?,
        }
        store.cluster.wait_until_idle().await
    }

    /// Imports the large collection, and measures how long the single writes of another client take meanwhile.
    async fn import(&mut self, cluster: &mut Cluster) -> io::Result<()> {
        let system = cluster.system();
        let documents = self.options.documents;
        create_small(cluster).await?;
        let member = &cluster.servers[IMPORTER].member;
        let mut client = cluster.connect(IMPORTER).await?;

        let start = Instant::now();
        let finished = Cell::new(false);
        let import = async {
            self.input.import(cluster).await?;
            finished.set(true);
            io::Result::Ok(start.elapsed())
        };
        let single_writes = write_until(&mut client, &finished);
        let (took, mut latencies) = tokio::try_join!(import, single_writes)?;
        cluster.written = latencies.len() as u64;

        self.table.record(system, "Import", float(documents) / took.as_secs_f64(), Unit::PerSecond);
        for (name, percent) in [("Single writes meanwhile: p99", 99), ("Single writes meanwhile: maximum", 100)] {
            self.table.record(system, name, percentile_ms(&mut latencies, percent), Unit::Millis);
        }

        cluster.wait_until_idle().await?;
        let on_disk = float(disk::allocated_bytes(&member.data_dir())?);
        let json = float(self.input.bytes()?);
        self.table.record(system, "Disk, as a multiple of the JSON", on_disk / json, Unit::Times);
        self.record_memory(cluster, IMPORTER, "Memory after the import").await?;
        self.check(cluster).await
    }

    async fn scan(&mut self, cluster: &Cluster, server: usize, role: &str) -> io::Result<()> {
        let documents = self.options.documents;
        let rate = async |scan: Scan| {
            let took = scan.run(cluster, server, Collection::Large, documents).await?;
            cluster.wait_until_idle().await?;
            io::Result::Ok(float(documents) / took.as_secs_f64())
        };

        // etcd has only one scan, whose rate goes into all three rows.
        let rates = match etcd_scan(cluster.system()) {
            None => [rate(Scan::Export).await?, rate(Scan::List).await?, rate(Scan::Feed).await?],
            Some(ranges) => [rate(ranges).await?; 3],
        };

        for (name, rate) in ["Export", "List with values", "Feed snapshot"].into_iter().zip(rates) {
            self.table.record(cluster.system(), &format!("{name}, {role} server"), rate, Unit::PerSecond);
        }
        Ok(())
    }

    async fn get(&mut self, store: &mut LargeStore) -> io::Result<()> {
        // Reading the hot documents once brings them into the server's caches.
        let mut client = store.cluster.connect(IMPORTER).await?;
        for number in 0..HOT_DOCUMENTS {
            client.get(Collection::Large.document(number)).await?;
        }

        let hot_micros = self.measure_reads(store, "GET of 100 hot documents", HOT_DOCUMENTS).await?;
        let random_micros = self.measure_reads(store, "GET of random documents", self.options.documents).await?;
        let name = "Processor time of a random GET, as a multiple of a hot one";
        self.table.record(store.cluster.system(), name, random_micros / hot_micros, Unit::Times);
        Ok(())
    }

    /// Records a load of reads among the first `among` documents. Returns the processor time of one read, in µs.
    async fn measure_reads(&mut self, store: &mut LargeStore, name: &str, among: u64) -> io::Result<f64> {
        let cluster = &store.cluster;
        let indexes = store.reads..u64::MAX;
        let before = cluster.usage()?;
        let run = load::run(cluster, IMPORTER, Work::Read { among }, CONNECTIONS, indexes, self.options.time).await?;
        let cpu_ms = cluster.usage_since(&before)?[IMPORTER].cpu_ms;
        store.reads += run.count();

        let micros = float(cpu_ms) * 1e3 / float(run.count());
        self.table.record(cluster.system(), name, run.per_second(), Unit::PerSecond);
        self.table.record(cluster.system(), &format!("{name}: processor time"), micros, Unit::Micros);
        Ok(micros)
    }

    /// Measures snapshots of the small collection on an otherwise empty server, and beside the large collection.
    ///
    /// The empty server is a separate one, so that no closed feed lingers during the import.
    async fn small_snapshots(&mut self, cluster: &Cluster) -> io::Result<()> {
        let empty = Cluster::start(&cluster.program, &self.options.dir, 1, Duration::ZERO).await?;
        create_small(&empty).await?;
        empty.wait_until_idle().await?;

        let scan = etcd_scan(cluster.system()).unwrap_or(Scan::Feed);
        for (name, cluster) in [(SMALL_ALONE, &empty), (SMALL_BESIDE, cluster)] {
            let start = Instant::now();
            let mut samples = Vec::new();
            while samples.is_empty() || (samples.len() < SNAPSHOTS_MAX && start.elapsed() < self.options.time) {
                samples.push(scan.run(cluster, IMPORTER, Collection::Small, SMALL_DOCUMENTS).await?);
            }
            self.table.record(cluster.system(), name, percentile_ms(&mut samples, 50), Unit::Millis);
        }
        Ok(())
    }

    async fn restart(&mut self, cluster: &mut Cluster) -> io::Result<()> {
        let system = cluster.system();
        let last = Collection::Large.document(self.options.documents - 1);

        let took = cluster.restart(IMPORTER, Signal::TERM, last).await?;
        self.table.record(system, "Start after a stop", took.as_secs_f64(), Unit::Seconds);
        cluster.wait_until_idle().await?;

        // The kill follows a burst at once, so that the server has something to recover.
        load::create(cluster, 0, CONNECTIONS, self.options.time / 10).await?;
        let took = cluster.restart(IMPORTER, Signal::KILL, last).await?;
        self.table.record(system, "Start after a kill", took.as_secs_f64(), Unit::Seconds);
        cluster.wait_until_idle().await?;
        self.record_memory(cluster, IMPORTER, "Memory after a restart").await?;
        self.check(cluster).await
    }

    async fn catch_up(&mut self, cluster: &mut Cluster) -> io::Result<()> {
        let took = cluster.grow().await?;
        let caught_up = Instant::now();
        cluster.wait_until_idle().await?;
        let system = cluster.system();
        self.table.record(system, "Catch-up of an empty server", took.as_secs_f64(), Unit::Seconds);
        let until_idle = took + caught_up.elapsed();
        self.table.record(system, "Catch-up, until both servers are idle", until_idle.as_secs_f64(), Unit::Seconds);
        self.record_memory(cluster, RECEIVER, "Memory after the catch-up").await?;
        self.check(cluster).await
    }

    async fn edit(&mut self, store: &mut LargeStore) -> io::Result<()> {
        let Options { documents, repetitions, time, .. } = *self.options;
        let cluster = &mut store.cluster;
        let work = Work::Edit { among: documents };
        // Each repetition gets at most its share of the documents, so that none is edited twice.
        let indexes = store.edits..store.edits + documents / repetitions;

        let writer = cluster.writer().await?;
        let before = cluster.usage()?;
        let mut run = load::run(cluster, writer, work, CONNECTIONS, indexes, time).await?;
        store.edits += run.count();
        cluster.agree().await?;
        cluster.wait_until_idle().await?;

        store.edit_costs.add(run.count(), writer, &cluster.usage_since(&before)?);
        run.record(&mut self.table, cluster.system(), &format!("Edits of random documents, {CONNECTIONS} connections"));
        cluster.check_samples(run.count(), |index| work.document(store.edits - 1 - index)).await
    }

    async fn record_memory(&mut self, cluster: &Cluster, server: usize, name: &str) -> io::Result<()> {
        // Allocators keep freed memory for a few seconds. A run with very short loads does not wait that long.
        tokio::time::sleep(MEMORY_SETTLES.min(self.options.time * 6)).await;
        let bytes = cluster.servers[server].process.resident_bytes()?;
        self.table.record(cluster.system(), name, float(bytes) / 1e6, Unit::Megabytes);
        Ok(())
    }

    async fn check(&self, cluster: &Cluster) -> io::Result<()> {
        cluster.check(Collection::Large, self.options.documents).await?;
        cluster.check(Collection::Small, SMALL_DOCUMENTS).await?;
        cluster.check(Collection::Writes, cluster.written).await
    }
}

/// The only scan that etcd has, or `None` for another system.
fn etcd_scan(system: System) -> Option<Scan> {
    match system {
        System::EtcdGateway => Some(Scan::Ranges),
        System::EtcdGrpc => Some(Scan::GrpcRanges),
        System::Knot | System::Redis => None,
    }
}

/// Writes single documents until `finished` is set, and returns the latency of each.
async fn write_until(client: &mut Client, finished: &Cell<bool>) -> io::Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    while !finished.get() {
        let sent = Instant::now();
        client.put(Collection::Writes.document(latencies.len() as u64), 0).await?;
        latencies.push(sent.elapsed());
        tokio::time::sleep(WRITE_PAUSE).await;
    }
    Ok(latencies)
}

async fn create_small(cluster: &Cluster) -> io::Result<()> {
    let mut client = cluster.connect(IMPORTER).await?;
    for number in 0..SMALL_DOCUMENTS {
        client.put(Collection::Small.document(number), 0).await?;
    }
    Ok(())
}
