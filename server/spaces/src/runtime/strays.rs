//! *Strays* are the containers of a space that another server has created in this runtime.
//!
//! A restored server has a new id, and a restored cluster also has a new name. On the same machine, they find the
//! containers and volumes of their predecessors. Two containers must never share a space's volumes.
//!
//! | The container is of | A start of the space | Deleting the space |
//! |---|---|---|
//! | this cluster and an earlier start | removes it, as its own server would | removes it |
//! | this cluster and another start | fails if the space has volumes | removes it |
//! | another cluster, which may still run | fails if the space has volumes | leaves it |

use super::read::Summary;
use super::{LABEL_CLUSTER, LABEL_NETWORK, LABEL_NODE, LABEL_SPACE, Runtime, RuntimeError, Start, generation_of};

/// Docker and Podman show this much of a container's id.
const SHORT_ID_CHARS: usize = 12;

impl Runtime {
    /// Clears the way for a start, by the second column of the table above.
    pub(super) async fn displace_strays(&self, start: Start<'_>) -> Result<(), RuntimeError> {
        for stray in self.strays(start.space_id).await? {
            if self.is_of_cluster(&stray) && generation_of(&stray) < start.generation {
                self.remove_stray(&stray).await?;
            } else if !start.spec.volumes.is_empty() {
                return Err(RuntimeError::VolumesHeld { container: stray.id.chars().take(SHORT_ID_CHARS).collect() });
            }
        }
        Ok(())
    }

    /// Removes this cluster's strays of a deleted space.
    pub(super) async fn remove_strays(&self, space_id: &str) -> Result<(), RuntimeError> {
        for stray in self.strays(space_id).await?.iter().filter(|stray| self.is_of_cluster(stray)) {
            self.remove_stray(stray).await?;
        }
        Ok(())
    }

    /// Also removes the stray's network unless that is in use, since its server may be gone.
    async fn remove_stray(&self, stray: &Summary) -> Result<(), RuntimeError> {
        self.remove_container(stray).await?;
        let network = stray.label(LABEL_NETWORK);
        if !network.is_empty() {
            self.remove_network(network, &[]).await;
        }
        Ok(())
    }

    async fn strays(&self, space_id: &str) -> Result<Vec<Summary>, RuntimeError> {
        let mut found = self.labelled(&[format!("{LABEL_SPACE}={space_id}")]).await?;
        found.retain(|container| {
            let node_id = container.label(LABEL_NODE);
            container.label(LABEL_SPACE) == space_id && !node_id.is_empty() && node_id != self.owner.node_id
        });
        Ok(found)
    }

    fn is_of_cluster(&self, container: &Summary) -> bool {
        container.label(LABEL_CLUSTER) == self.owner.cluster
    }
}
