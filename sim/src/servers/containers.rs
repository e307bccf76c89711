//! A slow, occasionally failing container runtime.

use std::time::Duration;

use knot_server::spaces::agent::Here;
use knot_server::spaces::runtime::{Progress, RuntimeError, Start};
use knot_server::spaces::spec::ContainerSpec;
use knot_server::spaces::{Containers, Doing};
use knot_server::templates::Platform;

use super::host::now;
use crate::blackbox::{Findings, Runtimes};
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::primitives::shared::Shared;

const LIST_MS: u64 = 20;
const START_MS: u64 = 3_000;
const NO_IMAGE_PERMILLE: u64 = 50;
const ENDS_PERMILLE: u64 = 10;

#[derive(Clone, Debug)]
pub(super) struct SimContainers {
    pub(super) node: usize,
    pub(super) runtimes: Shared<Runtimes>,
    pub(super) findings: Shared<Findings>,
    pub(super) draw: Shared<Draw>,
}

impl SimContainers {
    async fn delay(&self, most_ms: u64) {
        let long = self.draw.get().between(0, most_ms);
        tokio::time::sleep(Duration::from_millis(long)).await;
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
            self.delay(LIST_MS).await;
            let ends = {
                let mut draw = self.draw.get();
                draw.chance(ENDS_PERMILLE).then(|| draw.index(usize::MAX))
            };
            let mut runtimes = self.runtimes.get();
            if let Some(at) = ends {
                runtimes.end(self.node, at, 1);
            }
            Ok(runtimes.list(self.node))
        })
    }

    fn prepare<'a>(
        &'a self,
        spec: &'a ContainerSpec,
        _progress: &'a mut (dyn FnMut(Progress) + Send),
    ) -> Doing<'a, ()> {
        Box::pin(async move {
            self.delay(START_MS).await;
            if self.draw.get().chance(NO_IMAGE_PERMILLE) {
                let (image, message) = (spec.image.clone(), "registry unavailable".to_owned());
                return Err(RuntimeError::NoImage { image, message });
            }
            Ok(())
        })
    }

    fn start<'a>(&'a self, start: Start<'a>) -> Doing<'a, String> {
        Box::pin(async move {
            let now = now();
            let now_ms = i64::try_from(now.as_micros() / 1_000).unwrap_or(i64::MAX);
            let (started, wrong) = self.runtimes.get().start(self.node, start.space_id, start.generation, now_ms);
            if let Some(wrong) = wrong {
                let mut findings = self.findings.get();
                // A server that lost data may repeat an old start.
                if wrong.is_never_excused || !findings.losses().iter().any(|loss| loss.node == self.node) {
                    findings.end_with(Invariant::Spaces, now, self.node, wrong.detail);
                }
            }
            self.delay(LIST_MS).await;
            started
        })
    }

    fn stop<'a>(&'a self, space_id: &'a str) -> Doing<'a, ()> {
        Box::pin(async move {
            self.delay(LIST_MS).await;
            self.runtimes.get().stop(self.node, space_id);
            Ok(())
        })
    }

    fn remove<'a>(&'a self, space_id: &'a str, with_volumes: bool) -> Doing<'a, ()> {
        Box::pin(async move {
            self.delay(LIST_MS).await;
            self.runtimes.get().remove(self.node, space_id, with_volumes);
            Ok(())
        })
    }
}
