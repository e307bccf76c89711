//! What the tests in `queries` share across tiers.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Command;
use std::time::Duration;

use knot_engine::Random;
use serde_json::{Value, json};
use support::{Client, Server, wait_for};

const FIELDS: [&str; 3] = ["/a", "/b", "/in/c"];
const KEY: &str = "/key()";

pub const SETTINGS: &str = "/api/collections/things";
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub type Documents = BTreeMap<String, Value>;

/// A pointer or `KEY`, and what follows it in the parameter `order`.
pub type SortField = (&'static str, &'static str);

pub fn pick<T: Clone>(random: &mut Random, among: &[T]) -> T {
    among[random.index(among.len())].clone()
}

pub fn scalar(random: &mut Random) -> Value {
    let all =
        json!([null, true, false, -1, 0, 2, 2.0, 2.5, 10, "", "2", "10", "true", "ab", "a,b", "aab", "B", "é \""]);
    pick(random, all.as_array().unwrap())
}

pub fn document(random: &mut Random) -> Value {
    let mut field = || match random.below(8) {
        0 => json!([scalar(random), scalar(random), scalar(random)]),
        _ => scalar(random),
    };
    let mut document = json!({"a": field(), "b": field(), "in": {"c": field()}});
    document.as_object_mut().unwrap().retain(|_, _| random.below(6) > 0);
    document
}

fn encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        write!(encoded, "%{byte:02x}").unwrap();
        encoded
    })
}

fn dotted(pointer: &str) -> String {
    pointer[1..].replace('/', ".")
}

/// `None` for values of different types.
fn compare(one: &Value, other: &Value) -> Option<Ordering> {
    match (one, other) {
        (Value::Null, Value::Null) => Some(Ordering::Equal),
        (Value::Bool(one), Value::Bool(other)) => Some(one.cmp(other)),
        (Value::String(one), Value::String(other)) => Some(one.chars().cmp(other.chars())),
        _ => one.as_f64()?.partial_cmp(&other.as_f64()?),
    }
}

fn is_like(text: &[u8], pattern: &[u8]) -> bool {
    match pattern.split_first() {
        Some((b'*', rest)) => (0..=text.len()).any(|skipped| is_like(&text[skipped..], rest)),
        Some((first, rest)) => text.first() == Some(first) && is_like(&text[1..], rest),
        None => text.is_empty(),
    }
}

#[derive(Debug)]
pub struct Condition {
    pub field: &'static str,
    pub is_negated: bool,
    pub operator: &'static str,
    pub operands: Vec<Value>,
    /// The conditions inside `or` and `and`.
    pub parts: Vec<Self>,
}

impl Condition {
    pub fn random(random: &mut Random) -> Self {
        Self::within(2, random)
    }

    pub fn within(depth: u8, random: &mut Random) -> Self {
        let all = ["eq", "neq", "lt", "lte", "gt", "gte", "in", "like", "ilike", "cs", "is", "or", "or", "and"];
        let operator = pick(random, &all[..if depth == 0 { 11 } else { 14 }]);
        let count = if ["or", "and"].contains(&operator) { 1 + random.below(3) } else { 0 };
        let parts = (0..count).map(|_| Self::within(depth - 1, random)).collect();
        let operands = match operator {
            "in" | "cs" => (0..=random.below(2)).map(|_| scalar(random)).collect(),
            "like" => vec![json!(pick(random, &["*", "a*", "*b", "a*ab", "*a*b*", "2"]))],
            "ilike" => vec![json!(pick(random, &["A*", "*b", "É*"]))],
            "is" => vec![json!(pick(random, &["null", "missing", "true", "false"]))],
            "eq" | "neq" => vec![scalar(random)],
            _ => vec![Some(scalar(random)).filter(|bound| !bound.is_null()).unwrap_or(json!(1))],
        };
        Self { field: pick(random, &FIELDS), is_negated: random.below(3) == 0, operator, operands, parts }
    }

    pub fn text(&self) -> String {
        let not = if self.is_negated { "not." } else { "" };
        if !self.parts.is_empty() {
            let parts: Vec<String> = self.parts.iter().map(Self::text).collect();
            return format!("{not}{}({})", self.operator, parts.join(","));
        }
        let list = self.operands.iter().map(Value::to_string).collect::<Vec<_>>().join(",");
        let operand = match self.operator {
            "in" => format!("({list})"),
            "cs" => format!("{{{list}}}"),
            "like" | "ilike" | "is" => self.operands[0].as_str().unwrap().to_owned(),
            _ => list,
        };
        format!("{}.{not}{}.{operand}", dotted(self.field), self.operator)
    }

