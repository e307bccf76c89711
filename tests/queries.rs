//! Queries on lists and feeds, compared with a model that evaluates conditions as data and never parses one.
//!
//! 1. The pages of a list, joined, are the matching documents in the order that the manual defines.
//! 2. While other documents change, they still have each unchanged one exactly once.
//! 3. A reader that applies a feed's events holds the query's result, wherever it has resumed.

mod indexes;
mod live;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Command;

use knot_engine::{Random, Seed};
use serde_json::{Value, json};
use support::client::Event;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Server, Setup};

type Documents = BTreeMap<String, Value>;
/// A pointer or [`KEY`], and what follows it in the parameter `order`.
type SortField = (&'static str, &'static str);

const FIELDS: [&str; 3] = ["/a", "/b", "/in/c"];
const KEY: &str = "/key()";

fn pick<T: Clone>(random: &mut Random, among: &[T]) -> T {
    among[random.index(among.len())].clone()
}

fn scalar(random: &mut Random) -> Value {
    let all =
        json!([null, true, false, -1, 0, 2, 2.0, 2.5, 10, "", "2", "10", "true", "ab", "a,b", "aab", "B", "é \""]);
    pick(random, all.as_array().unwrap())
}

fn document(random: &mut Random) -> Value {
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
struct Condition {
    field: &'static str,
    is_negated: bool,
    operator: &'static str,
    operands: Vec<Value>,
    /// The conditions inside `or` and `and`.
    parts: Vec<Self>,
}

impl Condition {
    fn random(random: &mut Random) -> Self {
        Self::within(2, random)
    }

    fn within(depth: u8, random: &mut Random) -> Self {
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

    fn text(&self) -> String {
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

    fn holds(&self, document: &Value) -> bool {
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

fn conditions(random: &mut Random, count: u64) -> (Vec<Condition>, String) {
    let conditions: Vec<Condition> = (0..count).map(|_| Condition::random(random)).collect();
    let parameters = conditions.iter().map(|condition| format!("&where={}", encoded(&condition.text()))).collect();
    (conditions, parameters)
}

fn matching(documents: &Documents, conditions: &[Condition]) -> Documents {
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

fn order(fields: u64, random: &mut Random) -> Vec<SortField> {
    let sortings = ["", ".asc", ".desc", ".nullsfirst", ".desc.nullslast"];
    (0..fields).map(|_| (pick(random, &[&FIELDS[..], &[KEY]].concat()), pick(random, &sortings))).collect()
}

/// The entries must be in key order.
fn sort(entries: &mut [(String, Value)], order: &[SortField]) {
    order.iter().rev().for_each(|field| entries.sort_by(|one, other| by_field(one, other, *field)));
}

fn parameter(order: &[SortField]) -> String {
    let order: Vec<String> = order.iter().map(|(field, sorting)| dotted(field) + sorting).collect();
    if order.is_empty() { String::new() } else { format!("&order={}", order.join(",")) }
}

/// Calls `between` after each page but the last. Returns the entries and the pages.
fn list(client: &Client, query: &str, mut between: impl FnMut()) -> (Vec<(String, Value)>, Vec<Value>) {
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

fn path(key: &str) -> String {
    format!("/api/documents/things/{key}")
}

/// The documents that the server has read since its start.
fn reads(client: &Client) -> u64 {
    let metrics = client.get("/metrics").text();
    let counts = metrics.lines().filter(|line| line.starts_with("knot_stored_reads") || line.starts_with("knot_reads"));
    counts.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

/// Writes or deletes one of `count` documents.
fn change(client: &Client, documents: &mut Documents, (prefix, count): (&str, u64), random: &mut Random) {
    let key = format!("{prefix}{}", random.below(count));
    if documents.remove(&key).is_some() && random.below(4) == 0 {
        assert!(client.delete(&path(&key)).status < 300);
    } else {
        assert!(client.put(&path(&key), &document(random)).status < 300);
        // A write of 2.0 over 2 may change nothing.
        documents.insert(key.clone(), client.get(&path(&key)).expect(200).json());
    }
}

#[test]
fn lists_agree_with_the_model_on_every_server_while_other_documents_change() {
    let servers = cluster::start(Setup::cluster(&["au", "au"]));
    let (mut random, mut documents) = (Random::new(&Seed::from([1; 32]), "lists"), Documents::new());
    let writer = servers[0].client();
    (0..150).for_each(|_| change(&writer, &mut documents, ("k", 60), &mut random));
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    let (mut others, mut selective) = (Documents::new(), 0);
    for round in 0..300 {
        let count = random.below(3);
        let (conditions, mut query) = conditions(&mut random, count);
        let mut expected = Vec::from_iter(matching(&documents, &conditions));
        let fields = random.below(3);
        let order = order(fields, &mut random);
        sort(&mut expected, &order);
        query.push_str(&parameter(&order));
        write!(query, "&limit={}", pick(&mut random, &[7, 20, 1_000])).unwrap();
        selective += usize::from((1..documents.len()).contains(&expected.len()));

        let client = servers[round % 2].client();
        let (found, pages) = list(&client, &format!("{query}&prefix=k&count=true"), || {});
        assert_eq!(found, expected, "{conditions:?} {order:?}");
        assert!(pages.iter().all(|page| page["count"] == expected.len()), "{conditions:?}");
        if round % 5 == 0 {
            let (mut found, _) = list(&client, &query, || change(&writer, &mut others, ("j", 20), &mut random));
            found.retain(|(key, _)| key.starts_with('k'));
            assert_eq!(found, expected, "{conditions:?} {order:?}");
        }
    }
    assert!(selective > 120, "{selective}");
}

#[test]
fn keys_fields_and_counts_select_what_they_name() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    for (key, n) in [("a", 3), ("ab", 2), ("b%20c", 1), ("gone", 0)] {
        client.put(&path(key), &json!({"n": n, "at": {"city": key, "zip": 1}})).expect(201);
    }
    assert!(client.delete(&path("gone")).status < 300);
    let keys = |query: &str| list(&client, query, || {}).0.into_iter().map(|(key, _)| key).collect::<Vec<_>>();
    let named = "&key=b+c&key=gone&key=a&key=absent&key=a&key=&key=b";
    assert_eq!([keys(named), keys(&format!("{named}&limit=1"))], [["a", "b c"]; 2]);
    assert_eq!(keys(&format!("{named}&order=n&limit=1")), ["b c", "a"]);
    assert_eq!([keys(&format!("{named}&prefix=a")), keys(&format!("{named}&where=n.gt.1"))], [["a"]; 2]);
    for order in ["", "&order=at.city"] {
        let (entries, _) = list(&client, &format!("&where=n.eq.3&fields=at.city,absent{order}"), || {});
        assert_eq!(entries, [("a".to_owned(), json!({"at": {"city": "a"}}))]);
        let (entries, _) = list(&client, &format!("&where=n.eq.3&values=false{order}"), || {});
        assert_eq!(entries, [("a".to_owned(), Value::Null)]);
    }
    let page = |query: &str| client.get(&format!("/api/documents/things?limit=1{query}"));
    let counts = ["", "&prefix=a", named, "&where=n.eq.9"]
        .map(|query| page(&format!("&count=true{query}")).json()["count"].take());
    assert_eq!((json!(counts), page("").json().get("count")), (json!([3, 2, 2, 0]), None));
    page("&where=n.eqq.1").expect_error(400, "`eqq` is not an operator at character 3 of where=n.eqq.1");
    page("&order=n&after=a").expect_error(400, "not the `next` of a list with this order");
    page("&order=n&order=at").expect_error(400, "order");
    client.get("/api/changes?where=n").expect_error(400, "expected an operator");
}

fn cli(server: &Server, arguments: &str) -> String {
    let mut command = Command::new(support::knot());
    command.env_clear().env("KNOT_CONFIG", server.config()).arg("doc").args(arguments.split(' '));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn large_documents_end_pages_early_and_none_is_skipped() {
    let server = Server::start(Setup::new("n1", "au"));
    let (client, count) = (server.client(), 80);
    for n in 0..count {
        // Sizes differ, so that a small document could slip into a page behind a large one that did not fit.
        let text = "x".repeat(if n % 10 == 0 { 1 } else { 1_000_000 });
        client.put(&path(&format!("{n:02}")), &json!({"n": n, "rank": n * 7 % 20, "text": text})).expect(201);
    }
    let (entries, pages) = list(&client, "&where=n.eq.79&fields=n", || {});
    assert_eq!((entries, &pages[0]["data"]), (vec![("79".to_owned(), json!({"n": 79}))], &json!([])));
    let (entries, pages) = list(&client, "&prefix=1&order=rank", || {});
    let ranks: Vec<_> = entries.iter().map(|(_, value)| value["rank"].as_u64().unwrap()).collect();
    assert!(ranks.len() == 10 && ranks.is_sorted() && pages.len() > 3, "{ranks:?}");

    let listed: Value = serde_json::from_str(&cli(&server, "list things --where n.gte.79 --fields n --json")).unwrap();
    assert_eq!(listed["data"][0]["value"], json!({"n": 79}));
    let events = client.changes("?where=n.eq.79", &[]).take_while(|event| event.name != "snapshot-end");
    let names: Vec<String> = events.map(|event| event.name).collect();
    assert!(names.len() > 3 && names.ends_with(&["heartbeat".to_owned(), "change".to_owned()]), "{names:?}");
}

#[test]
fn the_command_line_queries_exports_and_watches() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    for (key, due, done) in [("a", 2, false), ("b", 3, false), ("c", 4, true), ("d", 1, false)] {
        client.put(&path(key), &json!({"due": due, "done": done})).expect(201);
    }
    let listed = cli(&server, "list things --where done.is.false --where due.gt.1 --order due.desc --count --json");
    let listed: Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(json!([listed["count"], listed["data"][0]["key"], listed["data"][1]["key"]]), json!([2, "b", "a"]));
    let exported = cli(&server, "export things --where done.is.true");
    assert_eq!(exported, "{\"collection\":\"things\",\"key\":\"c\",\"value\":{\"done\":true,\"due\":4}}\n");
    assert_eq!(cli(&server, "export things --where due.gt.9"), "");
    let id = client.changes("?since=now", &[]).expect("snapshot-end").id.unwrap();
    client.put(&path("a"), &json!({"done": true})).expect(200);
    let watched = cli(&server, &format!("watch things --where done.is.false --since {id} --once --json"));
    let watched: Value = serde_json::from_str(&watched).unwrap();
    assert_eq!(json!([watched["key"], watched["matches"], watched["deleted"]]), json!(["a", false, false]));
}

fn apply(mirror: &mut Documents, Event { name, data, .. }: &Event) {
    let key = data["key"].as_str().unwrap_or_default().to_owned();
    match name.as_str() {
        "change" if data["deleted"] == false => drop(mirror.insert(key, data["value"].clone())),
        "change" | "leave" => drop(mirror.remove(&key)),
        "reset" => mirror.clear(),
        _ => {}
    }
}

#[test]
fn a_reader_of_a_feed_holds_the_result_wherever_it_resumes() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let (mut random, mut documents) = (Random::new(&Seed::from([2; 32]), "feeds"), Documents::new());
    let (client, mut leaves) = (server.client(), 0);
    (0..40).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
    for round in 0..25 {
        let (conditions, query) = conditions(&mut random, 1);
        let (mut mirror, mut id) = (Documents::new(), String::new());
        let open = |id: &str| client.changes(&format!("?collection=things&values=true&since={id}{query}"), &[]);
        for _ in 0..4 {
            let mut events = open(&id);
            (0..random.below(3)).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
            for event in events.by_ref().take(1 + random.index(8)) {
                apply(&mut mirror, &event);
                leaves += usize::from(event.name == "leave");
                id = event.id.unwrap();
                if event.name == "snapshot-end" {
                    break;
                }
            }
            (0..3).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
        }
        if round % 10 == 0 {
            server.kill();
            server.restart();
        }
        open(&id).take_while(|event| event.name != "snapshot-end").for_each(|event| apply(&mut mirror, &event));
        assert_eq!(mirror, matching(&documents, &conditions), "{conditions:?}");
    }
    assert!(leaves > 20, "{leaves}");
}

#[test]
fn a_feed_names_only_the_documents_that_its_reader_may_hold() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    let put =
        |key: &str, done: bool, n: u8| assert!(client.put(&path(key), &json!({"done": done, "n": n})).status < 300);
    let open = |since: &str| client.changes(&format!("?where=done.eq.false&since={since}"), &[]);
    let summary = |event: Event| {
        assert!(event.data.get("value").is_none(), "{event:?}");
        let name = if event.data["deleted"] == true { "delete" } else { &event.name };
        format!("{name} {}", event.data["key"].as_str().unwrap_or("-"))
    };
    [("a", false), ("b", true), ("c", false), ("d", true)].iter().for_each(|(key, done)| put(key, *done, 0));
    let (mut whole, mut later) = (open(""), open("now"));
    let (first, _) = whole.snapshot();
    assert!(later.snapshot().0.is_empty());
    let resumed = open(first[0].id.as_ref().unwrap()).take(2).map(summary);
    assert_eq!(resumed.collect::<Vec<_>>(), ["change c", "snapshot-end -"]);

    [("b", true, 1), ("b", true, 2), ("a", true, 1), ("a", true, 2)]
        .iter()
        .for_each(|(key, done, n)| put(key, *done, *n));
    assert!(["a", "c"].iter().all(|key| client.delete(&path(key)).status < 300));
    put("d", false, 1);
    // The feed may read a value after a later write, and so report the delete of `a` at once.
    let told = |events: support::client::Events, count| {
        events.take(count).map(summary).map(|told| told.replace("delete a", "leave a")).collect::<Vec<_>>()
    };
    assert_eq!(told(whole, 3), ["leave a", "delete c", "change d"]);
    assert_eq!(told(later, 4), ["leave b", "leave a", "delete c", "change d"]);
}
