//! Events and errors keep their published form, and those of other releases are understood.

use knot_api::changes::{DocumentChange, FeedEvent, FeedProgress, FeedReset};
use knot_api::error::{AuthFailure, CausalRefusal, ErrorBody};
use serde::Deserialize;
use serde_json::{Value, json};

#[test]
fn events_read_back_and_unknown_ones_are_skipped() {
    let progress = FeedProgress::new(7);
    let events: [FeedEvent; 5] = [
        FeedEvent::Leave(DocumentChange::default()),
        FeedEvent::Change(DocumentChange::default()),
        FeedEvent::SnapshotEnd(progress),
        FeedEvent::Heartbeat(progress),
        FeedEvent::Reset(FeedReset::default()),
    ];
    for event in events {
        let data = serde_json::to_string(&event).unwrap().replacen('{', r#"{"new":1,"#, 1);
        assert_eq!(FeedEvent::parse(event.name(), &data).unwrap(), Some(event));
    }
    assert_eq!(FeedEvent::<Value>::parse("new", "?").unwrap(), None);
}

#[test]
fn a_null_etag_differs_from_a_missing_one() {
    for text in [r#"{"error":"e","etag":null,"hint":"h"}"#, r#"{"error":"e","hint":"h"}"#] {
        let body: ErrorBody = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&body).unwrap(), text);
    }
}

#[test]
fn bodies_of_earlier_and_later_releases_are_understood() {
    let read = |body: Value| ErrorBody::deserialize(body).unwrap();
    let later = read(json!({"error": "reworded", "hint": "", "auth": "required", "causal": "new", "new": 1}));
    assert_eq!((later.auth_failure(), later.causal), (Some(AuthFailure::Required), Some(CausalRefusal::Unknown)));
    assert_eq!(read(json!({"error": "wrong name or password"})).auth_failure(), Some(AuthFailure::WrongPassword));
}

#[test]
fn the_schema_keeps_its_published_form() {
    let mut schema = schemars::schema_for!(ErrorBody).to_value();
    for property in schema["properties"].as_object_mut().unwrap().values_mut() {
        property.as_object_mut().unwrap().remove("description");
    }
    let properties = json!({
        "auth": {"enum": ["required", "wrong_password", "joining", "code_required", "wrong_code", "factor_required"]},
        "base": {"enum": ["behind", "gone", "edited"]},
        "causal": {"enum": ["invalid", "behind", "busy"]},
        "error": {"type": "string"},
        "etag": {"type": ["string", "null"]},
        "field": {"type": "string"},
        "hint": {"type": "string"},
        "quota": {"type": "string"},
        "urls": {"type": "array", "items": {"type": "string"}},
        "user_deleted": {"type": "boolean", "default": false},
    });
    assert_eq!((&schema["properties"], &schema["required"]), (&properties, &json!(["error", "hint"])));
}
