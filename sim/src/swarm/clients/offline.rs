//! Writes of a client that edits its own *copy* of a document, and names that as its base.
//!
//! The client keeps its copy for several edits, and sends each to any machine. It uses no condition and no `test`. So if a
//! server takes an index or a difference from another version, it removes a mark that the client has not seen.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::writes::{self, JSON_PATCH, MERGE_PATCH, Prepared, patch, url};
use super::{Client, reads};
use crate::harness::Request;
use crate::scenario::Target;
use crate::swarm::history::marks::{self, LIST, TITLE};
use crate::swarm::scenario::{Step, Verb};

/// The client reads a new copy before each edit whose mark is a multiple of this.
const EDITS_PER_COPY: u32 = 5;

/// What the client has stored.
#[derive(Default)]
pub(super) struct OfflineStore {
    copies: BTreeMap<Target, DocumentCopy>,
    /// Each edit by its mark, so that a retry repeats it exactly.
    outbox: BTreeMap<(Target, u32), QueuedWrite>,
}

#[derive(Clone)]
struct DocumentCopy {
    base: String,
    value: Value,
    /// The marks of the title and its rivals.
    titles: BTreeSet<u32>,
    /// Every mark that the copy has shown.
    marks: BTreeSet<u32>,
}

#[derive(Clone)]
struct QueuedWrite {
    prepared: Prepared,
    /// The copy with this edit, but still with the old base.
    edited: DocumentCopy,
}

/// Builds the step's request. Returns `None` if there is nothing to edit.
pub(super) async fn prepare(client: &Client, step: &Step) -> Option<Prepared> {
    let stored = client.offline.lock().copies.get(&step.target()).cloned();
    let copy = match stored {
        Some(copy) if !step.mark.is_multiple_of(EDITS_PER_COPY) => Some(copy),
        Some(_) | None => read_copy(client, step).await,
    };

    let outbox = &mut client.offline.lock().outbox;
    let name = (step.target(), step.mark);
    if let Some(first) = outbox.get(&name) {
        return Some(first.prepared.clone());
    }

    let mut edited = copy?;
    let mut prepared = edited.edit(step)?;
    prepared.request = prepared.request.with("knot-base", &edited.base);
    outbox.insert(name, QueuedWrite { prepared: prepared.clone(), edited });
    Some(prepared)
}

/// Makes the edited copy the base of the next edit, or else drops the copy.
pub(super) fn handle_response(client: &Client, step: &Step, body: &Value) {
    let store = &mut *client.offline.lock();
    store.copies.remove(&step.target());
    if step.action != Verb::Delete
        && let Some(base) = body["base"].as_str()
        && let Some(queued) = store.outbox.get(&(step.target(), step.mark))
    {
        store.copies.insert(step.target(), DocumentCopy { base: base.to_owned(), ..queued.edited.clone() });
    }
}

async fn read_copy(client: &Client, step: &Step) -> Option<DocumentCopy> {
    let state = reads::state(client, step.node, &reads::request_for(&step.target())).await.ok()?;
    if !state.exists() {
        return None;
    }
    Some(DocumentCopy {
        titles: writes::title_marks(&state),
        marks: state.all_marks(),
        base: state.etag,
        value: state.value,
    })
}

impl DocumentCopy {
    /// Applies the step's edit, and returns its request.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest take no base")]
    fn edit(&mut self, step: &Step) -> Option<Prepared> {
        let mark = step.mark;
        self.marks.insert(mark);
        match step.action {
            Verb::Set => self.value[marks::field(mark)] = true.into(),
            Verb::Append => self.list()?.push(mark.into()),
            Verb::Increment => {
                let (pointer, by) = marks::increment(mark);
                let counter = &mut self.value[&pointer[1..]];
                *counter = (counter.as_i64().unwrap_or(0) + by).into();
            }
            Verb::Put => {
                self.list()?.push(mark.into());
                return Some(Prepared::new(Request::json("PUT", &url(step), &self.value)));
            }
            Verb::Title => {
                self.value[TITLE] = mark.into();
                let seen = std::mem::replace(&mut self.titles, BTreeSet::from([mark]));
                return Some(Prepared { seen, ..Prepared::new(patch(step, MERGE_PATCH, &json!({ TITLE: mark }))) });
            }
            Verb::Delete => {
                return Some(Prepared {
                    seen: self.marks.clone(),
                    ..Prepared::new(Request::empty("DELETE", &url(step)))
                });
            }
            Verb::Move => return self.move_element(step),
            Verb::Remove => return self.remove_element(step),
            _ => unreachable!("{step:?} takes no base"),
        }
        writes::blind_request(step).map(Prepared::new)
    }

    fn move_element(&mut self, step: &Step) -> Option<Prepared> {
        let list = self.list()?;
        let at = (step.mark as usize).checked_rem(list.len())?;
        list[..=at].rotate_right(1);
        Some(writes::move_to_start(step, at))
    }

    fn remove_element(&mut self, step: &Step) -> Option<Prepared> {
        let list = self.list()?;
        let element = list[(step.mark as usize).checked_rem(list.len())?].clone();

        let indexes = (0..list.len()).rev().filter(|at| list[*at] == element);
        let operations = indexes.map(|at| json!({ "op": "remove", "path": format!("/{LIST}/{at}") })).collect();
        list.retain(|other| *other != element);

        let seen = marks::in_field(LIST, &element).into_iter().collect();
        Some(Prepared { seen, ..Prepared::new(patch(step, JSON_PATCH, &operations)) })
    }

    fn list(&mut self) -> Option<&mut Vec<Value>> {
        self.value.get_mut(LIST)?.as_array_mut()
    }
}
