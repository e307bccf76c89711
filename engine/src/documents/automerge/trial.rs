//! Tests untrusted changes on a copy: apply, read, save, load, compare and begin a write.
//!
//! Each change is tested on its ancestors alone, forking if necessary, and again when merged. Chains, and concurrent
//! changes that refer only to their ancestors, are tested in bulk and split on failure.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use automerge::transaction::Transactable;
use automerge::{ActorId, Automerge, Change, ChangeHash as AutomergeHash, ROOT, ReadDoc};
use bytes::Bytes;
use serde_json::{Map, Value};

use super::{AutomergeDocument, View, ancestry, chunk, first, read};
use crate::documents::{Quarantine, Trial};
use crate::identity::ChangeHash;

pub(super) fn run(document: AutomergeDocument, candidates: &[Bytes]) -> Result<Trial<AutomergeDocument>, Quarantine> {
    let AutomergeDocument { id, doc, unopened, applied_bytes, mut shallow, .. } = document;
    let doc = match doc {
        Some(doc) => doc,
        None => catch_unwind(|| first(&id, &unopened)).map_err(|_panic| Quarantine::Panic)?,
    };
    let is_shallow = shallow.is_some();
    let mut verifier = Verifier { applied_bytes, doc: *doc, is_shallow, refused: BTreeMap::new() };
    let mut order = Vec::with_capacity(candidates.len());
    let mut waiting = Vec::with_capacity(candidates.len());
    for bytes in candidates {
        match chunk::parse(bytes) {
            Ok((change, header)) => match &mut shallow {
                Some(shallow) if shallow.knows(&header.hash) => {}
                Some(shallow) => waiting.push(shallow.take(&change).ok_or(Quarantine::Apply)?),
                None => {
                    order.push(header.hash);
                    waiting.push(change);
                }
            },
            Err(_) => {
                order.push(ChangeHash([0; 32]));
                verifier.refused.insert(ChangeHash([0; 32]), Quarantine::Apply);
            }
        }
    }
    if verifier.admit_concurrent(&waiting) {
        waiting.clear();
    }
    while let Some(chain) = verifier.next_chain(&mut waiting) {
        verifier.try_chain(&chain)?;
    }
    let Verifier { doc, applied_bytes, mut refused, .. } = verifier;
    // The failure may be due to compacted history.
    if is_shallow && !refused.is_empty() {
        return Err(Quarantine::Apply);
    }
    let refused = order.into_iter().filter_map(|hash| refused.remove(&hash).map(|reason| (hash, reason))).collect();
    let doc = Some(Box::new(doc));
    let view = View::Unknown;
    let mut document = AutomergeDocument { id, doc, unopened: Vec::new(), applied_bytes, view, shallow };
    document.joined();
    Ok(Trial { document, refused })
}

pub(super) fn apply(doc: &mut Automerge, changes: Vec<Change>) -> Result<(), Quarantine> {
    doc.apply_changes(changes).map_err(|_| Quarantine::Apply)?;
    if doc.get_missing_deps(&[]).is_empty() { Ok(()) } else { Err(Quarantine::Apply) }
}

struct Verifier {
    doc: Automerge,
    is_shallow: bool,
    applied_bytes: usize,
    refused: BTreeMap<ChangeHash, Quarantine>,
}

impl Verifier {
    /// The bulk path for concurrent changes. Returns whether it added them.
    fn admit_concurrent(&mut self, changes: &[Change]) -> bool {
        let is_on_top = |first: &Change| self.doc.get_heads().iter().all(|head| first.deps().contains(head));
        let is_chain = changes.is_sorted_by(|change, next| next.deps().contains(&change.hash()));
        if is_chain && changes.first().is_none_or(is_on_top) {
            return false;
        }
        let are_causal = catch_unwind(AssertUnwindSafe(|| ancestry::refer_to_ancestors(&self.doc, changes)));
        are_causal.unwrap_or(false) && self.merge(changes).is_ok()
    }

