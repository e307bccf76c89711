//! `Knot-Base`: a write merges with everything since the version that it names.

use std::thread;

use serde_json::{Value, json};
use steps::grants::{User, ann_with, grant};
use steps::operate::Shell;
use support::accounts::standalone;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_equal};
use support::{Client, Reply, Server, Setup, wait_until};

use super::files::open_file;
use super::schemas::JSON_PATCH;

const DOC: &str = "/api/documents/todos/k";

/// Sends an object by PUT, an array as a JSON Patch, and null as a DELETE. Equal requests have one key.
pub(crate) fn write(client: &Client, path: &str, base: &str, body: &Value) -> Reply {
    let key: String = format!("{base}{body}").chars().filter(char::is_ascii_alphanumeric).take(255).collect();
    let mut headers = vec![("knot-base", base), ("idempotency-key", &key)];
    let path = format!("{path}?require_base=true");
    if body.is_null() {
        return client.request("DELETE", &path, &headers, None);
    }

    if body.is_array() {
        headers.push(("content-type", JSON_PATCH));
    }
    client.request(if body.is_array() { "PATCH" } else { "PUT" }, &path, &headers, Some(body.to_string().as_bytes()))
}

/// Returns the base of the client's next edit.
#[track_caller]
fn edit(client: &Client, base: &str, body: &Value) -> String {
    let reply = write(client, DOC, base, body).json();
    reply["base"].as_str().unwrap_or_else(|| panic!("{reply}")).to_owned()
}

fn append(element: &str) -> Value {
    json!([{"op": "add", "path": "/list/-", "value": element}])
}

/// The value, and the pointers of the conflicts. It also checks that the Automerge library reads that value.
fn read(client: &Client) -> Value {
    let view = client.get(&format!("{DOC}?conflicts=true")).expect(200).json();
    let pointers: Value = view["conflicts"].as_array().unwrap().iter().map(|it| it["pointer"].clone()).collect();
    open_file(client, DOC);
    json!([view["value"], pointers])
}

#[test]
fn successive_edits_build_on_each_other_and_clash_only_with_others() {
    let mut server = standalone();
    let client = server.client();
    let first = edit(&client, "none", &json!({"list": ["a", "b"], "city": "Perth", "n": 0}));
    client.put(DOC, &json!({"list": ["x", "a", "b"], "city": "York", "n": 0, "new": true})).expect(200);

    let put = json!({"list": ["a", "b", "c"], "city": "Perth", "n": 1});
    let second = edit(&client, &first, &put);
    let third = edit(&client, &second, &json!([{"op": "remove", "path": "/list/0"}]));
    server.kill();
    server.restart();
    assert_eq!(edit(&client, &first, &put), second, "a retry names the same version");
    assert_eq!(edit(&client, &second, &put), second, "so does an edit without effect");

    edit(&client, &third, &json!({"list": ["b"], "city": "Leeds", "n": 2}));
    assert_eq!(read(&client), json!([{"list": ["x", "b"], "city": "Leeds", "n": 2, "new": true}, ["/city"]]));
}

#[test]
fn an_edit_wins_against_a_delete_in_either_order() {
    let server = standalone();
    let client = server.client();
    let first = edit(&client, "none", &json!({"a": 1}));
    let other = edit(&client, "none", &json!({"b": 1}));
    for base in [&first, &other] {
        assert_eq!(write(&client, DOC, base, &Value::Null).expect(409).json()["base"], "edited");
    }

    let both = client.get(DOC).etag();
    let deleted = edit(&client, &both, &Value::Null);
    assert_eq!(edit(&client, &first, &json!({"a": 1})), first);
    client.get(DOC).expect(410);
    edit(&client, &first, &json!({"a": 2}));
    assert_eq!(edit(&client, &both, &Value::Null), deleted);
    assert_eq!(read(&client), json!([{"a": 2, "b": 1}, []]));
}

#[test]
fn a_patch_does_not_undo_an_expiry() {
    let server = standalone();
    let client = server.client();
    let first = client.put(&format!("{DOC}?ttl=1s"), &json!({"list": []})).etag();
    wait_until("it expires", || client.get(DOC).status == 410);
    write(&client, DOC, &first, &append("a")).expect(410);
}

