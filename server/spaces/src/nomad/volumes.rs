//! The volumes of a template, as dynamic host volumes of Nomad 1.10 or later.
//!
//! Such a volume is a folder on one node, and the scheduler keeps its job there. Nomad would create it on the first node
//! that has the plugin, whatever the job needs. So a *scout* goes first: a copy of the job that needs the same resources
//! and cannot run. The volumes are created where the scheduler has placed the scout.
//!
//! Volumes have no labels, so the name holds all facts: `knot-SPACE-NAME-CLUSTER`, with the cluster in hexadecimal. The
//! part before the cluster is the *stem*.
//!
//! A space's job has one task group. Its `Volumes` holds a *request* for each volume, under an arbitrary *key*.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::read::TASK as MAIN_TASK_KEY;
use super::{Nomad, POLL_INTERVAL, PREFIX, timeout_error};
use crate::runtime::{CALL_TIMEOUT, Call, RuntimeError, encoded, optional};
use crate::spec::Options;

/// Allows several writers, because Nomad places a replacement while the allocation before it still ends.
const ACCESS_MODE: &str = "single-node-multi-writer";
const ATTACHMENT_MODE: &str = "file-system";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Volume {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    namespace: String,
    #[serde(rename = "NodeID")]
    node_id: String,
    state: String,
}

impl Volume {
    fn stem(&self) -> Option<&str> {
        let (stem, _cluster) = self.name.rsplit_once('-')?;
        Some(stem)
    }

    fn space_id(&self) -> Option<&str> {
        Some(self.name.strip_prefix(PREFIX)?.split_once('-')?.0)
    }
}

impl Nomad {
    pub(super) async fn spaces_with_volumes(&self) -> Result<BTreeSet<String>, RuntimeError> {
        Ok(self.own_volumes().await?.iter().filter_map(Volume::space_id).map(str::to_owned).collect())
    }

    pub(super) async fn remove_volumes(&self, space_id: &str) -> Result<(), RuntimeError> {
        for volume in self.own_volumes().await?.iter().filter(|volume| volume.space_id() == Some(space_id)) {
            let call = Call::delete(format!("/v1/volume/host/{}?namespace={}", volume.id, encoded(&volume.namespace)));
            optional(self.ask::<IgnoredAny>("remove a volume", call).await)?;
        }
        Ok(())
    }

    /// Creates the template's volumes that the job asks for, and gives the job their names in Nomad.
    pub(super) async fn attach_volumes(
        &self,
        space_id: &str,
        options: &Options,
        job: &mut Value,
    ) -> Result<(), RuntimeError> {
        let stems = requested_stems(space_id, options, job);
        if stems.is_empty() {
            return Ok(());
        }

        for (key, stem) in &stems {
            let name = self.ensure_volume(space_id, stem, job, &stems).await?;
            let request = &mut job["TaskGroups"][0]["Volumes"][key];
            request["Source"] = json!(name);
            request["AccessMode"] = json!(ACCESS_MODE);
            request["AttachmentMode"] = json!(ATTACHMENT_MODE);
        }
        self.wait_for_volumes(space_id).await
    }

    /// Finds or creates the volume with `stem`, which is one of `stems`, and returns its name.
    async fn ensure_volume(
        &self,
        space_id: &str,
        stem: &str,
        job: &Value,
        stems: &BTreeMap<String, String>,
    ) -> Result<String, RuntimeError> {
        // After a restore, the volume may have the name of the former cluster.
        let existing = self.volumes_of(space_id).await?;
        if let Some(volume) = existing.iter().find(|volume| volume.stem() == Some(stem)) {
            return Ok(volume.name.clone());
        }

        // The job runs on one node, so all its volumes must be there.
        let node_id = match existing.first() {
            Some(volume) => volume.node_id.clone(),
            None => self.choose_node(space_id, job, stems).await?,
        };
        self.create_volume(stem, &node_id, job).await
    }