    /// Takes the next linear chain. Skips known changes and rejects descendants of rejected ones.
    fn next_chain(&mut self, waiting: &mut Vec<Change>) -> Option<Vec<Change>> {
        let mut chain: Vec<Change> = Vec::new();
        let mut left = Vec::new();
        for change in waiting.drain(..) {
            if self.holds(&change.hash()) {
                continue;
            }
            if change.deps().iter().any(|dep| self.refused.contains_key(&ChangeHash(dep.0))) {
                self.refuse(&change, Quarantine::Ancestor);
                continue;
            }
            let in_chain = |dep: &AutomergeHash| chain.iter().rev().any(|link| link.hash() == *dep);
            let continues = match chain.last() {
                None => true,
                Some(last) => change.deps().contains(&last.hash()),
            };
            if continues && change.deps().iter().all(|dep| in_chain(dep) || self.holds(dep)) {
                chain.push(change);
            } else if chain.is_empty() {
                self.refuse(&change, Quarantine::Apply);
            } else {
                left.push(change);
            }
        }
        *waiting = left;
        (!chain.is_empty()).then_some(chain)
    }

    fn try_chain(&mut self, chain: &[Change]) -> Result<(), Quarantine> {
        match self.admit(chain) {
            Ok(()) => return Ok(()),
            Err(reason) => {
                // The document itself may be broken.
                verify_caught(self.doc.clone(), &[], self.is_shallow)?;
                if let [only] = chain {
                    self.refuse(only, reason);
                    return Ok(());
                }
            }
        }
        let mut links = chain.iter();
        for change in links.by_ref() {
            if let Err(reason) = self.admit(std::slice::from_ref(change)) {
                self.refuse(change, reason);
                break;
            }
        }
        for descendant in links {
            self.refuse(descendant, Quarantine::Ancestor);
        }
        Ok(())
    }

    fn admit(&mut self, chain: &[Change]) -> Result<(), Quarantine> {
        let deps = chain.first().map(Change::deps).unwrap_or_default();
        let on_top = self.doc.get_heads().iter().all(|head| deps.contains(head));
        if !on_top {
            let doc = &self.doc;
            let fork = catch_unwind(AssertUnwindSafe(|| doc.fork_at(deps)))
                .map_err(|_panic| Quarantine::Panic)?
                .map_err(|_error| Quarantine::Apply)?;
            verify_caught(fork, chain, self.is_shallow)?;
        }
        self.merge(chain)
    }

    fn merge(&mut self, changes: &[Change]) -> Result<(), Quarantine> {
        self.doc = verify_caught(self.doc.clone(), changes, self.is_shallow)?;
        self.applied_bytes += changes.iter().map(|change| change.raw_bytes().len()).sum::<usize>();
        Ok(())
    }

    fn holds(&self, hash: &AutomergeHash) -> bool {
        self.doc.get_missing_deps(std::slice::from_ref(hash)).is_empty()
    }

    fn refuse(&mut self, change: &Change, reason: Quarantine) {
        self.refused.insert(ChangeHash(change.hash().0), reason);
    }
}

fn verify_caught(copy: Automerge, changes: &[Change], is_shallow: bool) -> Result<Automerge, Quarantine> {
    catch_unwind(AssertUnwindSafe(move || verify(copy, changes, is_shallow))).map_err(|_panic| Quarantine::Panic)?
}

fn verify(mut doc: Automerge, changes: &[Change], is_shallow: bool) -> Result<Automerge, Quarantine> {
    apply(&mut doc, changes.to_vec())?;
    let value = read::document(&doc).map_err(|_| Quarantine::Apply)?;
    let mut again = if is_shallow { round_tripped(&doc, changes)? } else { reloaded(&doc, &value)? };
    again.set_actor(ActorId::from(&[0; 16][..]));
    let mut write = again.transaction();
    write.put(ROOT, "", 0).map_err(|_| Quarantine::Apply)?;
    write.rollback();
    Ok(doc)
}

fn reloaded(doc: &Automerge, value: &Map<String, Value>) -> Result<Automerge, Quarantine> {
    let loaded = Automerge::load(&doc.save_nocompress()).map_err(|_| Quarantine::Reload)?;
    let reloaded = read::document(&loaded).map_err(|_| Quarantine::Reload)?;
    if loaded.get_heads() == doc.get_heads() && reloaded == *value { Ok(loaded) } else { Err(Quarantine::Reload) }
}

/// A shallow document cannot be saved. Instead, check that each change round-trips, which detects the same defects.
fn round_tripped(doc: &Automerge, changes: &[Change]) -> Result<Automerge, Quarantine> {
    let is_held = |change: &Change| doc.get_change_by_hash(&change.hash()).is_some_and(|held| held == *change);
    if changes.iter().all(is_held) { Ok(doc.clone()) } else { Err(Quarantine::Reload) }
}
