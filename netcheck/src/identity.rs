//! What a server says about itself.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub id: String,
    /// Random per process. Tells a server from a copy of its data.
    pub boot: u64,
    pub name: String,
    pub cluster_name: String,
    /// `None` while the server is empty and can join any cluster.
    pub cluster_id: Option<String>,
    pub version: String,
    pub wire_min: u16,
    pub wire_max: u16,
    pub resources: Resources,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    pub descriptors: Option<Usage>,
    pub connections: Option<Usage>,
    pub tracked_connections: Option<Usage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub used: u64,
    pub limit: u64,
}

impl Resources {
    #[must_use]
    pub fn of_process() -> Self {
        Self { descriptors: descriptors(), connections: None, tracked_connections: tracked_connections() }
    }
}

impl Usage {
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.limit > 0 && self.used >= self.limit - self.limit / 10
    }
}

fn descriptors() -> Option<Usage> {
    const FOLDER: &str = "/proc/self/fd";
    // Since Linux 6.2, the folder's size is the count.
    let used = match fs::metadata(FOLDER).ok()?.len() {
        0 => fs::read_dir(FOLDER).ok()?.count() as u64,
        count => count,
    };
    Some(Usage { used, limit: getrlimit(Resource::Nofile).current? })
}

fn tracked_connections() -> Option<Usage> {
    let read =
        |name| fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}")).ok()?.trim().parse().ok();
    Some(Usage { used: read("count")?, limit: read("max")? })
}

pub(crate) fn system_unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis().try_into().unwrap_or(i64::MAX))
}
