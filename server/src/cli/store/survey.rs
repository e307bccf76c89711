//! Sorts the documents in a folder of segments into intact, doubtful and lost ones.
//!
//! A document is *doubtful* if it is readable, but a lost write may have changed or deleted it.

use std::fmt::Write;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::UNIX_EPOCH;

use knot_domain::backup::Manifest;
use knot_engine::archive::{self, ArchiveEntry, Salvaged};
use knot_engine::documents::{AutomergeDocument, DocumentId, Scope};
use knot_engine::{Query, Recovered, Table};
use knot_node::storage::{NODE_KEY, OfflineStore, StorageError, read_meta};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::backup::files::failure;
use crate::cli::error::CliError;
use crate::cli::output::printable;

/// The most names in each of the lists of doubtful and lost documents.
const NAMES_MAX: usize = 1_000;
const NAMES_SHOWN: usize = 10;

/// Receives each entry for a backup, and the value if it is a live document.
type Visitor<'a> = &'a mut dyn FnMut(&ArchiveEntry, Option<&Value>) -> Result<(), CliError>;

/// A folder of segments, opened read-only.
pub(super) struct Folder(OfflineStore);

/// Whether a survey passes doubtful documents to its visitor. It counts them either way.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Doubtful {
    Keep,
    Skip,
}

/// What is left in a folder. The counts include system records, and tombstones only if they are lost.
#[derive(Debug, Default, Serialize)]
pub(super) struct Survey {
    intact: u64,
    doubtful: u64,
    lost: u64,
    /// Commits are lost, so more documents may be.
    more_may_be_lost: bool,
    doubtful_names: Vec<String>,
    lost_names: Vec<String>,
    problems: Vec<String>,
}

impl Folder {
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        OfflineStore::open(path).map(Self).map_err(|error| {
            if let StorageError::Corrupt(why) = error {
                // The error's own text advises a start without the data.
                failure(why)
            } else if matches!(error, StorageError::Locked { .. }) {
                failure(format!("{error}; stop it, or run `knot backup create`"))
            } else {
                failure(error)
            }
        })
    }

    /// The folder that holds the segments.
    pub(super) fn path(&self) -> &Path {
        &self.0.path
    }

    /// The backup has the time of the newest file, and the zone of the documents.
    pub(super) fn manifest(&self) -> Result<Manifest, CliError> {
        let zone = self.zone()?;
        let cluster_id = self.cluster_id()?;
        Ok(Manifest::of_salvage(self.modified_ms()?, zone, cluster_id))
    }

    /// Returns the zone of the first document that has one.
    fn zone(&self) -> Result<String, CliError> {
        let mut zone = "unknown".to_owned();
        let mut find_zone = |key: &[u8], value: &[u8]| {
            let id = Recovered::document_id(key, value);
            let Some(Scope::Zone(name)) = id.as_ref().map(DocumentId::scope) else { return ControlFlow::Continue(()) };
            zone = name.to_string();
            ControlFlow::Break(())
        };
        self.0.storage().for_each_document(&mut find_zone).map_err(failure)?;
        Ok(zone)
    }

    /// Returns an empty text if the folder names no cluster.
    fn cluster_id(&self) -> Result<String, CliError> {
        let mut recovered = Recovered::new(false);
        if let Some(node) = read_meta(self.0.storage(), NODE_KEY).map_err(failure)? {
            recovered.push(Table::Meta, NODE_KEY, &node).map_err(failure)?;
        }
        Ok(recovered.cluster().map(|id| id.to_string()).unwrap_or_default())
    }

    /// Returns the Unix time of the newest file.
    fn modified_ms(&self) -> Result<i64, CliError> {
        let files = fs::read_dir(self.path()).map_err(failure)?.flatten();
        let newest =
            files.filter_map(|file| file.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()).max();
        Ok(newest.and_then(|since| since.as_millis().try_into().ok()).unwrap_or(0))
    }

    /// Rebuilds each document from its changes.
    pub(super) fn survey(&self, doubtful: Doubtful, visit: Visitor<'_>) -> Result<Survey, CliError> {
        let Self(store) = self;
        let more_may_be_lost = store.doubted_until.is_some();
        let mut survey = Survey { more_may_be_lost, problems: store.problems.clone(), ..Survey::default() };

        let snapshot = store.storage().snapshot().map_err(failure)?;
        let scan = |query: &Query| snapshot.scan(query).map(|scan| scan.entries).map_err(failure);
        archive::salvage(&scan, store.doubted_until, &mut |found| {
            let (entry, is_doubtful) = match found {
                Salvaged::Certain(entry) => (entry, false),
                Salvaged::Doubtful(document) => (ArchiveEntry::Document(document), true),
                Salvaged::LostCommits => {
                    survey.more_may_be_lost = true;
                    return Ok(());
                }
            };

            let (entry, value) = rebuilt(entry);
            survey.count(&entry, is_doubtful);
            let is_skipped = is_doubtful && doubtful == Doubtful::Skip && matches!(entry, ArchiveEntry::Document(_));
            if is_skipped { Ok(()) } else { visit(&entry, value.as_ref()) }
        })?;

        // An entry without a name marks the backup as incomplete.
        if survey.more_may_be_lost {
            visit(&ArchiveEntry::Damaged(None), None)?;
        }
        Ok(survey)
    }
}

/// Builds the value of a live document, and marks the entry as damaged if that fails. Rows that verify one by one can
/// still be left from different versions of a document's log.
fn rebuilt(entry: ArchiveEntry) -> (ArchiveEntry, Option<Value>) {
    let ArchiveEntry::Document(document) = &entry else { return (entry, None) };
    if document.is_deleted() {
        return (entry, None);
    }

    match document.value::<AutomergeDocument>() {
        Some(value) => (entry, Some(value)),
        None => (ArchiveEntry::Damaged(Some(document.id().clone())), None),
    }
}

impl Survey {
    fn count(&mut self, entry: &ArchiveEntry, is_doubtful: bool) {
        if let ArchiveEntry::Damaged(id) = entry {
            self.lost += 1;
            if let Some(id) = id {
                push_name(&mut self.lost_names, id);
            }
        } else if let ArchiveEntry::Document(document) = entry
            && !document.is_deleted()
        {
            if is_doubtful {
                self.doubtful += 1;
                push_name(&mut self.doubtful_names, document.id());
            } else {
                self.intact += 1;
            }
        }
    }

    pub(super) fn is_intact(&self) -> bool {
        self.doubtful == 0 && self.lost == 0 && !self.more_may_be_lost && self.problems.is_empty()
    }

    pub(super) fn report(&self, as_json: bool) -> String {
        if as_json {
            return json!(self).to_string();
        }

        let mut text =
            format!("{} documents are intact, {} doubtful and {} lost", self.intact, self.doubtful, self.lost);
        if self.more_may_be_lost {
            text.push_str("\nwrites are lost: they may have changed the doubtful documents, and created others");
        }

        let lists = [("problem", &self.problems), ("doubtful", &self.doubtful_names), ("lost", &self.lost_names)];
        for (label, lines) in lists {
            // Writing to a string cannot fail.
            for line in lines.iter().take(NAMES_SHOWN) {
                let _ = write!(text, "\n{label}: {}", printable(line));
            }
            if lines.len() > NAMES_SHOWN {
                let _ = write!(text, "\n{label}: more, which --json lists");
            }
        }
        text
    }
}

fn push_name(names: &mut Vec<String>, id: &DocumentId) {
    if names.len() < NAMES_MAX {
        names.push(id.to_string());
    }
}
