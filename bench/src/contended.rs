//! The section `contended`: clients on all three servers edit the same documents.
//!
//! A *group* is a set of documents and a kind of edit. Its *cases* differ in where the edits arrive and in what has
//! happened to the documents before. The first case of a group has one writer, and is the baseline of the others.
//!
//! A load consists of *rounds* of three edits. Many writers send theirs to one document at the same moment, and then
//! wait for each other. Otherwise they would drift apart, and rarely meet in a document.

mod edit;
mod ledger;

use std::io;
use std::time::{Duration, Instant};

use knot_measure::median;

use self::edit::{Edit, Operation};
use self::ledger::{CONFLICT_OWNERS, Ledger};
use crate::cluster::{Cluster, in_turn};
use crate::documents::mix;
use crate::knot::{self, Patch};
use crate::options::Options;
use crate::report::{Table, Unit, float};
use crate::system::{Client, Program, System};

const SERVERS: usize = 3;
/// knot stores the value of an edited document about two seconds later, and may seem idle until then.
const DEFERRED_WORK_WAIT: Duration = Duration::from_secs(3);

/// A set of documents and a kind of edit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group {
    pub(crate) name: &'static str,
    documents: u64,
    kilobytes: usize,
    operation: Operation,
}

pub(crate) const GROUPS: [Group; 4] = [
    Group { name: "10kB", documents: 60, kilobytes: 10, operation: Operation::SetField },
    Group { name: "100kB", documents: 20, kilobytes: 100, operation: Operation::SetField },
    Group { name: "append", documents: 60, kilobytes: 10, operation: Operation::Append },
    Group { name: "counter", documents: 1, kilobytes: 1, operation: Operation::Increment },
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    OneWriter,
    /// Each server has a writer.
    ThreeWriters,
    /// One writer edits documents that have an unresolved conflict in another field.
    Conflict,
    /// One writer edits documents that two servers have created with the same body.
    Twins,
}

/// The servers of one system in one case.
struct Testbed {
    cluster: Cluster,
    group: Group,
    case: Case,
    ledger: Ledger,
    /// The number of edits in all loads so far.
    edits: u64,
    loads: Vec<LoadFigures>,
}

/// The figures of one load.
struct LoadFigures {
    edits_per_second: f64,
    cpu_micros_per_edit: f64,
    requests_per_edit: f64,
}

pub(crate) async fn run(options: &Options) -> io::Result<Table> {
    let mut table = Table::new("Contended documents on three servers".to_owned(), options.verbose);
    for group in &options.groups {
        let mut baselines_micros = Vec::new();
        for case in group.cases() {
            let name = format!("`{}/{}`", group.name, case.name());
            table.progress(&name);
            let testbeds = measure(options, *group, *case).await?;

            if *case == Case::OneWriter {
                baselines_micros = testbeds.iter().map(Testbed::median_cpu_micros).collect();
            }
            for (testbed, baseline_micros) in testbeds.iter().zip(&baselines_micros) {
                testbed.record(&mut table, &name, *baseline_micros);
            }
        }
    }
    Ok(table)
}

/// Runs all loads of one case, on new servers.
async fn measure(options: &Options, group: Group, case: Case) -> io::Result<Vec<Testbed>> {
    let mut testbeds = Vec::new();
    for program in options.programs.iter().filter(|program| matches!(program.system, System::Knot | System::EtcdGrpc)) {
        testbeds.push(Testbed::start(options, program, group, case).await?);
    }

    for repetition in 0..options.repetitions {
        for testbed in in_turn(&mut testbeds, repetition) {
            testbed.run_load(options.time).await.map_err(testbed.cluster.error_context())?;
        }
    }

    // A check between the loads would do a part of their work, because a read opens the document.
    for testbed in &testbeds {
        testbed.check().await.map_err(testbed.cluster.error_context())?;
    }
    Ok(testbeds)
}

impl Group {
    fn cases(self) -> &'static [Case] {
        match self.operation {
            Operation::SetField => &[Case::OneWriter, Case::ThreeWriters, Case::Conflict, Case::Twins],
            Operation::Append | Operation::Increment => &[Case::OneWriter, Case::ThreeWriters],
        }
    }
}

impl Case {
    fn name(self) -> &'static str {
        match self {
            Self::OneWriter => "one-writer",
            Self::ThreeWriters => "three-writers",
            Self::Conflict => "conflict",
            Self::Twins => "twins",
        }
    }
}

impl Testbed {
    async fn start(options: &Options, program: &Program, group: Group, case: Case) -> io::Result<Self> {
        let cluster = Cluster::start(program, &options.dir, SERVERS, Duration::ZERO).await?;
        let ledger = Ledger::new(group.kilobytes);
        let mut testbed = Self { cluster, group, case, ledger, edits: 0, loads: Vec::new() };
        testbed.fill().await.map_err(testbed.cluster.error_context())?;
        Ok(testbed)
    }

    /// Creates the documents. etcd can have neither conflicts nor twins, so its documents are always ordinary.
    async fn fill(&mut self) -> io::Result<()> {
        match (self.cluster.system(), self.case) {
            (System::Knot, Case::Twins) => self.diverge(Self::create_documents).await?,
            (System::Knot, Case::Conflict) => {
                self.create_documents(0).await?;
                self.cluster.agree().await?;
                self.diverge(Self::set_owners).await?;
            }
            _ => self.create_documents(0).await?,
        }
        self.wait_until_quiet().await
    }

