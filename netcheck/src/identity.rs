//! What a server says about itself.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::os::{descriptors, tracked_connections};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub id: String,
    /// Random per process. Tells a server from a copy of its data. 0 if unknown.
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

pub(crate) fn system_unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis().try_into().unwrap_or(i64::MAX))
}