    async fn wait_for_volumes(&self, space_id: &str) -> Result<(), RuntimeError> {
        let deadline = Instant::now() + CALL_TIMEOUT;
        while self.volumes_of(space_id).await?.iter().any(|volume| volume.state == "pending") {
            if Instant::now() >= deadline {
                return Err(timeout_error("create a volume"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Places a scout, removes it again, and returns its node. The scout leaves out the requests in `absent`, whose
    /// volumes do not exist yet.
    async fn choose_node(
        &self,
        space_id: &str,
        job: &Value,
        absent: &BTreeMap<String, String>,
    ) -> Result<String, RuntimeError> {
        let group = &job["TaskGroups"][0];
        let tasks = group["Tasks"].as_array().into_iter().flatten();
        let volumes = group["Volumes"].as_object().cloned().into_iter().flatten();
        let mut scout_group = placement_fields(group, &["Name", "Networks", "EphemeralDisk", "Spreads"]);
        // Without `Config`, no driver starts a task.
        scout_group["Tasks"] =
            tasks.map(|task| placement_fields(task, &["Name", "Driver", "Resources", "Lifecycle"])).collect();
        scout_group["Volumes"] = volumes.filter(|(key, _)| !absent.contains_key(key)).collect();

        let mut scout = placement_fields(job, &["Namespace", "Datacenters", "NodePool", "Spreads", "Meta"]);
        scout["ID"] = json!(format!("{PREFIX}{space_id}-scout"));
        scout["Type"] = json!("batch");
        scout["TaskGroups"] = json!([scout_group]);

        let placed = self.place(&scout).await?;
        self.purge(&placed).await?;
        Ok(placed.newest().map(|allocation| allocation.node_id.clone()).unwrap_or_default())
    }

    /// Creates a volume that belongs to the user of the job's main task, and returns its name.
    async fn create_volume(&self, stem: &str, node_id: &str, job: &Value) -> Result<String, RuntimeError> {
        let (uid, gid) = owner_ids(job)?;
        let name = format!("{stem}{}", self.volume_suffix());
        let volume = json!({
            "Name": name, "Namespace": job["Namespace"], "NodeID": node_id, "PluginID": "mkdir",
            "Parameters": {"mode": "0755", "uid": uid, "gid": gid},
            "RequestedCapabilities": [{"AccessMode": ACCESS_MODE, "AttachmentMode": ATTACHMENT_MODE}],
        });

        let namespace = encoded(job["Namespace"].as_str().unwrap_or_default());
        let call =
            Call::post(format!("/v1/volume/host/create?namespace={namespace}")).with_body(json!({"Volume": volume}));
        self.ask::<IgnoredAny>("create a volume", call).await?;
        Ok(name)
    }

    fn volume_suffix(&self) -> String {
        format!("-{}", HEXLOWER.encode(self.owner.cluster.as_bytes()))
    }

    /// The volumes of this cluster. There are none if the release of Nomad or the token does not allow volumes.
    async fn own_volumes(&self) -> Result<Vec<Volume>, RuntimeError> {
        match self.volumes().await {
            // The range begins at 200, because a response that does not parse counts as a refusal too.
            Err(RuntimeError::Refused { status: 200..=404, .. }) => Ok(Vec::new()),
            all => Ok(all?.into_iter().filter(|volume| volume.name.ends_with(&self.volume_suffix())).collect()),
        }
    }

    async fn volumes_of(&self, space_id: &str) -> Result<Vec<Volume>, RuntimeError> {
        Ok(self.volumes().await?.into_iter().filter(|volume| volume.space_id() == Some(space_id)).collect())
    }

    async fn volumes(&self) -> Result<Vec<Volume>, RuntimeError> {
        let all: Option<_> = self.ask("list host volumes", Call::get("/v1/volumes?type=host&namespace=*")).await?;
        Ok(all.unwrap_or_default())
    }
}

/// The stem of each volume that the template declares and the job requests, by the key of the request.
fn requested_stems(space_id: &str, options: &Options, job: &Value) -> BTreeMap<String, String> {
    // A name may refer to the space or its owner. Placeholders stand for those parts, so a rename keeps the volume.
    let stable_names = options.volume_names.lasting();
    let mut stems = BTreeMap::new();
    for (key, request) in job["TaskGroups"][0]["Volumes"].as_object().into_iter().flatten() {
        if request["Type"] == "host"
            && let Some(source) = request["Source"].as_str()
            && let Some(name) = stable_names.get(source)
        {
            // The stem has the space's id already, so a placeholder stands for it within the name.
            stems.insert(key.clone(), format!("{PREFIX}{space_id}-{}", name.replace(space_id, "_id")));
        }
    }
    stems
}

/// Copies `keys`, the constraints and the affinities of a job, a group or a task.
fn placement_fields(from: &Value, keys: &[&str]) -> Value {
    keys.iter().chain(&["Constraints", "Affinities"]).map(|key| (*key, from[key].clone())).collect()
}

/// The user id and the group id of the job's main task.
fn owner_ids(job: &Value) -> Result<(&str, &str), RuntimeError> {
    let mut tasks = job["TaskGroups"][0]["Tasks"].as_array().into_iter().flatten();
    let main_task = tasks.find(|task| task["Name"] == job["Meta"][MAIN_TASK_KEY]);
    let user = match main_task.and_then(|task| task["User"].as_str()) {
        None | Some("" | "root") => "0",
        Some(user) => user,
    };

    let (uid, gid) = user.split_once(':').unwrap_or((user, "0"));
    if uid.parse::<u32>().is_err() || gid.parse::<u32>().is_err() {
        let why = format!("Nomad cannot give a volume to the user {user}: write the user as ids, such as `1000:1000`");
        return Err(RuntimeError::Scheduler(why));
    }
    Ok((uid, gid))
}
