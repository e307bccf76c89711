//! The interface to a real or simulated container runtime.
//!
//! A *generation* numbers one start of a space. Each container belongs to one generation.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use super::agent::Here;
use super::nomad::Nomad;
use super::notes::{Published, Remains};
use super::runtime::{Progress, Runtime, RuntimeError, Start};
use super::spec::{ContainerSpec, Options};
use crate::templates::Platform;

/// A pending call to the runtime.
pub type Doing<'a, T> = Pin<Box<dyn Future<Output = Result<T, RuntimeError>> + Send + 'a>>;

/// A container runtime or a scheduler. The calls for one space are sequential.
pub trait Containers: fmt::Debug + Send + Sync {
    /// Docker or Podman, for matching against a template's platform.
    fn platform(&self) -> Platform;

    /// The runtime's name and version, such as `Podman 4.3.1`.
    fn name(&self) -> String;

    /// The containers and volumes that belong to this server.
    fn list(&self) -> Doing<'_, Here>;

    /// Pulls the image, which may be slow.
    fn prepare<'a>(&'a self, spec: &'a ContainerSpec, progress: &'a mut (dyn FnMut(Progress) + Send)) -> Doing<'a, ()>;

    /// Starts a generation of a space and returns the container id. A repeated call finds the same container.
    fn start<'a>(&'a self, start: Start<'a>) -> Doing<'a, String>;

    /// Stops the space's containers and keeps them. Succeeds if there are none.
    fn stop<'a>(&'a self, space_id: &'a str) -> Doing<'a, ()>;

    /// Stops and removes the space's containers, and with `with_volumes` its named volumes. Succeeds if there are none.
    fn remove<'a>(&'a self, space_id: &'a str, with_volumes: bool) -> Doing<'a, ()>;

    /// As [`Containers::start`], with the rest of the job's settings. The default ignores them.
    fn start_with<'a>(&'a self, start: Start<'a>, _options: &'a Options) -> Doing<'a, String> {
        self.start(start)
    }

    /// The ports that a container publishes. The default knows none.
    fn published<'a>(&'a self, _container_id: &'a str) -> Doing<'a, Vec<Published>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Why a container has exited, and its last lines. The default knows neither.
    fn remains<'a>(&'a self, _container_id: &'a str) -> Doing<'a, Remains> {
        Box::pin(async { Ok(Remains::default()) })
    }

    /// The real runtime, through which users get inside containers. `None` for a simulated one.
    fn runtime(&self) -> Option<&Runtime> {
        None
    }

    /// The Nomad client, through which users get inside tasks. `None` for any other runtime.
    #[doc(hidden)]
    fn nomad(&self) -> Option<&Nomad> {
        None
    }
}

impl Containers for Runtime {
    fn platform(&self) -> Platform {
        Self::platform(self)
    }

    fn name(&self) -> String {
        Self::name(self)
    }

    fn list(&self) -> Doing<'_, Here> {
        Box::pin(Self::list(self))
    }

    fn prepare<'a>(&'a self, spec: &'a ContainerSpec, progress: &'a mut (dyn FnMut(Progress) + Send)) -> Doing<'a, ()> {
        Box::pin(Self::prepare(self, spec, progress))
    }

    fn start<'a>(&'a self, start: Start<'a>) -> Doing<'a, String> {
        Box::pin(async move { Self::start(self, start, &mut |_| ()).await })
    }

    fn stop<'a>(&'a self, space_id: &'a str) -> Doing<'a, ()> {
        Box::pin(Self::stop(self, space_id))
    }

    fn remove<'a>(&'a self, space_id: &'a str, with_volumes: bool) -> Doing<'a, ()> {
        Box::pin(Self::remove(self, space_id, with_volumes))
    }

    fn start_with<'a>(&'a self, start: Start<'a>, options: &'a Options) -> Doing<'a, String> {
        Box::pin(async move { self.launch(start, options, &mut |_| ()).await })
    }

    fn published<'a>(&'a self, container_id: &'a str) -> Doing<'a, Vec<Published>> {
        Box::pin(Self::published(self, container_id))
    }

    fn remains<'a>(&'a self, container_id: &'a str) -> Doing<'a, Remains> {
        Box::pin(Self::remains(self, container_id))
    }

    fn runtime(&self) -> Option<&Runtime> {
        Some(self)
    }
}

/// Whether this server can run spaces.
#[derive(Clone, Debug, Default)]
pub enum Hosting {
    /// Disabled, or not probed yet.
    #[default]
    Not,
    /// No runtime, with the reason.
    Without(String),
    /// This runtime has been found.
    On(Arc<dyn Containers>),
}

impl Hosting {
    /// The platform of the runtime; `None` without a runtime.
    #[must_use]
    pub fn platform(&self) -> Option<Platform> {
        match self {
            Self::On(containers) => Some(containers.platform()),
            Self::Not | Self::Without(_) => None,
        }
    }
}
