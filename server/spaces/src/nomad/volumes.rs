//! The volumes of a template, as dynamic host volumes of Nomad 1.10 or later, or as CSI volumes.
//!
//! A host volume is on one node, which [`homes`](super::homes) chooses, and the scheduler keeps its job there.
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

use super::job::tasks;
use super::nodes::Nodes;
use super::read::TASK as MAIN_TASK_KEY;
use super::seed::can_seed;
use super::{Nomad, POLL_INTERVAL, PREFIX, timeout_error};
use crate::runtime::{CALL_TIMEOUT, Call, RuntimeError, encoded, optional};
use crate::spec::Options;
use crate::templates::{Capability, Declaration, MKDIR, VolumeType};

/// Allows several writers, because Nomad places a replacement while the allocation before it still ends.
const HOST_ACCESS_MODE: &str = "single-node-multi-writer";
/// Nearly every CSI plugin offers this mode.
const CSI_ACCESS_MODE: &str = "single-node-writer";
const ATTACHMENT_MODE: &str = "file-system";

/// A volume that exists in Nomad.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Volume {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    namespace: String,
    /// Only a host volume has a node.
    #[serde(rename = "NodeID")]
    node_id: Option<String>,
    state: String,
}

/// A job's request for a volume that the template declares.
pub(super) struct Request {
    pub(super) key: String,
    pub(super) declaration: Declaration,
    stem: String,
    /// How the job uses the volume.
    capability: Capability,
}

impl Volume {
    pub(super) fn space_id(&self) -> Option<&str> {
        Some(self.name.strip_prefix(PREFIX)?.split_once('-')?.0)
    }

    pub(super) fn node_id(&self) -> Option<&str> {
        self.node_id.as_deref()
    }

    fn volume_type(&self) -> VolumeType {
        if self.node_id.is_some() { VolumeType::Host } else { VolumeType::Csi }
    }

    /// Ignores the cluster, because after a restore the volume has the name of the former one.
    fn serves(&self, request: &Request) -> bool {
        let stem = self.name.rsplit_once('-').map(|(stem, _cluster)| stem);
        stem == Some(&request.stem) && self.volume_type() == request.declaration.volume_type()
    }

    /// Whether Nomad cannot delete the volume until its node returns.
    fn is_away(&self, nodes: &Nodes) -> bool {
        self.node_id().is_some_and(|node_id| nodes.is_away(node_id))
    }
}

impl Nomad {
    /// The spaces with volumes that can be deleted now. The deletion of a space therefore does not wait for a node that
    /// is away. If the node returns, the space is listed again, and its deletion continues.
    pub(super) async fn spaces_with_volumes(&self, nodes: &Nodes) -> Result<BTreeSet<String>, RuntimeError> {
        let volumes = self.own_volumes().await?;
        let in_reach = volumes.iter().filter(|volume| !volume.is_away(nodes));
        Ok(in_reach.filter_map(Volume::space_id).map(str::to_owned).collect())
    }

    pub(super) async fn remove_volumes(&self, space_id: &str) -> Result<(), RuntimeError> {
        let nodes = self.nodes().await?;
        for volume in self.own_volumes().await?.iter().filter(|volume| volume.space_id() == Some(space_id)) {
            // Nomad's `force` would only forget the volume, and leave the user's files on the node for ever.
            if volume.is_away(&nodes) {
                tracing::warn!(space = space_id, volume = volume.id, "will delete a volume when its node returns");
                continue;
            }

            let route = match volume.volume_type() {
                VolumeType::Host => format!("host/{}", volume.id),
                VolumeType::Csi => format!("csi/{}/delete", encoded(&volume.id)),
            };
            let call = Call::delete(format!("/v1/volume/{route}?namespace={}", encoded(&volume.namespace)));
            optional(self.execute("remove a volume", call).await)?;
        }
        Ok(())
    }

