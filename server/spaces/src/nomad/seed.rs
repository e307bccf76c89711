//! Fills new volumes from the image, as Docker does.
//!
//! Nomad creates a volume as an empty folder of root, in which an image with `USER` cannot write. knot cannot see the
//! image. So a *seed task* runs `seed.sh` as root in the same image, before the task that mounts the volume.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::job::{literal, tasks};

/// Begins the names of seed tasks.
pub(super) const SEED_PREFIX: &str = "knot-seed-";
const SCRIPT: &str = include_str!("seed.sh");
/// The settings of the Docker driver that select the image, and that decide what its user ids mean.
const IMAGE_KEYS: [&str; 6] = ["image", "auth", "auth_soft_fail", "image_pull_timeout", "runtime", "userns_mode"];

/// The job with seed tasks for the volume requests in `keys`. `None` if it needs none.
pub(super) fn with_seed_tasks(job: &Value, mut keys: BTreeSet<String>) -> Option<Value> {
    // A job file's own task prepares these volumes, and a seed task would run at the same time.
    for task in tasks(job).filter(|task| task["Lifecycle"]["Hook"] == "prestart") {
        keys.retain(|key| mounts(task).all(|mount| mount["Volume"] != *key));
    }

    // The first task that can write to a volume provides its files.
    let mut seeds = Vec::new();
    for task in tasks(job).filter(|task| can_seed(task)) {
        let mut own = Vec::new();
        for mount in mounts(task).filter(|mount| mount["ReadOnly"] != true) {
            if keys.remove(mount["Volume"].as_str().unwrap_or_default()) {
                own.push(mount);
            }
        }
        if !own.is_empty() {
            seeds.push(seed_task(seeds.len(), task, &own));
        }
    }
    if seeds.is_empty() {
        return None;
    }

    let mut seeded = job.clone();
    seeded["TaskGroups"][0]["Tasks"] = tasks(job).cloned().chain(seeds).collect();
    Some(seeded)
}

/// Whether a seed task can run the task's image. An image from `load` is in the folder of its own task.
pub(super) fn can_seed(task: &Value) -> bool {
    task["Driver"] == "docker" && task["Config"]["load"].is_null()
}

fn mounts(task: &Value) -> impl Iterator<Item = &Value> {
    task["VolumeMounts"].as_array().into_iter().flatten()
}

/// A task that fills the volumes in `mounts` of `task`. It mounts them elsewhere, so that they hide nothing.
fn seed_task(number: usize, task: &Value, mounts: &[&Value]) -> Value {
    // Root can write anywhere, so the image's owners stay.
    let user = task["User"].as_str().filter(|user| !matches!(*user, "root" | "0" | "0:0")).unwrap_or_default();
    let mut arguments = vec![literal(json!(SCRIPT)), json!("sh"), json!(user)];
    let mut seed_mounts = Vec::new();
    for (at, mount) in mounts.iter().enumerate() {
        let path = format!("/knot-volumes/{at}");
        seed_mounts
            .push(json!({"Volume": mount["Volume"], "Destination": path, "SELinuxLabel": mount["SELinuxLabel"]}));
        arguments.extend([json!(path), mount["Destination"].clone()]);
    }

    let mut config = json!({"entrypoint": ["/bin/sh", "-c"], "args": arguments, "network_mode": "none"});
    for key in IMAGE_KEYS.into_iter().filter(|key| !task["Config"][key].is_null()) {
        config[key] = task["Config"][key].clone();
    }

    // Nomad lends a task's resources to the tasks that end before it starts.
    let resources = &task["Resources"];
    json!({
        "Name": format!("{SEED_PREFIX}{number}"),
        "Driver": "docker",
        "User": "0:0",
        "Config": config,
        "Meta": task["Meta"],
        "VolumeMounts": seed_mounts,
        "Lifecycle": {"Hook": "prestart"},
        "Resources": {"CPU": resources["CPU"], "MemoryMB": resources["MemoryMB"]},
        "RestartPolicy": {"Attempts": 0, "Mode": "fail"},
    })
}
