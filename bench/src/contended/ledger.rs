//! What the contended documents must hold.

use std::io;

use serde_json::Value;

use super::document_name;
use super::edit::{Edit, Operation};
use crate::documents::mix;

/// The two values of a conflict in the field `owner`.
pub(super) const CONFLICT_OWNERS: [&str; 2] = ["bob", "eve"];
const RECORD_BYTES: usize = 87;

/// The first value of all documents, and every edit since.
#[derive(Debug)]
pub(super) struct Ledger {
    body: String,
    edits: Vec<Edit>,
}

impl Ledger {
    pub(super) fn new(kilobytes: usize) -> Self {
        let items: Vec<String> = (0..).take(kilobytes * 1_000 / RECORD_BYTES).map(record).collect();
        let items = items.join(",");
        let body = format!(r#"{{"count":0,"f0":0,"f1":0,"f2":0,"log":[],"owner":"ann","items":[{items}]}}"#);
        Self { body, edits: Vec::new() }
    }

    pub(super) fn body(&self) -> &str {
        &self.body
    }

    pub(super) fn add(&mut self, edit: Edit) {
        self.edits.push(edit);
    }

    /// Fails unless the servers' `copies` are equal, and show each edit of `document` exactly once.
    pub(super) fn check(&self, document: u64, copies: &[Value], has_conflict: bool) -> io::Result<()> {
        let name = document_name(document);
        let mut found = copies[0].clone();
        if copies.iter().any(|copy| *copy != found) {
            return Err(io::Error::other(format!("the servers return different values for {name}")));
        }

        // The servers may choose the order of concurrent appends, and the winner of a conflict.
        let mut expected = self.expected(document)?;
        if let Some(Value::Array(log)) = found.get_mut("log") {
            log.sort_by_key(Value::as_u64);
        }
        if has_conflict {
            let [one, other] = CONFLICT_OWNERS;
            expected["owner"] = if found["owner"] == one { one.into() } else { other.into() };
        }

        if found != expected {
            return Err(io::Error::other(format!("the servers agree on a wrong value for {name}")));
        }
        Ok(())
    }

    fn expected(&self, document: u64) -> io::Result<Value> {
        let mut value: Value = serde_json::from_str(&self.body)?;
        let mut log = Vec::new();
        let mut count = 0_u64;
        for edit in self.edits.iter().filter(|edit| edit.document == document) {
            match edit.operation {
                Operation::SetField => value[format!("f{}", edit.field)] = edit.number.into(),
                Operation::Append => log.push(edit.number),
                Operation::Increment => count += 1,
            }
        }

        value["log"] = log.into();
        value["count"] = count.into();
        Ok(value)
    }
}

/// An element of `items`, of about [`RECORD_BYTES`].
fn record(id: u64) -> String {
    let noise = mix(id);
    format!(r#"{{"id":{id},"name":"catalogue {noise:016x}","ok":true,"price":{}.5,"tags":["a","b"]}}"#, noise % 100)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_lost_or_repeated_edit_fails_the_check() {
        let mut ledger = Ledger::new(0);
        let operations = [Operation::Append, Operation::Append, Operation::Increment, Operation::SetField];
        for (number, operation) in (1..).zip(operations) {
            ledger.add(Edit { document: 0, operation, field: 1, number });
        }
        let right = json!({"count": 1, "f0": 0, "f1": 4, "f2": 0, "log": [2, 1], "owner": "ann", "items": []});
        ledger.check(0, &[right.clone(), right.clone()], false).unwrap();

        for (field, value) in [("count", json!(0)), ("f1", json!(0)), ("log", json!([2])), ("log", json!([1, 2, 2]))] {
            let mut wrong = right.clone();
            wrong[field] = value;
            assert!(ledger.check(0, &[right.clone(), wrong.clone()], false).is_err(), "{field} on one server");
            assert!(ledger.check(0, &[wrong], false).is_err(), "{field} on all servers");
        }
    }
}
