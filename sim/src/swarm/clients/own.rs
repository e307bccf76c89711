//! The public API with which a program runs its own workloads in the swarm.

use std::fmt;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;

use super::Client;
use crate::draw::Draw;
use crate::harness::{Answer, Request};
use crate::primitives::shared::Shared;
use crate::swarm::history::WorkloadResult;

/// Clients that send HTTP requests, and their checker. Each run has a value of its own, which can remember what the
/// clients did.
pub trait HttpWorkload: 'static {
    /// Names the workload in a failure.
    const NAME: &'static str;
    /// The global collections that it writes. Leaves sync them, and the run waits until all machines agree on them.
    const COLLECTIONS: &'static [&'static str];

    /// Sends requests while the faults last. It must return soon after [`RunningCluster::is_quiet`].
    fn run(&self, cluster: &RunningCluster) -> impl Future<Output = Result<(), String>>;

    /// Runs once all machines are in sync. An error, here or in [`HttpWorkload::run`], fails the seed.
    fn check(&self, cluster: &RunningCluster) -> impl Future<Output = Result<(), String>>;
}

/// The machines of one run, which have the numbers from 0 on. Take all time and randomness from here, or a seed does
/// not repeat.
pub struct RunningCluster {
    client: Client,
    draw: Shared<Draw>,
}

/// A machine's response.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// A string if the body is not JSON.
    pub body: Value,
    answer: Answer,
}

/// The boxed future of [`HttpWorkload::run`] or [`HttpWorkload::check`].
type WorkloadFuture<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + 'a>>;

/// An [`HttpWorkload`] as a trait object, so that one run can have workloads of several types.
pub(crate) trait DynWorkload {
    fn name(&self) -> &'static str;
    fn run<'a>(&'a self, cluster: &'a RunningCluster) -> WorkloadFuture<'a>;
    fn check<'a>(&'a self, cluster: &'a RunningCluster) -> WorkloadFuture<'a>;
}

impl<W: HttpWorkload> DynWorkload for W {
    fn name(&self) -> &'static str {
        W::NAME
    }

    fn run<'a>(&'a self, cluster: &'a RunningCluster) -> WorkloadFuture<'a> {
        Box::pin(HttpWorkload::run(self, cluster))
    }

    fn check<'a>(&'a self, cluster: &'a RunningCluster) -> WorkloadFuture<'a> {
        Box::pin(HttpWorkload::check(self, cluster))
    }
}

impl RunningCluster {
    /// The number of servers and leaves.
    #[must_use]
    pub fn machines(&self) -> usize {
        self.client.swarm.machines().end
    }

    /// Whether the machine is a leaf.
    #[must_use]
    pub fn is_leaf(&self, machine: usize) -> bool {
        self.client.swarm.leaves().any(|leaf| leaf == machine)
    }

    /// The simulated time since the start.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.client.now().since(Instant::ZERO)
    }

    /// Whether the faults have ended.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.client.now() >= self.client.swarm.scenario.quiet_at()
    }

    /// A number below `count`, which must not be 0. It depends only on the seed.
    #[must_use]
    pub fn random(&self, count: usize) -> usize {
        self.draw.lock().index(count)
    }

    /// Waits in simulated time.
    pub async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// Whether a fault has taken from the machine what it stored at this time.
    #[must_use]
    pub fn has_lost(&self, machine: usize, stored_at: Duration) -> bool {
        let findings = self.client.findings.lock();
        findings.losses().iter().any(|loss| loss.covers(machine, Instant::ZERO + stored_at))
    }

    /// Sends a request with the admin token, unless `headers` has `authorization`. A body of null is left out.
    ///
    /// # Errors
    /// If no whole response arrives within 10 s. A write may then have been applied.
    pub async fn send(
        &self,
        machine: usize,
        (method, path): (&'static str, &str),
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Result<Response, String> {
        if machine >= self.machines() {
            return Err(format!("there is no machine {machine}"));
        }

        let mut request = if body.is_null() { Request::empty(method, path) } else { Request::json(method, path, body) };
        for (name, value) in headers {
            request = match value.strip_prefix("Bearer ") {
                Some(token) if name.eq_ignore_ascii_case("authorization") => request.by(token),
                Some(_) | None => request.with(name, value),
            };
        }

        let mut answer = self.client.ask(machine, &request).await?;
        Ok(Response { status: answer.status, body: answer.body.take(), answer })
    }

    /// The body of a successful GET.
    ///
    /// # Errors
    /// If there is no response, or it has another status.
    pub async fn get(&self, machine: usize, path: &str) -> Result<Value, String> {
        match self.send(machine, ("GET", path), &[], &Value::Null).await? {
            Response { status: 200, body, .. } => Ok(body),
            Response { status, body, .. } => Err(format!("{path}: {status} {body}")),
        }
    }

    /// `stream` names the random stream of [`RunningCluster::random`].
    fn new(client: &Client, stream: &str) -> Self {
        Self { client: client.clone(), draw: Shared::new(Draw::new(client.swarm.scenario.seed, stream)) }
    }
}

impl fmt::Debug for RunningCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningCluster").field("machines", &self.machines()).finish_non_exhaustive()
    }
}

impl Response {
    /// The value of a header, such as `knot-causal`.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.answer.header(name)
    }
}

/// Runs the workloads concurrently, and returns their results in the order in which they end.
pub(super) async fn run_all(client: &Client, workloads: &[Box<dyn DynWorkload>]) -> Vec<WorkloadResult> {
    let clusters: Vec<RunningCluster> =
        workloads.iter().map(|workload| RunningCluster::new(client, workload.name())).collect();
    let mut running: Vec<_> =
        workloads.iter().zip(&clusters).map(|(workload, cluster)| (workload.name(), workload.run(cluster))).collect();

    // The futures borrow their clusters and need not be `Send`, so this task polls them itself.
    let mut results = Vec::new();
    std::future::poll_fn(|cx| {
        running.retain_mut(|&mut (name, ref mut run)| {
            let Poll::Ready(result) = run.as_mut().poll(cx) else { return true };
            results.push(WorkloadResult { name, result });
            false
        });
        if running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    results
}

/// Runs the check of each workload in turn, and adds its result to `results`.
pub(super) async fn check_all(client: &Client, workloads: &[Box<dyn DynWorkload>], results: &mut Vec<WorkloadResult>) {
    for workload in workloads {
        let result = workload.check(&RunningCluster::new(client, "checks")).await;
        results.push(WorkloadResult { name: workload.name(), result });
    }
}
