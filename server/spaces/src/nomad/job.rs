//! The definition of a job, in the JSON of Nomad's API.

use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::runtime::{STOP_GRACE, is_init_system, object};
use crate::spec::{ContainerSpec, Options};
use crate::templates::{Bind, PortRule, Protocol};

/// Nomad publishes each port for both protocols. The label remembers which one the template meant.
pub(super) const UDP_LABEL: &str = "udp";
const NAME: &str = "space";
/// Nomad has no task without a memory limit, and its own default of 300 MiB is too little for a compiler.
const MEMORY_BYTES: i64 = 1 << 30;
/// Nomad reserves processor time in MHz.
const MHZ_A_CORE: i64 = 1_000;
/// A space without volumes waits this long for a silent node, which is enough for an upgrade of its agent.
const MOVABLE_WAIT: Duration = Duration::from_mins(2);
/// A space with volumes waits for ever, but Nomad needs a number.
const PINNED_WAIT: Duration = Duration::from_hours(20 * 365 * 24);

/// A job for Nomad's Docker driver. Nomad replaces it when its node is lost or drained, but not after it has exited.
pub(super) fn from_container(spec: &ContainerSpec, options: &Options) -> Result<Value, String> {
    let ports = Ports::new(spec, options)?;
    let environment = environment(spec)?;
    let (paths, named): (Vec<&Bind>, Vec<&Bind>) = spec.binds.iter().partition(|bind| bind.source.starts_with('/'));

    let task = object([
        ("Name", json!(NAME)),
        ("Driver", json!("docker")),
        ("User", json!(options.user)),
        ("Config", literal(driver_config(spec, options, &paths, &ports.labels))),
        ("Env", environment.into()),
        ("VolumeMounts", named.iter().copied().map(volume_mount).collect()),
        ("KillSignal", json!(options.stop_signal)),
        ("KillTimeout", json!(STOP_GRACE.as_secs() * 1_000_000_000)),
        ("Resources", resources(spec)),
    ]);

    let group = object([
        ("Name", json!(NAME)),
        ("Tasks", json!([task])),
        ("Volumes", named.iter().map(|bind| (bind.source.clone(), volume_request(bind))).collect()),
        ("Networks", json!([{"ReservedPorts": ports.reserved, "DynamicPorts": ports.dynamic}])),
        ("RestartPolicy", json!({"Attempts": 0, "Mode": "fail"})),
        ("ReschedulePolicy", json!({"Attempts": 0, "Unlimited": false})),
        ("Update", json!({"MaxParallel": 0})),
    ]);
    Ok(json!({"Type": "service", "TaskGroups": [group]}))
}

/// The ports that a job publishes.
#[derive(Default)]
struct Ports {
    /// The ports whose number on the node the template has fixed.
    reserved: Vec<Value>,
    /// The ports whose number Nomad chooses.
    dynamic: Vec<Value>,
    /// The names by which the driver refers to both kinds.
    labels: Vec<String>,
}

impl Ports {
    fn new(spec: &ContainerSpec, options: &Options) -> Result<Self, String> {
        let mut ports = Self::default();
        for rule in spec.ports.iter().map(PortRule::from).chain(options.ports.iter().cloned()) {
            let protocol = if rule.protocol == Protocol::Udp { UDP_LABEL } else { "tcp" };
            let label = format!("{protocol}{}", ports.labels.len());

            if let Some(port) = rule.as_mapping() {
                ports.reserved.push(json!({"Label": label, "Value": port.host, "To": port.container}));
            } else if rule.ip.is_none() && rule.host.is_none() {
                ports.dynamic.push(json!({"Label": label, "To": rule.container}));
            } else {
                return Err(format!("Nomad cannot publish {rule}: write the port without an address or a range"));
            }
            ports.labels.push(label);
        }
        Ok(ports)
    }
}

fn environment(spec: &ContainerSpec) -> Result<Map<String, Value>, String> {
    let mut environment = Map::new();
    for (name, value) in spec.environment.iter().filter_map(|entry| entry.split_once('=')) {
        if value.contains("${") || name.contains("${") {
            return Err(format!("Nomad would expand the `${{` in the variable {name}: choose another value"));
        }
        environment.insert(name.to_owned(), value.into());
    }
    Ok(environment)
}

fn volume_request(bind: &Bind) -> Value {
    json!({"Name": bind.source, "Type": "host", "Source": bind.source})
}

fn volume_mount(bind: &Bind) -> Value {
    let is_read_only = bind.options.iter().flat_map(|options| options.split(',')).any(|option| option == "ro");
    json!({"Volume": bind.source, "Destination": bind.target, "ReadOnly": is_read_only})
}

fn resources(spec: &ContainerSpec) -> Value {
    let memory_mib = spec.memory_bytes.unwrap_or(MEMORY_BYTES) >> 20;
    let cpu_mhz = spec.nano_cpus.map(|nano| (nano / (1_000_000_000 / MHZ_A_CORE)).max(1));
    object([("MemoryMB", json!(memory_mib)), ("CPU", json!(cpu_mhz))])
}