#[test]
fn a_base_is_gone_only_if_no_server_can_have_it() {
    let [mut a, mut b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    let first = a.client().put(&format!("{DOC}?w=1"), &json!({"n": 0})).etag();
    b.kill();
    let only_on_a = edit(&a.client(), &first, &json!({"n": 1}));
    a.kill();
    b.restart();
    assert_eq!(write(&b.client(), DOC, &only_on_a, &json!({"n": 2})).expect(503).json()["base"], "behind");

    // The client retries, as if the first response was lost. Its edits must not conflict with that attempt.
    let on_b = edit(&b.client(), &first, &json!({"n": 1}));
    edit(&b.client(), &on_b, &json!({"n": 2}));
    a.restart();
    wait_until_equal([&a, &b], SPREAD_TIMEOUT);
    assert_eq!(read(&a.client()), json!([{"n": 2}, []]));

    let refusal = || write(&b.client(), DOC, &"0".repeat(32), &json!({})).json();
    wait_until("the servers agree that it is gone", || refusal()["base"] == "gone");
}

#[test]
fn schemas_and_quotas_judge_the_merged_value() {
    let server = standalone();
    let admin = server.client();
    admin.put("/api/collections/todos/schema", &json!({"properties": {"list": {"maxItems": 3}}})).expect(200);
    let ann = ann_with(&admin, &grant("", 9, 100_000)).client;
    let first = edit(&ann, "none", &json!({"list": []}));

    let mut statuses = thread::scope(|scope| {
        let send = |element: &'static str| {
            let patch = append(element);
            let ann = &ann;
            let first = &first;
            scope.spawn(move || write(ann, DOC, first, &patch).status)
        };
        ["a", "b", "c", "d", "e"].map(send).map(|thread| thread.join().unwrap())
    });
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 200, 422, 422]);

    let text = "t".repeat(60_000);
    edit(&ann, &first, &json!({"list": [], "one": text}));
    assert_eq!(write(&ann, DOC, &first, &json!({"list": [], "two": text})).expect(409).json()["quota"], "bytes");
}

#[test]
fn schemas_and_quotas_judge_an_edit_of_a_removed_value() {
    let server = standalone();
    let admin = server.client();
    let schema = json!({"properties": {"list": {"items": {"type": "string"}}}});
    admin.put("/api/collections/todos/schema", &schema).expect(200);
    let ann = ann_with(&admin, &grant("", 9, 100_000)).client;
    let first = edit(&ann, "none", &json!({"list": []}));
    ann.put(DOC, &json!({})).expect(200);

    write(&ann, DOC, &first, &json!({"list": [1]})).expect(422);
    assert_eq!(write(&ann, DOC, &first, &append(&"t".repeat(100_001))).expect(409).json()["quota"], "bytes");
    edit(&ann, &first, &append("a"));
    assert_eq!(read(&ann), json!([{}, ["/list"]]));
}

#[test]
fn a_bad_header_or_a_missing_right_is_refused() {
    let server = standalone();
    let client = server.client();
    let first = edit(&client, "none", &json!({}));
    for base in ["", "*", "abc", &format!("{first}, {first}")] {
        client.request("PUT", DOC, &[("knot-base", base)], Some(b"{}")).expect_error(400, "Knot-Base");
    }
    client.put(&format!("{DOC}?require_base=true"), &json!({})).expect_error(400, "Knot-Base");

    let reader = User::new(&client, "bob", &[], &["read todos"]);
    write(&reader.client, DOC, &first, &json!({"a": 1})).expect(403);
    write(&client, DOC, &format!("W/\"{first}-gzip\""), &json!({"a": 1})).expect(200);
}

#[test]
fn the_command_line_and_the_rust_client_name_a_base() {
    let server = standalone();
    let client = server.client();
    let first = edit(&client, "none", &json!({}));
    client.put(DOC, &json!({"http": 1})).expect(200);
    Shell::on(&server).expect(&format!(r#"knot doc put todos/k '{{"cli": 1}}' --base {first}"#), 0, "changed");

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let knot =
            knot_client::Client::builder().server(server.setup.url()).token(client.token().unwrap()).build().unwrap();
        let todos = knot.collection("todos");
        let own = todos.put("k", &json!({"rust": 1})).base(&first).await.unwrap().base.unwrap();
        todos.put("k", &json!({"rust": 2})).base(&own).await.unwrap();
    });
    assert_eq!(read(&client), json!([{"http": 1, "cli": 1, "rust": 2}, []]));
}