    pub fn holds(&self, document: &Value) -> bool {
        let (field, first) = (document.pointer(self.field), &self.operands[0]);
        let is_equal = |one: &Value, other: &Value| compare(one, other) == Some(Ordering::Equal);
        let order = field.and_then(|field| compare(field, first));
        let holds = match (self.operator, first.as_str()) {
            ("eq" | "in", _) => self.operands.iter().any(|operand| field.is_some_and(|field| is_equal(field, operand))),
            ("or", _) => self.parts.iter().any(|part| part.holds(document)),
            ("and", _) => self.parts.iter().all(|part| part.holds(document)),
            ("ilike", Some(pattern)) => (field.and_then(Value::as_str))
                .is_some_and(|text| is_like(text.to_lowercase().as_bytes(), pattern.to_lowercase().as_bytes())),
            ("neq", _) => order != Some(Ordering::Equal),
            ("lt", _) => order == Some(Ordering::Less),
            ("gt", _) => order == Some(Ordering::Greater),
            ("lte", _) => matches!(order, Some(Ordering::Less | Ordering::Equal)),
            ("gte", _) => matches!(order, Some(Ordering::Greater | Ordering::Equal)),
            ("like", Some(pattern)) => {
                field.and_then(Value::as_str).is_some_and(|text| is_like(text.as_bytes(), pattern.as_bytes()))
            }
            ("cs", _) => field.and_then(Value::as_array).is_some_and(|elements| {
                self.operands.iter().all(|operand| elements.iter().any(|element| is_equal(element, operand)))
            }),
            (_, Some("missing")) => field.is_none(),
            (_, Some("null")) => field.is_none_or(Value::is_null),
            (_, word) => field == Some(&json!(word == Some("true"))),
        };
        holds != self.is_negated
    }
}

pub fn conditions(random: &mut Random, count: u64) -> (Vec<Condition>, String) {
    let conditions: Vec<Condition> = (0..count).map(|_| Condition::random(random)).collect();
    let parameters = conditions.iter().map(|condition| format!("&where={}", encoded(&condition.text()))).collect();
    (conditions, parameters)
}

pub fn matching(documents: &Documents, conditions: &[Condition]) -> Documents {
    let mut found = documents.clone();
    found.retain(|_, document| conditions.iter().all(|condition| condition.holds(document)));
    found
}

fn by_field(one: &(String, Value), other: &(String, Value), (field, sorting): SortField) -> Ordering {
    let of = |(key, document): &(String, Value)| {
        if field == KEY { json!(key) } else { document.pointer(field).cloned().unwrap_or_default() }
    };
    let (one, other) = (&of(one), &of(other));
    let nulls_first = [".desc", ".nullsfirst"].contains(&sorting);
    if one.is_null() || other.is_null() {
        return (one.is_null() != nulls_first).cmp(&(other.is_null() != nulls_first));
    }
    let rank =
        |value: &Value| [value.is_boolean(), value.is_number(), value.is_string(), true].iter().position(|is| *is);
    let ascending = compare(one, other).unwrap_or_else(|| rank(one).cmp(&rank(other)));
    if sorting.starts_with(".desc") { ascending.reverse() } else { ascending }
}

pub fn order(fields: u64, random: &mut Random) -> Vec<SortField> {
    let sortings = ["", ".asc", ".desc", ".nullsfirst", ".desc.nullslast"];
    (0..fields).map(|_| (pick(random, &[&FIELDS[..], &[KEY]].concat()), pick(random, &sortings))).collect()
}

/// The entries must be in key order.
pub fn sort(entries: &mut [(String, Value)], order: &[SortField]) {
    order.iter().rev().for_each(|field| entries.sort_by(|one, other| by_field(one, other, *field)));
}

pub fn parameter(order: &[SortField]) -> String {
    let order: Vec<String> = order.iter().map(|(field, sorting)| dotted(field) + sorting).collect();
    if order.is_empty() { String::new() } else { format!("&order={}", order.join(",")) }
}

/// Calls `between` after each page but the last. Returns the entries and the pages.
pub fn list(client: &Client, query: &str, mut between: impl FnMut()) -> (Vec<(String, Value)>, Vec<Value>) {
    let (mut entries, mut pages, mut after) = (Vec::new(), Vec::new(), String::new());
    loop {
        let page = client.get(&format!("/api/documents/things?after={}{query}", encoded(&after))).expect(200).json();
        let entry = |entry: &Value| (entry["key"].as_str().unwrap().to_owned(), entry["value"].clone());
        entries.extend(page["data"].as_array().unwrap().iter().map(entry));
        pages.push(page.clone());
        let Some(next) = page["next"].as_str() else { return (entries, pages) };
        assert!(next > after.as_str(), "released clients require that cursors ascend: {query}");
        next.clone_into(&mut after);
        between();
    }
}

pub fn path(key: &str) -> String {
    format!("/api/documents/things/{key}")
}

/// Writes or deletes one of `count` documents.
pub fn change(client: &Client, documents: &mut Documents, (prefix, count): (&str, u64), random: &mut Random) {
    let key = format!("{prefix}{}", random.below(count));
    if documents.remove(&key).is_some() && random.below(4) == 0 {
        assert!(client.delete(&path(&key)).status < 300);
    } else {
        assert!(client.put(&path(&key), &document(random)).status < 300);
        // A write of 2.0 over 2 may change nothing.
        documents.insert(key.clone(), client.get(&path(&key)).expect(200).json());
    }
}

pub fn cli(server: &Server, arguments: &str) -> String {
    let mut command = Command::new(support::knot());
    command.env_clear().env("KNOT_CONFIG", server.config()).arg("doc").args(arguments.split(' '));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn wait_until_indexed(client: &Client) {
    let is_ready = || client.get(SETTINGS).expect(200).json()["index_status"][0]["state"] == "ready";
    wait_for("the indexes are built", TIMEOUT, || is_ready().then_some(()));
}

pub fn import(client: &Client, records: &[Value]) {
    let json = [("content-type", "application/json")];
    client.request("POST", "/api/documents/things", &json, Some(json!(records).to_string().as_bytes())).expect(200);
}
