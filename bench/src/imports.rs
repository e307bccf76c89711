//! The section `imports`: the imports that users run, beyond that of sorted new documents into one server.

use std::io;
use std::time::{Duration, Instant};

use knot_measure::number;

use crate::cluster::{Cluster, in_turn};
use crate::documents::{Collection, Document, scatter};
use crate::input::{Input, Order, Version};
use crate::knot;
use crate::options::Options;
use crate::report::{Table, Unit, float};
use crate::system::{Program, System};

/// Every imported document passes it.
const SCHEMA: &str = r#"{
    "type": "object",
    "required": ["active", "age", "city", "email", "name", "note"],
    "properties": {
        "active": {"type": "boolean"},
        "age": {"type": "integer", "minimum": 0},
        "city": {"enum": ["Perth", "Leeds", "Austin"]},
        "email": {"type": "string", "maxLength": 100},
        "name": {"type": "string"},
        "note": {"type": "string"}
    }
}"#;

/// Imports that go into one new cluster.
#[derive(Clone, Copy, Debug)]
enum Case {
    Shuffled,
    ThreeServers,
    Schema,
    /// The same file for the second time, and then a file that changes every document.
    Existing,
}

const CASES: [(Case, &str); 4] = [
    (Case::Shuffled, "shuffled keys"),
    (Case::ThreeServers, "three servers"),
    (Case::Schema, "a schema"),
    (Case::Existing, "existing documents"),
];

/// What all cases share.
struct Benchmark<'a> {
    options: &'a Options,
    table: Table,
    sorted: Input,
    shuffled: Input,
    changed: Input,
}

pub(crate) async fn run(options: &Options) -> io::Result<Table> {
    let input = |order, version| Input::write(&options.dir, options.documents, order, version);
    let mut benchmark = Benchmark {
        options,
        table: Table::new(format!("Imports of {} documents", number(float(options.documents))), options.verbose),
        sorted: input(Order::Sorted, Version::First)?,
        shuffled: input(Order::Shuffled, Version::First)?,
        changed: input(Order::Sorted, Version::Edited)?,
    };

    let mut programs: Vec<&Program> =
        options.programs.iter().filter(|program| program.system != System::Redis).collect();
    for (case, description) in CASES {
        benchmark.table.progress(description);
        for round in 0..options.large_repetitions {
            for program in in_turn(&mut programs, round) {
                let size = if matches!(case, Case::ThreeServers) { 3 } else { 1 };
                let mut cluster = Cluster::start(program, &options.dir, size, Duration::ZERO).await?;
                benchmark.run_case(case, &mut cluster).await.map_err(cluster.error_context())?;
            }
        }
    }
    Ok(benchmark.table)
}

impl Benchmark<'_> {
    async fn run_case(&mut self, case: Case, cluster: &mut Cluster) -> io::Result<()> {
        let table = &mut self.table;
        match case {
            Case::Shuffled => measure(table, "Shuffled keys", cluster, &self.shuffled).await?,
            Case::ThreeServers => measure(table, "Into three servers", cluster, &self.sorted).await?,
            Case::Schema => {
                // etcd has no schemas, so its figure is that of a plain import.
                if cluster.system() == System::Knot {
                    knot::set_schema(cluster.connect(0).await?.http()?, Collection::Large, SCHEMA).await?;
                }
                measure(table, "With a schema", cluster, &self.sorted).await?;
            }
            Case::Existing => {
                self.sorted.import(cluster).await?;
                cluster.wait_until_idle().await?;
                measure(table, "Repeated", cluster, &self.sorted).await?;
                measure(table, "Changing every document", cluster, &self.changed).await?;

                let count = self.options.documents;
                let edited = |index| Document { edited: true, ..Collection::Large.document(scatter(index, count)) };
                return cluster.check_samples(count, edited).await;
            }
        }
        cluster.check(Collection::Large, self.options.documents).await
    }
}

/// Records the rate until all servers hold the documents, and the processor time until they are idle again.
async fn measure(table: &mut Table, name: &str, cluster: &mut Cluster, input: &Input) -> io::Result<()> {
    let before = cluster.usage()?;
    let start = Instant::now();
    input.import(cluster).await?;
    cluster.agree().await?;
    let took = start.elapsed();

    cluster.wait_until_idle().await?;
    let cpu_ms: u64 = cluster.usage_since(&before)?.iter().map(|used| used.cpu_ms).sum();

    let documents = float(input.documents());
    table.record(cluster.system(), name, documents / took.as_secs_f64(), Unit::PerSecond);
    let micros = float(cpu_ms) * 1e3 / documents;
    table.record(cluster.system(), &format!("{name}: processor time per document"), micros, Unit::Micros);
    Ok(())
}