    /// Creates the template's volumes that the job asks for, and gives the job their names in Nomad. Returns the keys
    /// of the requests whose volumes the image should [fill](super::seed).
    pub(super) async fn attach_volumes(
        &self,
        space_id: &str,
        options: &Options,
        job: &mut Value,
    ) -> Result<BTreeSet<String>, RuntimeError> {
        let requests = requests(space_id, options, job).map_err(RuntimeError::Scheduler)?;
        if requests.is_empty() {
            return Ok(BTreeSet::new());
        }

        let existing = self.volumes_of(space_id).await?;
        let mut absent = Vec::new();
        for request in &requests {
            let found = existing.iter().find(|volume| volume.serves(request));
            if let Some(volume) = found.filter(|volume| job["Namespace"] != volume.namespace) {
                let why = format!("its volumes are in the namespace {}: run its job there again", volume.namespace);
                return Err(RuntimeError::Scheduler(why));
            }
            if found.is_none() {
                absent.push(request);
            }

            let fields = &mut job["TaskGroups"][0]["Volumes"][&request.key];
            fields["Source"] = json!(found.map_or_else(|| self.volume_name(request), |volume| volume.name.clone()));
            fields["AccessMode"] = json!(request.capability.access_mode);
            fields["AttachmentMode"] = json!(request.capability.attachment_mode);
            // Nomad would look for `NAME[0]`. The volume is the space's own anyway.
            fields["PerAlloc"] = json!(false);
        }

        // CSI volumes come first, because they can restrict the choice of a node.
        let (on_host, on_csi): (Vec<_>, Vec<_>) =
            absent.into_iter().partition(|request| request.declaration.volume_type() == VolumeType::Host);
        self.create_volumes(&on_csi, None, job).await?;

        // The job runs on one node, so all its host volumes must be there.
        let home = existing.iter().find_map(Volume::node_id);
        if home.is_none() && !on_host.is_empty() {
            Box::pin(self.settle(space_id, job, &on_host)).await?;
        } else {
            self.create_volumes(&on_host, home, job).await?;
        }
        if !on_host.is_empty() {
            self.wait_for_volumes(space_id).await?;
        }

        Ok(requests.into_iter().filter(Request::is_seeded).map(|request| request.key).collect())
    }

    /// Creates the volumes of `requests`: on the node, or without one as CSI volumes.
    pub(super) async fn create_volumes(
        &self,
        requests: &[&Request],
        node_id: Option<&str>,
        job: &Value,
    ) -> Result<(), RuntimeError> {
        // A job may request one volume under several keys.
        let by_name: BTreeMap<_, _> = requests.iter().map(|request| (self.volume_name(request), *request)).collect();
        let namespace = encoded(job["Namespace"].as_str().unwrap_or_default());

        for (name, request) in by_name {
            let call = match node_id {
                Some(node_id) => {
                    let volume = request.host_volume(&name, node_id, job).map_err(RuntimeError::Scheduler)?;
                    Call::post(format!("/v1/volume/host/create?namespace={namespace}"))
                        .with_body(json!({"Volume": volume}))
                }
                None => Call::put(format!("/v1/volume/csi/{}/create?namespace={namespace}", encoded(&name)))
                    .with_body(json!({"Volumes": [request.csi_volume(&name, job)]})),
            };
            self.ask::<IgnoredAny>(&format!("create the volume {}", request.declaration.name()), call).await?;
        }
        Ok(())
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

    fn volume_name(&self, request: &Request) -> String {
        format!("{}{}", request.stem, self.volume_suffix())
    }

    fn volume_suffix(&self) -> String {
        format!("-{}", HEXLOWER.encode(self.owner.cluster.as_bytes()))
    }

    /// The volumes of this cluster.
    async fn own_volumes(&self) -> Result<Vec<Volume>, RuntimeError> {
        let suffix = self.volume_suffix();
        Ok(self.all_volumes().await?.into_iter().filter(|volume| volume.name.ends_with(&suffix)).collect())
    }

    pub(super) async fn volumes_of(&self, space_id: &str) -> Result<Vec<Volume>, RuntimeError> {
        Ok(self.all_volumes().await?.into_iter().filter(|volume| volume.space_id() == Some(space_id)).collect())
    }

    pub(super) async fn volume_ids(&self, space_id: &str) -> Result<Vec<String>, RuntimeError> {
        Ok(self.volumes_of(space_id).await?.into_iter().map(|volume| volume.id).collect())
    }

    /// The volumes of each type that the release of Nomad and the token allow.
    async fn all_volumes(&self) -> Result<Vec<Volume>, RuntimeError> {
        let mut all = Vec::new();
        for volume_type in [VolumeType::Host, VolumeType::Csi] {
            match self.volumes(volume_type).await {
                // The range begins at 200, because a response that does not parse counts as a refusal too.
                Err(RuntimeError::Refused { status: 200..=404, .. }) => {}
                listed => all.extend(listed?),
            }
        }
        Ok(all)
    }

    pub(super) async fn volumes(&self, volume_type: VolumeType) -> Result<Vec<Volume>, RuntimeError> {
        let name = volume_type.as_str();
        let call = Call::get(format!("/v1/volumes?type={name}&namespace=*"));
        let all: Option<_> = self.ask(&format!("list {name} volumes"), call).await?;
        Ok(all.unwrap_or_default())
    }
}

impl Request {
    /// A template that sets the owner or the mode gets an empty folder with exactly those.
    fn is_seeded(&self) -> bool {
        let parameters = &self.declaration.parameters;
        let has_owner = ["uid", "gid", "mode"].iter().any(|name| parameters.contains_key(*name));
        self.declaration.volume_type() == VolumeType::Host && !has_owner
    }

