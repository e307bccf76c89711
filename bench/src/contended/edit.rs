//! One edit, which is a patch for knot, and a read and a compare-and-swap for etcd.

use std::io;

use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::document_name;
use crate::grpc::{Channel, Swap};
use crate::knot::{self, Patch};
use crate::system::Client;

/// A swap fails only after a stale read or another writer's success, so a round needs far fewer.
const SWAPS_MAX: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Sets `f0`, `f1` or `f2`.
    SetField,
    /// Adds to the end of `log`.
    Append,
    /// Adds 1 to `count`.
    Increment,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Edit {
    pub(super) document: u64,
    pub(super) operation: Operation,
    /// The index of the field that [`Operation::SetField`] sets.
    pub(super) field: usize,
    /// The value to set or append. It rises with each edit.
    pub(super) number: u64,
}

/// The fields before `items`, which is the last field of a document and has nearly all its bytes.
#[derive(Deserialize, Serialize)]
struct EditedFields {
    count: u64,
    f0: u64,
    f1: u64,
    f2: u64,
    log: Vec<u64>,
    owner: String,
}

impl Edit {
    /// Makes the edit, and returns how many requests that took.
    pub(super) async fn send(self, client: &mut Client) -> io::Result<u64> {
        let name = document_name(self.document);
        match client {
            Client::Knot(connection) => knot::update(connection, &name, "", Some(&self.patch())).await.map(|()| 1),
            Client::EtcdGrpc { channel, .. } => self.read_and_swap(channel, &name).await,
            Client::EtcdGateway(_) | Client::Redis(_) => Err(io::Error::other("this client cannot compare and swap")),
        }
    }

    fn patch(self) -> Patch {
        let Self { field, number, .. } = self;
        match self.operation {
            Operation::SetField => Patch::Merge(format!(r#"{{"f{field}":{number}}}"#)),
            Operation::Append => Patch::Json(format!(r#"[{{"op":"add","path":"/log/-","value":{number}}}]"#)),
            Operation::Increment => Patch::Increment(r#"{"pointer":"/count","by":1}"#.to_owned()),
        }
    }

    async fn read_and_swap(self, channel: &mut Channel, name: &str) -> io::Result<u64> {
        // The read needs no quorum: if it is stale, the swap fails and returns the present value.
        let mut current = channel.get_versioned(name).await?;
        for swaps in 1..=SWAPS_MAX {
            match channel.compare_and_swap(name, current.revision, &self.apply(&current.value)?).await? {
                Swap::Done => return Ok(1 + swaps),
                Swap::Outdated(newer) => current = newer,
            }
        }
        Err(io::Error::other(format!("{SWAPS_MAX} swaps of {name} have failed")))
    }

    /// Returns the edited document. It copies `items` unparsed, or the client would limit etcd's rate.
    fn apply(self, json: &[u8]) -> io::Result<Vec<u8>> {
        let at = memmem::find(json, br#","items":"#).ok_or_else(|| io::Error::other("a document has no items"))?;
        let (head, items) = json.split_at(at);

        let mut fields: EditedFields = serde_json::from_slice(&[head, b"}"].concat())?;
        match self.operation {
            Operation::SetField => *[&mut fields.f0, &mut fields.f1, &mut fields.f2][self.field] = self.number,
            Operation::Append => fields.log.push(self.number),
            Operation::Increment => fields.count += 1,
        }

        // `items` brings its own closing brace.
        let mut edited = serde_json::to_vec(&fields)?;
        edited.pop();
        edited.extend_from_slice(items);
        Ok(edited)
    }
}
