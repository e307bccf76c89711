//! Scenario validation. Errors name the offending entry.

use std::fmt::Display;

use knot_engine::documents::{DocumentId, KEY_BYTES_MAX, is_label};

use super::{
    Action, Bounds, ClientSpec, DiskSpec, FORMAT, Fault, FaultKind, GROWING, LinkSpec, NetworkSpec, NodeSpec, Packets,
    Scenario, Target,
};

pub(super) const NODES_MAX: usize = 1_000;
/// How long after `quiet_at_ms` an operation may start.
const LATE_MAX_MS: u64 = 1_000;
pub(super) const LENGTH_MAX_MS: u64 = 7 * 24 * 60 * 60 * 1_000;
/// Operation ids must fit into a change's timestamp.
const OPERATIONS_MAX: u32 = 1 << 20;
/// The time of the first convergence check.
const SETTLES_MIN_MS: u64 = 3_000;
/// How often one fault may recur.
const TIMES_MAX: u64 = 10_000;
/// How many bits one fault may flip.
const BITS_MAX: u64 = 10_000;
/// The largest offset of a clock: just over a century.
const CLOCK_MAX_S: u64 = 3_200_000_000;
const DRIFT_MAX_PPM: u64 = 100_000;

/// The highest baseline one-way latency, including jitter. Probes time out above it.
const LATENCY_MAX_US: u64 = 600_000;
const LOSS_MAX_PER_MILLE: u64 = 500;
/// The highest delay that a fault may add.
const DELAY_MAX_MS: u64 = 60_000;
const COMMIT_MAX_MS: u64 = 5_000;
const NAME_BYTES_MAX: usize = 64;
/// The queue of a throttled server must hold one datagram.
const QUEUE_BYTES_MIN: u64 = 1_200;
/// The final audit issues two reads at once.
const WAITERS_MIN: usize = 2;
/// Longest retention: history has to expire while the cluster settles.
const HISTORY_MAX_MS: u64 = 30_000;

impl Scenario {
    /// Validates the scenario section by section, and returns the first problem.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.check_format_and_size()?;
        self.check_nodes()?;
        self.network.check().map_err(within("[network]"))?;
        self.check_links().map_err(within("[[network.links]]"))?;
        self.disk.check().map_err(within("[disk]"))?;
        self.bounds.check().map_err(within("[bounds]"))?;
        self.check_retention().map_err(within("[bounds]"))?;
        self.check_promises().map_err(within("[promises]"))?;

