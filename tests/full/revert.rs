//! Random writes of two users, against an oracle that reads no history and compares no values.
//!
//! The oracle keeps two copies of the collection. One takes every write. The other stops taking ann's at the chosen
//! time, and so is what a revert of her changes must leave.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use steps::revert::{documents, now, path, revert, user};
use support::accounts::standalone;
use support::releases::{self, Commit};
use support::{Client, Server, Setup};

const KEYS: usize = 24;
const FIELDS: [&str; 4] = ["/a", "/b", "/inner/a", "/inner/b"];

type Collection = BTreeMap<String, Value>;

enum Write {
    Create,
    Set(&'static str, Value),
    Remove(&'static str),
    Append(Value),
    Delete,
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % bound
    }

    /// A write that changes `document`. Others leave no trace.
    fn write(&mut self, document: Option<&Value>) -> Write {
        let Some(document) = document else { return Write::Create };
        let (field, fresh) = (FIELDS[self.below(FIELDS.len())], json!(format!("v{}", self.0)));
        match self.below(16) {
            0 => Write::Delete,
            1..=4 => Write::Append(fresh),
            5..=7 if document.pointer(field).is_some() => Write::Remove(field),
            8..=9 if document.pointer(field) != Some(&Value::Null) => Write::Set(field, Value::Null),
            _ => Write::Set(field, fresh),
        }
    }
}

impl Write {
    fn send(&self, client: &Client, key: &str) {
        let patch = |operation: Value| client.patch(&path(key), "application/json-patch+json", &json!([operation]));
        let reply = match self {
            Self::Create => client.put(&path(key), &json!({"inner": {}, "list": []})),
            Self::Set(field, value) => patch(json!({"op": "add", "path": field, "value": value})),
            Self::Remove(field) => patch(json!({"op": "remove", "path": field})),
            Self::Append(value) => patch(json!({"op": "add", "path": "/list/-", "value": value})),
            Self::Delete => client.delete(&path(key)),
        };
        assert_eq!(reply.json()["changed"], true, "{}", reply.text());
    }

    fn apply(&self, collection: &mut Collection, key: &str) {
        let mut set = |field: &str, value: Option<&Value>| {
            let (parent, name) = field.rsplit_once('/').unwrap();
            let fields = collection.get_mut(key).unwrap().pointer_mut(parent).unwrap().as_object_mut().unwrap();
            fields.remove(name);
            fields.extend(value.map(|value| (name.to_owned(), value.clone())));
        };
        match self {
            Self::Set(field, value) => set(field, Some(value)),
            Self::Remove(field) => set(field, None),
            Self::Append(value) => collection.get_mut(key).unwrap()["list"].as_array_mut().unwrap().push(value.clone()),
            Self::Create => drop(collection.insert(key.to_owned(), json!({"inner": {}, "list": []}))),
            Self::Delete => drop(collection.remove(key)),
        }
    }
}

fn check_laws(server: &Server, seed: u64) {
    let (ann, bob, mut random) = (user(server, "ann"), user(server, "bob"), Random(seed));
    let mut all = Collection::new();
    for _ in 0..KEYS * 3 {
        let key = format!("k{}", random.below(KEYS - 4));
        let write = random.write(all.get(&key));
        write.send([&ann, &bob][random.below(2)], &key);
        write.apply(&mut all, &key);
    }
    let (time, then, mut without_ann) = (now(), all.clone(), all.clone());
    // The documents that ann has created or deleted. If bob built on that, his writes could not stay without hers.
    let mut hers = Vec::new();
    for _ in 0..KEYS * 8 {
        let key = format!("k{}", random.below(KEYS));
        let (write, is_ann) = (random.write(all.get(&key)), random.below(2) == 0 || hers.contains(&key));
        write.send(if is_ann { &ann } else { &bob }, &key);
        write.apply(&mut all, &key);
        if !is_ann {
            write.apply(&mut without_ann, &key);
        } else if matches!(write, Write::Create | Write::Delete) {
            hers.push(key);
        }
    }
    assert!(all != without_ann && without_ann != then && !hers.is_empty());

    let states = || server.client().changes("?collection=c", &[]).snapshot().0;
    let before = now();
    for (arguments, expected) in [(format!("{time} --by ann"), without_ann), (time, then), (before, all)] {
        let (arguments, untouched) = (format!("c --to {arguments}"), states());
        let preview = revert(server, &format!("{arguments} --dry-run"), 0);
        assert_eq!(states(), untouched, "a dry run writes nothing");
        assert_eq!(revert(server, &arguments, 0)["data"], preview["data"], "a dry run tells what will happen");
        assert_eq!(documents(server), json!(expected), "{arguments}");
        let reverted = states();
        revert(server, &arguments, 0);
        assert_eq!(states(), reverted, "a second run writes nothing");
    }
}

#[test]
fn reverts_agree_with_the_oracle() {
    check_laws(&standalone(), 1);
}

#[test]
fn reverts_work_on_the_previous_release() {
    releases::with_each(Commit::C51b150e7.., "reverts", |release| {
        let setup = Setup { binary: Some(release.binary.clone()), ..Setup::new("n0", "au") };
        check_laws(&Server::start(setup), 3);
    });
}