    fn host_volume(&self, name: &str, node_id: &str, job: &Value) -> Result<Value, String> {
        let mut volume = self.common_fields(name, job);
        volume["NodeID"] = json!(node_id);

        // Nomad refuses a minimum without a maximum.
        let (min_bytes, max_bytes) = self.declaration.capacity_bytes();
        volume["RequestedCapacityMinBytes"] = json!(min_bytes);
        volume["RequestedCapacityMaxBytes"] = json!(max_bytes.max(min_bytes));

        if self.declaration.plugin() == MKDIR {
            let mut parameters = self.declaration.parameters.clone();
            parameters.entry("mode".to_owned()).or_insert_with(|| "0755".to_owned());
            if !parameters.contains_key("uid")
                && let Some((uid, gid)) = owner_ids(job, self.is_seeded())?
            {
                parameters.insert("uid".to_owned(), uid.to_string());
                parameters.entry("gid".to_owned()).or_insert_with(|| gid.to_string());
            }
            volume["Parameters"] = json!(parameters);
        }
        Ok(volume)
    }

    fn csi_volume(&self, name: &str, job: &Value) -> Value {
        let mut volume = self.common_fields(name, job);
        volume["ID"] = json!(name);
        volume["Secrets"] = json!(self.declaration.secrets);

        let (min_bytes, max_bytes) = self.declaration.capacity_bytes();
        volume["RequestedCapacityMin"] = json!(min_bytes);
        volume["RequestedCapacityMax"] = json!(max_bytes);

        if let Some(options) = &self.declaration.mount_options {
            volume["MountOptions"] = json!({"FSType": options.fs_type, "MountFlags": options.mount_flags});
        }
        volume
    }

