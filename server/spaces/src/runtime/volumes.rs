//! Persistent volumes of spaces.
//!
//! A volume's name can contain the name of its space, owner or template. Its *origin* label records those names at its
//! creation, so that the space finds the volume again after a rename.

use std::collections::HashMap;

use serde::Deserialize;
use serde_json::json;

use super::client::{Call, encoded};
use super::{CALL_TIMEOUT, LABEL_CLUSTER, LABEL_SPACE, Runtime, RuntimeError, Start, ignore_not_found, optional};
use crate::spec::ContainerSpec;
use crate::templates::{ExistingVolume, VolumeNames};

/// Holds [`VolumeNames::origin`].
const LABEL_ORIGIN: &str = "knot.origin";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Volume {
    pub(super) name: String,
    /// RFC 3339.
    created_at: String,
    labels: Option<HashMap<String, String>>,
}

impl Volume {
    pub(super) fn label(&self, name: &str) -> &str {
        self.labels.as_ref().and_then(|labels| labels.get(name)).map_or("", String::as_str)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    volumes: Option<Vec<Volume>>,
}

impl Runtime {
    /// This cluster's volumes: those of one space, or all for `None`.
    pub(super) async fn volumes(&self, space_id: Option<&str>) -> Result<Vec<Volume>, RuntimeError> {
        let cluster = format!("{LABEL_CLUSTER}={}", self.owner.cluster);
        let space = space_id.map(|id| format!("{LABEL_SPACE}={id}"));
        let labels: Vec<String> = std::iter::once(cluster).chain(space).collect();
        let mut found = self.labelled_volumes(&labels).await?;

        // A runtime that read the filter differently must not make this server remove other volumes.
        if let Some(space_id) = space_id {
            found.retain(|volume| {
                volume.label(LABEL_CLUSTER) == self.owner.cluster && volume.label(LABEL_SPACE) == space_id
            });
        }
        Ok(found)
    }

    async fn labelled_volumes(&self, labels: &[String]) -> Result<Vec<Volume>, RuntimeError> {
        let listed: Listed = self.listing("list volumes", "/volumes?", labels).await?;
        Ok(listed.volumes.unwrap_or_default())
    }

    /// The container of `start`, with the volumes that the space created before a rename.
    pub(super) async fn with_former_volumes(
        &self,
        start: Start<'_>,
        names: &VolumeNames,
    ) -> Result<ContainerSpec, RuntimeError> {
        let mut spec = start.spec.clone();
        if names.is_empty() {
            return Ok(spec);
        }

        let mut volumes = self.labelled_volumes(&[format!("{LABEL_SPACE}={}", start.space_id)]).await?;
        volumes.retain(|volume| volume.label(LABEL_SPACE) == start.space_id);
        // `assign` takes the newest first.
        volumes.sort_by(|one, other| (&other.created_at, &other.name).cmp(&(&one.created_at, &one.name)));
        let existing: Vec<_> = volumes
            .iter()
            .map(|volume| ExistingVolume { name: &volume.name, origin: volume.label(LABEL_ORIGIN) })
            .collect();

        let former = names.assign(&existing).map_err(|name| RuntimeError::AmbiguousVolume { name: name.to_owned() })?;
        for name in spec.volumes.iter_mut().chain(spec.binds.iter_mut().map(|bind| &mut bind.source)) {
            if let Some(former) = former.get(name.as_str()) {
                *name = (*former).to_owned();
            }
        }
        Ok(spec)
    }

    /// Creates a volume if it is missing. Refuses an existing one that this space did not create.
    pub(super) async fn ensure_volume(&self, space_id: &str, name: &str, origin: &str) -> Result<(), RuntimeError> {
        let asked = self.client.read::<Volume>(Call::get(format!("/volumes/{}", encoded(name))));
        let found = optional(self.within(&format!("inspect volume {name}"), CALL_TIMEOUT, asked).await)?;
        let Some(volume) = found else {
            let labels = json!({LABEL_CLUSTER: self.owner.cluster, LABEL_SPACE: space_id, LABEL_ORIGIN: origin});
            let call = Call::post("/volumes/create").with_body(json!({"Name": name, "Labels": labels}));
            return self.within(&format!("create volume {name}"), CALL_TIMEOUT, self.client.execute(call)).await;
        };

        let owner = volume.label(LABEL_SPACE);
        // After a restore, the volume may have the label of the former cluster.
        if owner == space_id {
            return Ok(());
        }
        Err(RuntimeError::ForeignVolume { name: name.to_owned(), owner: owner.to_owned() })
    }

    pub(super) async fn remove_volume(&self, name: &str) -> Result<(), RuntimeError> {
        let removed = self.client.execute(Call::delete(format!("/volumes/{}", encoded(name))));
        ignore_not_found(self.within(&format!("remove volume {name}"), CALL_TIMEOUT, removed).await)
    }
}
