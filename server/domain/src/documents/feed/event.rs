//! Describes a document in an event, and writes events as text.

use std::fmt::{self, Write as _};
use std::io::Write as _;

use knot_api::changes::{DocumentChange, FeedEvent};
use knot_engine::{ReadError, Summary};
use knot_node::handle::{DocumentJson, Handle, ServerEngine};
use serde::Serialize;

use super::{BUSY, End, EventId};
use crate::documents::conflicts;
use crate::documents::list::end_object;

/// Describes an update. It reuses the strings of `change`, so that an event allocates nothing.
pub(super) fn describe(summary: &Summary, mut change: DocumentChange) -> DocumentChange {
    let set = |text: &mut String, to: &dyn fmt::Display| {
        text.clear();
        let _ = write!(text, "{to}");
    };
    set(&mut change.scope, summary.id.scope());
    set(&mut change.etag, &summary.etag);
    summary.id.collection().clone_into(&mut change.collection);
    summary.id.key().clone_into(&mut change.key);
    change.sequence = summary.sequence;
    change.deleted = summary.deleted;

    change.conflicts.clear();
    change.expired = false;
    change.rank = None;
    change
}

/// Reads the document's current value, and puts its conflicts into `change`. If it is gone, `change` becomes a delete.
pub(super) async fn read_value(
    handle: &Handle,
    summary: &Summary,
    with_conflicts: bool,
    change: &mut DocumentChange,
) -> Result<Option<DocumentJson>, End> {
    let read = match handle.read_json(summary.id.clone()).await? {
        Ok(document) if with_conflicts => conflicts::add(handle, &summary.id, document).await?,
        read => read.map(|document| (document, Vec::new())),
    };

    match read {
        Ok((document, conflicts)) => {
            change.conflicts = conflicts;
            return Ok(Some(document));
        }
        Err(ReadError::Gone { etag }) => {
            let id = summary.id.clone();
            let has_expired = move |engine: &ServerEngine, _| {
                engine.summary(&id).is_some_and(|now| now.etag == etag && engine.has_expired(&now))
            };
            change.etag = etag.to_string();
            change.deleted = true;
            change.expired = handle.query(has_expired).await?;
        }
        // Deleted and purged meanwhile.
        Err(ReadError::NotFound) => change.deleted = true,
        Err(ReadError::Busy) => return Err(BUSY),
        // Omit the value; a direct read reports the error.
        Err(_) => {}
    }
    Ok(None)
}

/// Appends a server-sent event to `out`. `value` is compact JSON, and becomes the last field of the event.
pub(super) fn push(out: &mut Vec<u8>, id: Option<EventId>, event: &FeedEvent, value: Option<&[u8]>) {
    // These writes cannot fail, and compact JSON has no line breaks.
    let _ = writeln!(out, "event: {}", event.name());
    if let Some(id) = id {
        let _ = writeln!(out, "id: {id}");
    }

    out.extend_from_slice(b"data: ");
    let _ = serde_json::to_writer(&mut *out, event);
    // Remove the closing brace, so that the value can be copied in without parsing it.
    out.pop();
    end_object(out, value);
    out.extend_from_slice(b"\n\n");
}

/// Appends an event without an id.
pub(super) fn push_named(out: &mut Vec<u8>, name: &str, data: &impl Serialize) {
    let _ = write!(out, "event: {name}\ndata: ");
    let _ = serde_json::to_writer(&mut *out, data);
    out.extend_from_slice(b"\n\n");
}

#[cfg(test)]
mod tests {
    use knot_api::changes::{FeedProgress, FeedReset};

    use super::*;

    const RUN: &str = "00112233445566778899aabbccddeeff";

    #[test]
    fn a_copied_value_gives_the_bytes_of_the_declared_type() {
        let (mut change, value) = (DocumentChange::default(), serde_json::json!({"a": [1.5, "\n"]}));
        let (mut copied, mut typed) = (Vec::new(), Vec::new());
        push(&mut copied, None, &FeedEvent::Change(change.clone()), Some(value.to_string().as_bytes()));
        change.value = Some(value);
        push(&mut typed, None, &FeedEvent::Change(change), None);
        assert_eq!(copied, typed);
    }

    #[test]
    fn an_event_is_framed_on_lines_of_its_own() {
        let mut out = Vec::new();
        let mut reset = FeedReset::default();
        reset.reason = "a\nb".to_owned();
        push(&mut out, EventId::parse(&format!("{RUN}-1")), &FeedEvent::Reset(reset), None);
        let data = r#"{"buffer":0,"reason":"a\nb","sequence":0}"#;
        assert_eq!(out, format!("event: reset\nid: {RUN}-1\ndata: {data}\n\n").as_bytes());
        out.clear();
        push(&mut out, None, &FeedEvent::Heartbeat(FeedProgress::new(7)), None);
        assert_eq!(out, b"event: heartbeat\ndata: {\"sequence\":7}\n\n");
    }
}
