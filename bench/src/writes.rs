//! The sections `writes` and `zones`: durable writes of new documents to a cluster.
//!
//! `w` is the number of other servers that must hold a write before knot responds. A *load* is one timed run of writes.

use std::io;
use std::time::{Duration, Instant};

use knot_measure::millis;

use crate::cluster::{Cluster, in_turn};
use crate::documents::Collection;
use crate::load::{self, CONNECTIONS, Costs};
use crate::options::Options;
use crate::report::{Table, Unit, percentile_ms};
use crate::system::System;
use crate::visible::Subscribers;

/// The shape of a cluster.
#[derive(Debug)]
pub(crate) struct Layout {
    title: &'static str,
    servers: usize,
    /// The time of one way between any two servers.
    delay: Duration,
    /// The values of `w` to measure. The last one makes a majority.
    replicas: &'static [u64],
}

pub(crate) const NEAR: Layout = Layout { title: "Three servers", servers: 3, delay: Duration::ZERO, replicas: &[0, 1] };
pub(crate) const ZONES: Layout =
    Layout { title: "Five servers, 40 ms apart", servers: 5, delay: Duration::from_millis(40), replicas: &[0, 1, 2] };

pub(crate) async fn run(options: &Options, layout: &Layout) -> io::Result<Table> {
    let mut table = Table::new(layout.title.to_owned(), options.verbose);

    table.progress("start");
    let mut clusters = Vec::new();
    // Redis never waits for its replicas here, so a delay would tell nothing about it.
    for program in options.programs.iter().filter(|program| program.system != System::Redis || layout.delay.is_zero()) {
        let cluster = Cluster::start(program, &options.dir, layout.servers, layout.delay).await?;
        clusters.push((cluster, Costs::default()));
    }
    for (cluster, _) in &mut clusters {
        warm_up(cluster, options.time / 2).await.map_err(cluster.error_context())?;
    }

    for connections in [1, CONNECTIONS] {
        table.progress(&row_name(connections, 0).to_lowercase());
        for repetition in 0..options.repetitions {
            for (cluster, costs) in in_turn(&mut clusters, repetition) {
                layout
                    .write(&mut table, cluster, costs, connections, options.time)
                    .await
                    .map_err(cluster.error_context())?;
            }
        }
    }
    for (cluster, costs) in &clusters {
        costs.record(&mut table, cluster.system(), "new document");
    }

    table.progress("time until visible");
    let mut subscribed = Vec::new();
    for (cluster, _) in clusters.iter_mut().filter(|(cluster, _)| cluster.system().can_watch()) {
        let subscribers = Subscribers::open(cluster).await.map_err(cluster.error_context())?;
        subscribed.push((subscribers, cluster));
    }
    for repetition in 0..options.repetitions {
        for (subscribers, cluster) in in_turn(&mut subscribed, repetition) {
            layout
                .propagate(&mut table, cluster, subscribers, options.time / 2)
                .await
                .map_err(cluster.error_context())?;
        }
    }
    Ok(table)
}

impl Layout {
    /// Runs one repetition of the loads with this many connections.
    async fn write(
        &self,
        table: &mut Table,
        cluster: &mut Cluster,
        costs: &mut Costs,
        connections: usize,
        time: Duration,
    ) -> io::Result<()> {
        let system = cluster.system();
        for rows in self.rows_of_each_load(system) {
            let replicas = rows[0];
            let writer = cluster.writer().await?;
            let before = cluster.usage()?;
            let mut run = load::create(cluster, replicas, connections, time).await?;

            let ended = Instant::now();
            cluster.agree().await?;
            let lag = ended.elapsed();
            cluster.wait_until_idle().await?;

            // A write that waits for another server takes at least one round trip.
            if replicas > 0 || system.is_etcd() {
                check_delayed(&run.latencies, self.delay * 2)?;
            }

            for replicas in rows {
                run.record(table, system, &row_name(connections, *replicas));
                if connections == CONNECTIONS && *replicas == 0 {
                    let lag_row = format!("{}: replicas in sync after", row_name(connections, 0));
                    table.record(system, &lag_row, millis(lag), Unit::Millis);
                    costs.add(run.count(), writer, &cluster.usage_since(&before)?);
                }
            }
            cluster.check(Collection::Writes, cluster.written).await?;
        }
        Ok(())
    }

    /// For each load that `system` runs, the values of `w` into whose rows its figures go.
    fn rows_of_each_load(&self, system: System) -> Vec<&'static [u64]> {
        match system {
            System::Knot => self.replicas.chunks(1).collect(),
            // etcd has only one mode, so one load fills all rows.
            System::EtcdGateway | System::EtcdGrpc => vec![self.replicas],
            // Redis compares only with a write without `w`.
            System::Redis => vec![&[0]],
        }
    }

    /// Measures how long a write takes to become visible on all servers.
    async fn propagate(
        &self,
        table: &mut Table,
        cluster: &mut Cluster,
        subscribers: &mut Subscribers,
        time: Duration,
    ) -> io::Result<()> {
        cluster.wait_until_idle().await?;
        let mut samples = subscribers.measure(cluster, time).await?;
        check_delayed(&samples, self.delay)?;
        table.record(cluster.system(), "Visible on all servers: median", percentile_ms(&mut samples, 50), Unit::Millis);
        cluster.agree().await?;
        cluster.check(Collection::Writes, cluster.written).await
    }
}

/// Runs a load that is not measured. It waits for all replicas, which ensures that the servers are connected.
async fn warm_up(cluster: &mut Cluster, time: Duration) -> io::Result<()> {
    load::create(cluster, cluster.servers.len() as u64 - 1, CONNECTIONS, time).await?;
    cluster.agree().await?;
    cluster.wait_until_idle().await
}

fn row_name(connections: usize, replicas: u64) -> String {
    let plural = if connections == 1 { "" } else { "s" };
    let wait = if replicas == 0 { String::new() } else { format!(", `w={replicas}`") };
    format!("Writes, {connections} connection{plural}{wait}")
}

/// Fails on a sample below `least`, which means that a server bypassed the proxy, or did not wait for its replicas.
fn check_delayed(samples: &[Duration], least: Duration) -> io::Result<()> {
    match samples.iter().find(|sample| **sample < least) {
        Some(sample) => {
            Err(io::Error::other(format!("a write took {sample:?}, but the network alone takes {least:?}")))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_is_faster_than_the_network_fails_the_run() {
        let samples = [81, 79, 90].map(Duration::from_millis);
        assert!(check_delayed(&samples, Duration::from_millis(80)).is_err());
        assert!(check_delayed(&samples, Duration::from_millis(79)).is_ok());
    }
}