        for (index, fault) in self.faults.iter().enumerate() {
            self.check_fault(index, fault).map_err(within(format!("[[faults]] number {index}")))?;
        }
        self.check_operations()?;
        self.check_clients()
    }

    fn check_format_and_size(&self) -> Result<(), String> {
        if self.format != FORMAT {
            return Err(format!("format is {}; this version reads {FORMAT}", self.format));
        }
        let count = self.nodes.len();
        if !(2..=NODES_MAX).contains(&count) {
            return Err(format!("there are {count} [[nodes]]; a scenario has 2 to {NODES_MAX}"));
        }
        if self.quiet_at_ms > LENGTH_MAX_MS {
            return Err(format!("quiet_at_ms is {}; the maximum is {LENGTH_MAX_MS}", self.quiet_at_ms));
        }
        Ok(())
    }

    fn check_links(&self) -> Result<(), String> {
        let zones = self.zones();
        let latency_max_us = self.network.latency_max_us();
        self.network.links.iter().try_for_each(|link| link.check(&zones, latency_max_us))
    }

    fn check_promises(&self) -> Result<(), String> {
        if self.promises.settled_within_ms.is_some_and(|within_ms| within_ms < SETTLES_MIN_MS) {
            return Err(format!("settled_within_ms must be at least {SETTLES_MIN_MS}, the time of the first check"));
        }
        for (key, within_ms) in self.promises.each() {
            at_most(key, within_ms.unwrap_or_default(), LENGTH_MAX_MS)?;
        }
        Ok(())
    }

    fn check_retention(&self) -> Result<(), String> {
        let Some(history_ms) = self.bounds.history_ms else {
            if self.bounds.versions.is_some() || self.bounds.force_leave_after_ms.is_some() {
                return Err("versions and force_leave_after_ms need history_ms".to_owned());
            }
            return Ok(());
        };

        if !self.core.is_empty() || self.nodes.iter().any(|node| node.hostile) {
            return Err("history_ms cannot be combined with a core or a hostile server".to_owned());
        }
        at_most("versions", self.bounds.versions.unwrap_or_default().into(), OPERATIONS_MAX.into())?;
        at_most("history_ms", history_ms, HISTORY_MAX_MS)
    }

    fn check_node_exists(&self, node: usize) -> Result<(), String> {
        let count = self.nodes.len();
        if node < count { Ok(()) } else { Err(format!("there is no node {node}, only 0 to {}", count - 1)) }
    }

    fn check_nodes(&self) -> Result<(), String> {
        for node in &self.nodes {
            let name = &node.name;
            if self.nodes.iter().filter(|other| other.name == *name).count() > 1 {
                return Err(format!("two [[nodes]] are called {name:?}"));
            }
            self.check_node(node).map_err(within(format!("[[nodes]] {name:?}")))?;
        }
        self.core.iter().try_for_each(|&node| self.check_node_exists(node)).map_err(within("core"))
    }

    fn check_node(&self, node: &NodeSpec) -> Result<(), String> {
        if let Some(label) = [&node.name, &node.zone].into_iter().find(|label| !is_label(label, NAME_BYTES_MAX)) {
            return Err(format!(
                "{label:?} is not a valid name; use 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores"
            ));
        }
        if node.start_at_ms > self.quiet_at_ms {
            return Err(format!("it starts after quiet_at_ms, {}", self.quiet_at_ms));
        }
        at_most("clock_offset_s", node.clock_offset_s.unsigned_abs(), CLOCK_MAX_S)?;
        at_most("clock_drift_ppm", node.clock_drift_ppm.unsigned_abs(), DRIFT_MAX_PPM)
    }

    pub(super) fn check_fault(&self, index: usize, fault: &Fault) -> Result<(), String> {
        for node in fault.kind.nodes() {
            self.check_node_exists(node)?;
        }
        self.check_fault_times(fault)?;

        if matches!(fault.kind, FaultKind::Corrupt(_)) && !self.sealed {
            return Err("corruption is detected only in sealed datagrams: add sealed = true at the top".to_owned());
        }
        fault.kind.check()?;
        self.check_clone(index, fault)?;
        self.check_evict(fault)
    }

    pub(super) fn check_fault_times(&self, fault: &Fault) -> Result<(), String> {
        // With a core, only its servers are healed, so any fault may outlast `quiet_at_ms`.
        let may_be_permanent = matches!(fault.kind, FaultKind::Crash { .. } | FaultKind::Stop { .. });
        if fault.for_ms.is_none() && !may_be_permanent && self.core.is_empty() {
            return Err("for_ms is missing; only a crash or a stop may last for ever".to_owned());
        }
        if fault.ends_at_ms().unwrap_or(fault.at_ms) > self.quiet_at_ms && self.core.is_empty() {
            return Err(format!("it ends after quiet_at_ms, {}", self.quiet_at_ms));
        }

        at_most("times", fault.times, TIMES_MAX)?;
        at_most("every_ms", fault.every_ms, LENGTH_MAX_MS)?;
        if fault.every_ms > 0 && fault.for_ms.is_none_or(|lasting| lasting > fault.every_ms) {
            return Err("it recurs before it ends: for_ms must be at most every_ms".to_owned());
        }
        if fault.every_ms == 0 && fault.times > 1 {
            return Err("times requires every_ms".to_owned());
        }
        Ok(())
    }

    fn check_evict(&self, fault: &Fault) -> Result<(), String> {
        let FaultKind::Evict { node, by } = fault.kind else { return Ok(()) };
        if node == by {
            return Err("node and by must differ".to_owned());
        }
        if !self.core.is_empty() {
            return Err("evict cannot be combined with core".to_owned());
        }
        Ok(())
    }

    fn check_clone(&self, index: usize, fault: &Fault) -> Result<(), String> {
        let FaultKind::Clone { node, to } = fault.kind else { return Ok(()) };
        if node == to {
            return Err("node and to must differ".to_owned());
        }
        if self.nodes[node].zone != self.nodes[to].zone {
            return Err("both machines must be in one zone".to_owned());
        }
        if !self.core.is_empty() {
            return Err("clone cannot be combined with core".to_owned());
        }

        for (other_index, other) in self.faults.iter().enumerate() {
            if other_index != index && fault.contends_with(other) {
                return Err(format!("number {other_index} replaces one of these disks at the same time"));
            }
        }
        Ok(())
    }

    fn check_clients(&self) -> Result<(), String> {
        let mut drawn = 0;
        for (index, client) in self.clients.iter().enumerate() {
            self.check_client(client).map_err(within(format!("[[clients]] number {index}")))?;
            // The shortest gap between two requests is half of `every_ms`.
            drawn += 2 * self.quiet_at_ms / client.every_ms;
        }

        let operations = self.operations.len() as u64 + drawn;
        if operations > u64::from(OPERATIONS_MAX) {
            return Err(format!("that is about {operations} operations, and at most {OPERATIONS_MAX} are possible"));
        }

        if let Some(last_id) = self.operations.iter().map(|operation| operation.id).max()
            && u64::from(last_id) + drawn >= u64::from(OPERATIONS_MAX)
        {
            return Err(format!(
                "[[clients]] need up to {drawn} ids after {last_id}, and ids must be less than {OPERATIONS_MAX}"
            ));
        }
        Ok(())
    }

    fn check_client(&self, client: &ClientSpec) -> Result<(), String> {
        client.nodes.iter().try_for_each(|&node| self.check_node_exists(node))?;
        at_most("every_ms", client.every_ms, LENGTH_MAX_MS)?;
        at_most("key_bytes", client.key_bytes as u64, KEY_BYTES_MAX as u64)?;
        if client.every_ms == 0 || client.actions.is_empty() {
            return Err("every_ms must be at least 1, and actions must not be empty".to_owned());
        }

        let until_ms = client.until_ms.unwrap_or(self.quiet_at_ms);
        if client.from_ms > until_ms || until_ms > self.quiet_at_ms {
            return Err("expected from_ms <= until_ms <= quiet_at_ms".to_owned());
        }

        if let Some(zone) = &client.zone {
            check_zone(zone, &self.zones())?;
        }
        let target = Target { zone: client.zone.clone(), collection: client.collection.clone(), key: "k0".to_owned() };
        check_target(&target, &client.actions)
    }

    fn check_operations(&self) -> Result<(), String> {
        let mut ids = std::collections::BTreeSet::new();
        for operation in &self.operations {
            let what = format!("[[operations]] with id {}", operation.id);
            self.check_node_exists(operation.node).map_err(within(&what))?;
            check_target(&operation.target, &[operation.action]).map_err(within(&what))?;

            if !ids.insert(operation.id) {
                return Err(format!("{what}: duplicate id"));
            }
            if operation.id >= OPERATIONS_MAX {
                return Err(format!("{what}: id must be less than {OPERATIONS_MAX}"));
            }
            if operation.at_us > (self.quiet_at_ms + LATE_MAX_MS) * 1_000 {
                return Err(format!("{what}: at_us is over {LATE_MAX_MS} ms after quiet_at_ms, {}", self.quiet_at_ms));
            }
        }
        Ok(())
    }
}