    fn common_fields(&self, name: &str, job: &Value) -> Value {
        let declaration = &self.declaration;
        let mut capabilities = offered(declaration);
        if !capabilities.contains(&self.capability) {
            // The template declares none. A CSI plugin may refuse a default that the job does not need.
            if declaration.volume_type() == VolumeType::Csi {
                capabilities.clear();
            }
            capabilities.push(self.capability.clone());
        }

        let capabilities: Value = capabilities
            .iter()
            .map(|offer| json!({"AccessMode": offer.access_mode, "AttachmentMode": offer.attachment_mode}))
            .collect();
        json!({
            "Name": name,
            "Namespace": job["Namespace"],
            "PluginID": declaration.plugin(),
            "Parameters": declaration.parameters,
            "RequestedCapabilities": capabilities,
        })
    }
}

/// The job's requests for the volumes that the template declares.
fn requests(space_id: &str, options: &Options, job: &Value) -> Result<Vec<Request>, String> {
    // A name may refer to the space or its owner. Placeholders stand for those parts, so a rename keeps the volume.
    let stable_names = options.volume_names.lasting();
    let declarations = match &options.job_file {
        Some(file) => file.volumes().to_vec(),
        None => stable_names.keys().map(|name| Declaration::from_name(name)).collect(),
    };

    let mut requests = Vec::new();
    for declaration in declarations {
        let name = declaration.name();
        if !declaration.namespace.is_empty() && job["Namespace"] != declaration.namespace {
            return Err(format!("the volume {name} is not in the namespace of its job: remove its `namespace`"));
        }

        let all = job["TaskGroups"][0]["Volumes"].as_object().into_iter().flatten();
        let own: Vec<_> =
            all.filter(|(_, fields)| declaration.is_called(fields["Source"].as_str().unwrap_or_default())).collect();
        if own.is_empty() && options.job_file.is_some() {
            return Err(format!("its job does not use the volume {name}: add a `volume` block with that source"));
        }

        // The stem has the space's id already, so a placeholder stands for it within the name.
        let stable_name = stable_names.get(name).map_or(name, String::as_str);
        let stem = format!("{PREFIX}{space_id}-{}", stable_name.replace(space_id, "_id"));
        for (key, fields) in own {
            let capability = requested_capability(&declaration, fields)?;
            requests.push(Request {
                key: key.clone(),
                declaration: declaration.clone(),
                stem: stem.clone(),
                capability,
            });
        }
    }
    Ok(requests)
}

/// How a request with these `fields` uses the volume. Fails if the declaration does not allow that.
fn requested_capability(declaration: &Declaration, fields: &Value) -> Result<Capability, String> {
    let name = declaration.name();
    let volume_type = declaration.volume_type().as_str();
    if fields["Type"] != volume_type {
        return Err(format!("the volume {name} has the type {volume_type}: write the same type in its job"));
    }

    let offers = offered(declaration);
    let mode = |key: &str| fields[key].as_str().filter(|mode| !mode.is_empty());
    let access = mode("AccessMode");
    let attachment = mode("AttachmentMode");
    let is_match = |offer: &&Capability| {
        access.is_none_or(|mode| mode == offer.access_mode)
            && attachment.is_none_or(|mode| mode == offer.attachment_mode)
    };

    match offers.iter().find(is_match) {
        Some(offer) => Ok(offer.clone()),
        None if declaration.capabilities.is_empty() => Ok(Capability {
            access_mode: access.unwrap_or(&offers[0].access_mode).to_owned(),
            attachment_mode: attachment.unwrap_or(ATTACHMENT_MODE).to_owned(),
        }),
        None => Err(format!("the volume {name} lacks the mode that its job requests: add it to `capabilities`")),
    }
}

/// The declared capabilities, with defaults for all that is missing. There is at least one.
fn offered(declaration: &Declaration) -> Vec<Capability> {
    let access_mode = match declaration.volume_type() {
        VolumeType::Host => HOST_ACCESS_MODE,
        VolumeType::Csi => CSI_ACCESS_MODE,
    };

    let mut offers = declaration.capabilities.clone();
    if offers.is_empty() {
        offers.push(Capability::default());
    }
    for offer in &mut offers {
        if offer.access_mode.is_empty() {
            access_mode.clone_into(&mut offer.access_mode);
        }
        if offer.attachment_mode.is_empty() {
            ATTACHMENT_MODE.clone_into(&mut offer.attachment_mode);
        }
    }
    offers
}

/// The user id and the group id of the job's main task. `None` for root, and for a name that a seed task looks up.
fn owner_ids(job: &Value, is_seeded: bool) -> Result<Option<(u32, u32)>, String> {
    let Some(task) = tasks(job).find(|task| task["Name"] == job["Meta"][MAIN_TASK_KEY]) else { return Ok(None) };
    let Some(user) = task["User"].as_str().filter(|user| !matches!(*user, "" | "root")) else { return Ok(None) };

    let (uid, gid) = user.split_once(':').unwrap_or((user, "0"));
    match (uid.parse(), gid.parse()) {
        (Ok(uid), Ok(gid)) => Ok(Some((uid, gid))),
        _ if is_seeded && can_seed(task) => Ok(None),
        _ => Err(format!("Nomad cannot give a volume to the user {user}: write the user as ids, such as `1000:1000`")),
    }
}