    /// Calls `write` for the first two servers, while each is the only one that runs.
    async fn diverge(&mut self, write: impl AsyncFn(&Self, usize) -> io::Result<()>) -> io::Result<()> {
        self.cluster.stop(2).await?;
        self.cluster.stop(1).await?;
        write(self, 0).await?;

        self.cluster.stop(0).await?;
        self.cluster.resume(1).await?;
        write(self, 1).await?;

        self.cluster.resume(0).await?;
        self.cluster.resume(2).await
    }

    async fn create_documents(&self, server: usize) -> io::Result<()> {
        let mut client = self.cluster.connect(server).await?;
        for document in 0..self.group.documents {
            client.create(&document_name(document), self.ledger.body()).await?;
        }
        Ok(())
    }

    async fn set_owners(&self, server: usize) -> io::Result<()> {
        let mut client = self.cluster.connect(server).await?;
        let patch = Patch::Merge(format!(r#"{{"owner":"{}"}}"#, CONFLICT_OWNERS[server]));
        for document in 0..self.group.documents {
            knot::update(client.http()?, &document_name(document), "", Some(&patch)).await?;
        }
        Ok(())
    }

    async fn run_load(&mut self, time: Duration) -> io::Result<()> {
        let writer = self.cluster.writer().await?;
        let mut clients = [
            self.cluster.connect(writer).await?,
            self.cluster.connect((writer + 1) % SERVERS).await?,
            self.cluster.connect((writer + 2) % SERVERS).await?,
        ];
        let edits_before = self.edits;
        let usage_before = self.cluster.usage()?;

        let start = Instant::now();
        let mut requests = 0;
        while requests == 0 || start.elapsed() < time {
            requests += self.run_round(&mut clients).await?;
        }
        let took = start.elapsed();
        self.wait_until_quiet().await?;

        let edits = float(self.edits - edits_before);
        let cpu_ms = self.cluster.usage_since(&usage_before)?.iter().map(|used| used.cpu_ms).sum();
        self.loads.push(LoadFigures {
            edits_per_second: edits / took.as_secs_f64(),
            cpu_micros_per_edit: float(cpu_ms) * 1e3 / edits,
            requests_per_edit: float(requests) / edits,
        });
        Ok(())
    }

    /// Makes three edits, and returns how many requests they took.
    async fn run_round(&mut self, clients: &mut [Client; SERVERS]) -> io::Result<u64> {
        let [first, second, third] = clients;
        if self.case == Case::ThreeWriters {
            let document = self.random_document();
            let edits = [0, 1, 2].map(|field| self.next_edit(document, field));
            let requests = tokio::try_join!(edits[0].send(first), edits[1].send(second), edits[2].send(third))?;
            return Ok(requests.0 + requests.1 + requests.2);
        }

        let mut requests = 0;
        for field in 0..SERVERS {
            requests += self.next_edit(self.random_document(), field).send(first).await?;
        }
        Ok(requests)
    }

    fn random_document(&self) -> u64 {
        mix(self.edits) % self.group.documents
    }

    fn next_edit(&mut self, document: u64, field: usize) -> Edit {
        self.edits += 1;
        let edit = Edit { document, operation: self.group.operation, field, number: self.edits };
        self.ledger.add(edit);
        edit
    }

    async fn wait_until_quiet(&mut self) -> io::Result<()> {
        self.cluster.agree().await?;
        if self.cluster.system() == System::Knot {
            tokio::time::sleep(DEFERRED_WORK_WAIT).await;
        }
        self.cluster.wait_until_idle().await
    }

    /// Checks every document on every server.
    async fn check(&self) -> io::Result<()> {
        let has_conflict = self.cluster.system() == System::Knot && self.case == Case::Conflict;
        let expected_conflicts: &[&str] = if has_conflict { &["/owner"] } else { &[] };
        let mut clients = Vec::new();
        for server in 0..SERVERS {
            clients.push(self.cluster.connect(server).await?);
        }

        for document in 0..self.group.documents {
            let name = document_name(document);
            let mut copies = Vec::new();
            for client in &mut clients {
                copies.push(serde_json::from_slice(&client.read(&name).await?)?);
                if let Client::Knot(connection) = client {
                    knot::check_conflicts(connection, &name, expected_conflicts).await?;
                }
            }
            self.ledger.check(document, &copies, has_conflict)?;
        }
        Ok(())
    }

    fn median_cpu_micros(&self) -> f64 {
        let micros: Vec<f64> = self.loads.iter().map(|load| load.cpu_micros_per_edit).collect();
        median(&micros).unwrap_or_default()
    }

    fn record(&self, table: &mut Table, name: &str, baseline_micros: f64) {
        let system = self.cluster.system();
        let mut record = |row: &str, value, unit| table.record(system, &format!("{name}: {row}"), value, unit);
        for load in &self.loads {
            record("edits", load.edits_per_second, Unit::PerSecond);
            record("processor time per edit", load.cpu_micros_per_edit, Unit::Micros);
            if self.case != Case::OneWriter {
                record("multiple of one writer's cost", load.cpu_micros_per_edit / baseline_micros, Unit::Times);
            }
            if self.case == Case::ThreeWriters {
                record("requests per edit", load.requests_per_edit, Unit::Times);
            }
        }
    }
}

fn document_name(document: u64) -> String {
    format!("contended/k{document}")
}
