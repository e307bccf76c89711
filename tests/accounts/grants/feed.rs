//! A reader that applies the feed holds exactly the documents of its current grants.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::json;
use steps::grants::{SECRET, USE_TOKENS, User, fill, grants};
use support::Events;
use support::accounts::standalone;

/// What a reader has built from the feed.
#[derive(Default)]
pub(super) struct Mirror {
    keys: BTreeSet<String>,
    position: String,
    resets: usize,
}

impl Mirror {
    /// Applies events up to the first one of this name.
    pub(super) fn follow(&mut self, events: &mut Events, last: &str) -> Vec<&str> {
        loop {
            let event = events.next().unwrap_or_else(|| panic!("the feed ended before {last}"));
            assert!(!event.data.to_string().contains(SECRET), "{event:?}");
            match event.name.as_str() {
                "reset" => (self.keys, self.resets) = (BTreeSet::new(), self.resets + 1),
                "change" => drop(self.keys.insert(event.data["key"].as_str().unwrap().to_owned())),
                _ => {}
            }
            self.position = event.id.unwrap();
            if event.name == last {
                return self.keys.iter().map(String::as_str).collect();
            }
        }
    }
}

#[test]
fn an_open_feed_is_reset_when_its_documents_change() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[USE_TOKENS], &["read todos a:"]);
    fill(&admin, &["todos/a:1", "todos/b:1", &format!("todos/{SECRET}"), &format!("{SECRET}/a:1")]);
    let (token, token_path) = ann.token(&[], &["read *"]);
    let mut readers = [(&ann.client, "?collection=todos&where=n.gte.0"), (&token, "?values=true")]
        .map(|(client, query)| (Mirror::default(), client.changes(query, &[])));
    let mut expect = |last: &str, keys: &[&str], resets: usize| {
        for (mirror, events) in &mut readers {
            assert_eq!(mirror.follow(events, last), keys);
            assert_eq!(mirror.resets, resets);
        }
    };
    expect("snapshot-end", &["a:1"], 0);

    // This changes nothing that can be read.
    ann.set_grants(&admin, &["write todos a:"]);
    fill(&admin, &[format!("todos/{SECRET}2"), "todos/a:2".to_owned()]);
    expect("change", &["a:1", "a:2"], 0);

    ann.set_grants(&admin, &["read todos a:", "read todos b:"]);
    expect("snapshot-end", &["a:1", "a:2", "b:1"], 1);
    ann.set_grants(&admin, &["read todos b:"]);
    expect("snapshot-end", &["b:1"], 2);
    fill(&admin, &[format!("todos/a:{SECRET}"), "todos/b:2".to_owned()]);
    expect("change", &["b:1", "b:2"], 2);

    let [(mut mirror, mut events), (mut of_token, mut token_events)] = readers;
    ann.client.put(&token_path, &json!({"grants": grants(&["read todos b:2"])})).expect(200);
    assert_eq!(of_token.follow(&mut token_events, "snapshot-end"), ["b:2"]);
    ann.set_grants(&admin, &[]);
    assert_eq!(mirror.follow(&mut events, "reset"), [""; 0]);
    assert_eq!(events.next(), None);
    ann.client.get("/api/changes?collection=todos").expect(403);
}

#[test]
fn a_position_holds_only_under_the_grants_that_it_was_taken_with() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[], &[]);
    fill(&admin, &["todos/a:1", "todos/b:1"]);
    let mut mirror = Mirror { position: "0".to_owned(), ..Mirror::default() };
    for (granted, keys, resets) in [
        (&["read todos"][..], &["a:1", "b:1"][..], 0),
        (&["read todos a:"], &["a:1"], 1),
        (&["write todo* a:", "read notes"], &["a:1"], 1),
        (&["read todos b:"], &["b:1"], 2),
        (&["read *"], &["a:1", "b:1"], 3),
    ] {
        ann.set_grants(&admin, granted);
        let mut events = ann.client.changes("?collection=todos", &[("last-event-id", &mirror.position)]);
        assert_eq!(mirror.follow(&mut events, "snapshot-end"), keys, "{granted:?}");
        assert_eq!(mirror.resets, resets, "{granted:?}");
    }
    ann.client.get("/api/changes?collection=knot.users").expect(403);
}

#[test]
fn a_template_cannot_take_forbidden_documents_for_missing_ones() {
    let server = standalone();
    let ann = User::new(&server.client(), "ann", &[], &["read rules allow-"]);
    ann.client.get("/api/changes?collection=rules&prefix=deny-").expect(403);
    let template = server.config().with_file_name("rules.j2");
    for (source, code) in
        [("doc('rules', 'allow-1')", 0), ("doc('rules', 'allow')", 4), ("docs('rules', prefix='deny-')", 4)]
    {
        std::fs::write(&template, format!("{{{{ {source} is defined }}}}")).unwrap();
        let mut render = Command::new(support::knot());
        render.env_clear().env("KNOT_SERVER", server.setup.url()).env("KNOT_TOKEN", ann.client.token().unwrap());
        assert_eq!(render.arg("render").arg(&template).output().unwrap().status.code(), Some(code), "{source}");
    }
}
