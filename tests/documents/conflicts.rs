//! Programs find the documents that have conflicts.

use serde_json::{Value, json};
use steps::leaves::fixture::knot;
use support::Setup;
use support::cluster::{self, SPREAD_TIMEOUT};

const CARDS: &str = "/api/documents/cards";

#[test]
fn lists_and_the_feed_select_documents_with_conflicts() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    let write = |server: &support::Server, title: &str| {
        for (key, title) in [("a", title), ("b", "same"), ("c", title), ("d", "same")] {
            server.client().put(&format!("{CARDS}/{key}"), &json!({"title": title, "key": key})).expect(201);
        }
    };
    servers[1].kill();
    write(&servers[0], "one");
    servers[0].kill();
    servers[1].restart();
    write(&servers[1], "two");
    servers[0].restart();
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);

    let client = servers[0].client();
    let list = |query: &str| client.get(&format!("{CARDS}?conflicts=true{query}")).expect(200).json();
    let keys = |page: &Value| page["data"].as_array().unwrap().iter().map(|row| row["key"].clone()).collect::<Vec<_>>();
    let first = list("&limit=1&count=true");
    assert_eq!((keys(&first), &first["count"]), (vec![json!("a")], &json!(2)));
    assert_eq!(first["data"][0]["conflicts"], client.get(&format!("{CARDS}/a?conflicts=true")).json()["conflicts"]);
    assert_eq!(keys(&list(&format!("&after={}", first["next"].as_str().unwrap()))), ["c"]);
    assert_eq!(keys(&list("&order=key.desc&values=false")).len(), 2);
    assert_eq!(keys(&list("&where=key.neq.a")), ["c"]);
    let printed = knot(&servers[0], "doc list cards --conflicts", 0);
    assert_eq!(printed.matches("/title").count(), 2, "{printed}");

    let mut feed = client.changes("?collection=cards&conflicts=true", &[]);
    let (events, _) = feed.snapshot();
    let changes: Vec<_> = events.iter().filter(|event| event.name == "change").collect();
    assert!(changes.len() == 2 && changes.iter().all(|event| event.data["conflicts"][0]["pointer"] == "/title"));
    client.put(&format!("{CARDS}/c"), &json!({"title": "settled"})).expect(200);
    assert_eq!(feed.expect("leave").data["key"], "c");
    assert_eq!(keys(&list("")), ["a"]);
}
