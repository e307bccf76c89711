//! A slow, occasionally failing container runtime.

use std::time::Duration;

use knot_server::spaces::agent::Here;
use knot_server::spaces::runtime::{Progress, RuntimeError, Start};
use knot_server::spaces::spec::ContainerSpec;
use knot_server::spaces::{Containers, Doing};
use knot_server::templates::Platform;

use super::host::now;
use super::runtimes::Runtimes;
use crate::draw::Draw;
use crate::harness::{ContainerEvent, Findings};
use crate::primitives::shared::Shared;

/// The longest delay of any call but the pull of an image.
const CALL_MAX_MS: u64 = 20;
/// The longest time that the pull of an image takes.
const PULL_MAX_MS: u64 = 3_000;
const NO_IMAGE_PERMILLE: u64 = 50;
/// How often a container exits by itself just before the server lists the containers.
const ENDS_PERMILLE: u64 = 10;

/// One server's access to the shared [`Runtimes`].
#[derive(Clone, Debug)]
pub(super) struct SimContainers {
    pub(super) node: usize,
    pub(super) runtimes: Shared<Runtimes>,
    pub(super) findings: Shared<Findings>,
    pub(super) draw: Shared<Draw>,
}

impl SimContainers {
    async fn delay(&self, most_ms: u64) {
        let delay_ms = self.draw.lock().between(0, most_ms);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }

    fn record_start(&self, start: &Start<'_>) {
        let space_id = start.space_id.to_owned();
        let event = ContainerEvent { at: now(), node: self.node, space_id, generation: start.generation };
        self.findings.lock().starts.push(event);
    }

    /// Rarely lets a running container fail.
    fn maybe_exit_one(&self) {
        let mut draw = self.draw.lock();
        if draw.chance(ENDS_PERMILLE) {
            self.runtimes.lock().exit_one(self.node, draw.index(usize::MAX), 1);
        }
    }
}

impl Containers for SimContainers {
    fn platform(&self) -> Platform {
        Platform::Podman
    }

    fn name(&self) -> String {
        "Podman 0".to_owned()
    }

    fn list(&self) -> Doing<'_, Here> {
        Box::pin(async move {
            self.delay(CALL_MAX_MS).await;
            self.maybe_exit_one();
            let here = self.runtimes.lock().list(self.node);
            Ok(here)
        })
    }

    fn prepare<'a>(
        &'a self,
        spec: &'a ContainerSpec,
        _progress: &'a mut (dyn FnMut(Progress) + Send),
    ) -> Doing<'a, ()> {
        Box::pin(async move {
            self.delay(PULL_MAX_MS).await;
            if self.draw.lock().chance(NO_IMAGE_PERMILLE) {
                let image = spec.image.clone();
                let message = "registry unavailable".to_owned();
                return Err(RuntimeError::NoImage { image, message });
            }
            Ok(())
        })
    }

    fn start<'a>(&'a self, start: Start<'a>) -> Doing<'a, String> {
        Box::pin(async move {
            self.record_start(&start);
            let now_ms = i64::try_from(now().as_micros() / 1_000).unwrap_or(i64::MAX);
            let started = self.runtimes.lock().start(self.node, start.space_id, start.generation, now_ms);
            self.delay(CALL_MAX_MS).await;
            started
        })
    }

    fn stop<'a>(&'a self, space_id: &'a str) -> Doing<'a, ()> {
        Box::pin(async move {
            self.delay(CALL_MAX_MS).await;
            self.runtimes.lock().stop(self.node, space_id);
            Ok(())
        })
    }

    fn remove<'a>(&'a self, space_id: &'a str, with_volumes: bool) -> Doing<'a, ()> {
        Box::pin(async move {
            self.delay(CALL_MAX_MS).await;
            self.runtimes.lock().remove(self.node, space_id, with_volumes);
            Ok(())
        })
    }
}