/// The settings of the Docker driver. `paths` are the mounts of the node's paths, and `ports` the labels of ports.
fn driver_config(spec: &ContainerSpec, options: &Options, paths: &[&Bind], ports: &[String]) -> Value {
    let devices =
        spec.devices.iter().map(|device| json!({"host_path": device.host, "container_path": device.container}));
    let logins = spec.registry.iter().map(|login| json!({"username": login.username, "password": login.password}));
    let is_init = spec.entrypoint.iter().chain(&spec.command).next().is_some_and(|program| is_init_system(program));

    object([
        ("image", json!(spec.image)),
        ("auth", logins.collect()),
        ("hostname", json!(spec.hostname)),
        ("entrypoint", json!(spec.entrypoint)),
        ("args", json!(spec.command)),
        ("work_dir", json!(options.working_dir)),
        ("tty", json!(options.has_tty)),
        ("interactive", json!(options.has_tty)),
        ("init", json!(options.has_init.unwrap_or(!is_init))),
        ("ports", json!(ports)),
        ("volumes", paths.iter().map(|bind| bind.to_text()).collect()),
        ("devices", devices.collect()),
        ("privileged", json!(spec.is_privileged)),
        ("cap_add", json!(spec.cap_add)),
        ("cap_drop", json!(spec.cap_drop)),
        ("network_mode", json!(spec.network)),
        ("dns_servers", json!(spec.dns)),
        ("dns_search_domains", json!(spec.dns_search)),
        ("extra_hosts", json!(spec.extra_hosts)),
    ])
}

/// Escapes all strings, because Nomad evaluates each string of a driver's configuration as a template of HCL.
pub(super) fn literal(value: Value) -> Value {
    match value {
        Value::String(text) => text.replace("${", "$${").replace("%{", "%%{").into(),
        Value::Array(items) => items.into_iter().map(literal).collect(),
        Value::Object(fields) => fields.into_iter().map(|(name, value)| (name, literal(value))).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
    }
}

/// Makes Nomad wait for a silent node. By default it gives up after about 20 s, and ends the tasks when the node
/// returns. What a job file's own `disconnect` block says stays.
pub(super) fn wait_for_silent_node(job: &mut Value) {
    let wait = if has_volumes(job) { PINNED_WAIT } else { MOVABLE_WAIT };
    let group = &mut job["TaskGroups"][0];
    let mut rules = group["Disconnect"].as_object().cloned().unwrap_or_default();
    rules.retain(|_, value| !value.is_null());

    // Nomad refuses a block with both times.
    if !rules.contains_key("StopOnClientAfter") {
        rules.entry("LostAfter").or_insert_with(|| json!(wait.as_secs() * 1_000_000_000));
        rules.entry("Replace").or_insert(json!(false));
        rules.entry("Reconcile").or_insert_with(|| json!("keep_original"));
    }
    group["Disconnect"] = rules.into();
}

/// Makes a replacement on the same node wait until the old container has ended, as after a cancelled drain. Otherwise
/// both would write to the space's volumes.
pub(super) fn run_one_at_a_time(job: &mut Value) {
    constrain(job, json!({"Operand": "distinct_hosts", "RTarget": "true"}));
}

pub(super) fn constrain(job: &mut Value, constraint: Value) {
    match job["Constraints"].as_array_mut() {
        Some(constraints) => constraints.push(constraint),
        None => job["Constraints"] = Value::Array(vec![constraint]),
    }
}

/// Whether the job has files that outlast its tasks: in a volume of Nomad or Docker, or in a folder of its node.
fn has_volumes(job: &Value) -> bool {
    if job["TaskGroups"][0]["Volumes"].as_object().is_some_and(|volumes| !volumes.is_empty()) {
        return true;
    }

    // A relative path is in the task's own folder.
    let is_outside = |path: &Value| path.as_str().is_some_and(|path| path.starts_with('/'));
    tasks(job).map(|task| &task["Config"]).any(|config| {
        let entries = |key: &str| config[key].as_array().into_iter().flatten();
        let mut mounts = entries("mount").chain(entries("mounts"));
        entries("volumes").any(is_outside)
            || !config["volume_driver"].is_null()
            || mounts.any(|mount| mount["type"] == "volume" || is_outside(&mount["source"]))
    })
}

/// The tasks of the job's only group.
pub(super) fn tasks(job: &Value) -> impl Iterator<Item = &Value> {
    job["TaskGroups"][0]["Tasks"].as_array().into_iter().flatten()
}

/// The task that users enter: the leader, or else the first without a lifecycle. Fails unless the job runs once.
pub(super) fn main_task(job: &Value) -> Result<String, String> {
    let runs_once = matches!(job["Type"].as_str(), None | Some("service" | "batch"))
        && ["Periodic", "ParameterizedJob", "Multiregion"].iter().all(|key| job[key].is_null());
    if !runs_once {
        return Err("its job must have the type service or batch, and must run at once".to_owned());
    }

    let groups = job["TaskGroups"].as_array().map(Vec::as_slice);
    if !matches!(groups, Some([group]) if group["Count"].is_null() || group["Count"] == 1) {
        return Err("its job must have one group, with a count of 1".to_owned());
    }
    if !job["Meta"].is_null() && !job["Meta"].is_object() {
        return Err("`Meta` of its job must be an object".to_owned());
    }

    let leader = tasks(job).find(|task| task["Leader"] == true);
    let main = leader.or_else(|| tasks(job).find(|task| task["Lifecycle"].is_null()));
    main.and_then(|task| task["Name"].as_str()).map(str::to_owned).ok_or_else(|| "its job has no main task".to_owned())
}