impl NetworkSpec {
    /// The highest latency before jitter.
    fn latency_max_us(&self) -> u64 {
        (LATENCY_MAX_US * 100).checked_div(self.jitter_percent.saturating_add(100)).unwrap_or_default()
    }

    fn check(&self) -> Result<(), String> {
        at_most("near_us", self.near_us, self.latency_max_us())?;
        at_most("far_us", self.far_us, self.latency_max_us())?;
        at_most("loss_per_mille", self.loss_per_mille, LOSS_MAX_PER_MILLE)?;
        at_most("duplicate_per_mille", self.duplicate_per_mille, 1_000)?;
        at_most("reorder_per_mille", self.reorder_per_mille, 1_000)
    }
}

impl LinkSpec {
    fn check(&self, zones: &[&str], latency_max_us: u64) -> Result<(), String> {
        self.between.iter().try_for_each(|zone| check_zone(zone, zones))?;
        at_most("one_way_us", self.one_way_us, latency_max_us)?;
        at_most("back_us", self.back_us.unwrap_or_default(), latency_max_us)?;
        at_most("loss_per_mille", self.loss_per_mille, LOSS_MAX_PER_MILLE)?;
        if self.bytes_per_s == Some(0) { Err("bytes_per_s must be at least 1".to_owned()) } else { Ok(()) }
    }
}

impl DiskSpec {
    fn check(&self) -> Result<(), String> {
        at_most("commit_min_us", self.commit_min_us, COMMIT_MAX_MS * 1_000)?;
        at_most("commit_max_us", self.commit_max_us, COMMIT_MAX_MS * 1_000)
    }
}

impl Bounds {
    /// Smaller limits prevent all progress.
    fn check(&self) -> Result<(), String> {
        for (key, value, least) in [
            ("window_bytes", self.window_bytes, 1),
            ("persist_bytes", self.persist_bytes, 1),
            ("incoming_bytes", self.incoming_bytes, 1),
            ("serves_per_peer", self.serves_per_peer, 1),
            ("waiters", self.waiters, WAITERS_MIN),
        ] {
            if value < least {
                return Err(format!("{key} must be at least {least}"));
            }
        }
        Ok(())
    }
}

