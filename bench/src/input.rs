//! The documents of an import, which knot reads from a file and etcd gets in transactions.

use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

use crate::cluster::Cluster;
use crate::documents::{Collection, Document, mix};
use crate::{etcd, knot};

/// The order of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Sorted,
    Shuffled,
}

/// Which version of each document an input has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    First,
    Edited,
}

/// All documents of [`Collection::Large`], in one order and version.
#[derive(Debug)]
pub(crate) struct Input {
    documents: Vec<Document>,
    /// The documents as JSON Lines.
    file: NamedTempFile,
}

impl Input {
    pub(crate) fn write(dir: &Path, count: u64, order: Order, version: Version) -> io::Result<Self> {
        let edited = version == Version::Edited;
        let mut documents: Vec<Document> =
            (0..count).map(|number| Document { edited, ..Collection::Large.document(number) }).collect();
        if order == Order::Shuffled {
            documents.sort_unstable_by_key(|document| mix(document.number));
        }

        let file = tempfile::Builder::new().prefix("knot-bench-").suffix(".jsonl").tempfile_in(dir)?;
        {
            let mut out = BufWriter::new(file.as_file());
            knot::write_input(&documents, &mut out)?;
            out.flush()?;
        }

        // Otherwise the kernel would write the file back during the import.
        file.as_file().sync_all()?;
        Ok(Self { documents, file })
    }

    pub(crate) const fn documents(&self) -> u64 {
        self.documents.len() as u64
    }

    /// The size of the file.
    pub(crate) fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.as_file().metadata()?.len())
    }

    /// Returns when one server has acknowledged all documents.
    pub(crate) async fn import(&self, cluster: &Cluster) -> io::Result<()> {
        let member = &cluster.servers[cluster.writer().await?].member;
        if cluster.system().is_etcd() {
            etcd::import(cluster.system(), member, &self.documents).await
        } else {
            knot::import(&cluster.program, member, Collection::Large, self.file.path()).await
        }
    }
}