impl FaultKind {
    fn check(&self) -> Result<(), String> {
        if let Some([left, right]) = self.sides()
            && (left.is_empty() || right.is_empty() || left.iter().any(|node| right.contains(node)))
        {
            return Err("left and right must name at least one server each, and none on both sides".to_owned());
        }

        match *self {
            Self::Loss(Packets { per_mille, .. })
            | Self::Duplicate(Packets { per_mille, .. })
            | Self::Reorder(Packets { per_mille, .. })
            | Self::Corrupt(Packets { per_mille, .. }) => at_most("per_mille", per_mille, 1_000),
            Self::Gray { extra_ms, loss_per_mille, .. } => {
                at_most("extra_ms", extra_ms, DELAY_MAX_MS)?;
                at_most("loss_per_mille", loss_per_mille, 1_000)
            }
            Self::Lag { extra_ms, .. } => at_most("extra_ms", extra_ms, DELAY_MAX_MS),
            Self::SlowDisk { commit_ms, .. } => at_most("commit_ms", commit_ms, COMMIT_MAX_MS),
            Self::SlowCpu { event_us, .. } => at_most("event_us", event_us, DELAY_MAX_MS * 1_000),
            Self::Throttle { bytes_per_s: 0, .. } | Self::SlowReader { bytes_per_s: 0, .. } => {
                Err("bytes_per_s must be at least 1".to_owned())
            }
            Self::Throttle { queue_bytes: 0..QUEUE_BYTES_MIN, .. } => {
                Err(format!("queue_bytes must be at least {QUEUE_BYTES_MIN}, which holds any datagram"))
            }
            Self::CrashAtStorage { operation: 0, .. } => Err("operation must be at least 1, the first".to_owned()),
            Self::BitRot { bits: 0, .. } => Err("bits must be at least 1".to_owned()),
            Self::BitRot { bits, .. } => at_most("bits", bits, BITS_MAX),
            Self::Clock { offset_s, .. } => at_most("offset_s", offset_s.unsigned_abs(), CLOCK_MAX_S),
            Self::Partition { .. }
            | Self::DatagramsBlocked { .. }
            | Self::Throttle { .. }
            | Self::Mtu { .. }
            | Self::Reset { .. }
            | Self::HalfOpen { .. }
            | Self::StreamsStall { .. }
            | Self::SlowReader { .. }
            | Self::Crash { .. }
            | Self::CrashAtStorage { .. }
            | Self::Stop { .. }
            | Self::Restore { .. }
            | Self::DiskLost { .. }
            | Self::Clone { .. }
            | Self::Evict { .. }
            | Self::Pause { .. }
            | Self::FsyncFails { .. }
            | Self::ReadFails { .. }
            | Self::DiskFull { .. }
            | Self::MisdirectedWrite { .. } => Ok(()),
        }
    }
}

/// Prefixes an error with its entry.
fn within(entry: impl Display) -> impl FnOnce(String) -> String {
    move |why| format!("{entry}: {why}")
}

fn at_most(key: &str, value: u64, most: u64) -> Result<(), String> {
    if value <= most { Ok(()) } else { Err(format!("{key} must be at most {most}")) }
}

fn check_zone(zone: &str, zones: &[&str]) -> Result<(), String> {
    if zones.contains(&zone) {
        Ok(())
    } else {
        Err(format!("no server is in zone {zone:?}; there are {}", zones.join(", ")))
    }
}

fn check_target(target: &Target, actions: &[Action]) -> Result<(), String> {
    if target.only_grows() {
        let removal = actions.iter().find(|action| matches!(action, Action::Put | Action::Delete | Action::Patch));
        if let Some(action) = removal {
            return Err(format!("collections ending in {GROWING:?} are grow-only and do not allow {action:?}"));
        }
    }

    let id = DocumentId::new(target.scope(), &target.collection, &target.key);
    id.map(drop).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_need_room_after_the_highest_operation_id() {
        let text = r#"
            format = 1
            quiet_at_ms = 1000
            nodes = [{ name = "n0", zone = "gb" }, { name = "n1", zone = "gb" }]
            clients = [{ every_ms = 100, actions = ["put"] }]
            operations = [{ id = ID, at_us = 0, node = 0, action = "put", target = { collection = "c", key = "k" } }]
        "#;
        let is_valid = |id: &str| Scenario::from_toml(&text.replace("ID", id)).is_ok();
        assert_eq!(["1048555", "1048556", "1048575"].map(is_valid), [true, false, false]);
    }
}
