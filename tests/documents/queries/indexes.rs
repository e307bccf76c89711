//! An indexed answer equals what the model finds in a scan of the same server, under merges, deletes and restarts.

use knot_engine::{Random, Seed};
use knot_measure::sampled;
use serde_json::{Value, json};
use steps::queries::{
    Documents, SETTINGS, TIMEOUT, conditions, document, import, list, matching, path, pick, scalar, wait_until_indexed,
};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Server, Setup};

use super::reads;

/// Returns how many of the answers came from an index.
fn compare_with_scan(client: &Client, random: &mut Random, rounds: usize) -> usize {
    let documents: Documents = list(client, "&limit=1000", || {}).0.into_iter().collect();
    let is_indexed = |_: &usize| {
        let count = 1 + random.below(3);
        let (conditions, query) = conditions(random, count);
        let expected = Vec::from_iter(matching(&documents, &conditions));
        let (found, pages) = list(client, &format!("{query}&limit={}&count=true", pick(random, &[7, 1_000])), || {});
        assert_eq!((found, &pages[0]["count"]), (expected.clone(), &json!(expected.len())), "{conditions:?}");
        let events = client.changes(&format!("?collection=things{query}"), &[]);
        let snapshot = events.take_while(|event| event.name != "snapshot-end").filter(|event| event.name == "change");
        let mut keys: Vec<String> = snapshot.map(|event| event.data["key"].as_str().unwrap().to_owned()).collect();
        keys.sort_unstable();
        assert!(keys.iter().eq(expected.iter().map(|(key, _)| key)), "{conditions:?}");
        client.get(&format!("/api/documents/things?count=true{query}")).expect(200).header("knot-index").is_some()
    };
    (0..rounds).filter(is_indexed).count()
}

#[test]
fn indexed_answers_equal_a_scan_under_merges_deletes_and_restarts() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    let (mut random, mut indexed) = (Random::new(&Seed::from([4; 32]), "indexes"), 0);
    let write = |server: &Server, random: &mut Random| {
        let (client, path) = (server.client(), path(&format!("k{}", random.below(50))));
        let reply = match random.below(5) {
            0 => client.delete(&path),
            1 => client.patch(&path, "application/merge-patch+json", &json!({"a": scalar(random)})),
            _ => client.put(&path, &document(random)),
        };
        assert!(reply.status < 500);
    };
    (0..60).for_each(|_| write(&servers[0], &mut random));
    for round in 0..4 {
        let fields = if round == 2 { &["a", "b"][..] } else { &["a", "in.c", "b"] };
        servers[round % 2].client().put(SETTINGS, &json!({"indexes": fields})).expect(200);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        // Each server writes while the other is down, so that their writes merge.
        for alone in [0, 1] {
            servers[1 - alone].kill();
            if alone == 1 {
                servers[1].restart();
            }
            wait_until_indexed(&servers[alone].client());
            for _ in 0..8 {
                (0..4).for_each(|_| write(&servers[alone], &mut random));
                indexed += compare_with_scan(&servers[alone].client(), &mut random, sampled(3));
            }
        }
        servers[0].restart();
        cluster::wait_until_equal(&servers, TIMEOUT);
        for server in &servers {
            wait_until_indexed(&server.client());
            indexed += compare_with_scan(&server.client(), &mut random, sampled(45));
        }
    }
    assert!(indexed > sampled(200), "{indexed}");
}

#[test]
fn an_indexed_query_reads_only_its_candidates() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    let records: Vec<Value> = (0..3_000).map(|n| json!({"key": format!("k{n}"), "n": n, "odd": n % 2})).collect();
    import(&client, &records);
    client.put(SETTINGS, &json!({"indexes": ["n", "odd", "modified()"]})).expect(200);
    wait_until_indexed(&client);
    let reads = || reads(&client);
    for prefix in ["", "&prefix=k1"] {
        let before = reads();
        let query =
            format!("/api/documents/things?where=odd.eq.1&where=n.gte.1500&where=n.lt.1520&order=n.desc{prefix}");
        let reply = client.get(&query).expect(200);
        assert_eq!((reply.header("knot-index"), reply.json()["data"].as_array().unwrap().len()), (Some("n"), 10));
        assert!(reads() - before < 100, "{}", reads() - before);
    }
    let before = reads();
    for (query, first) in [("", 2_999), ("&where=odd.eq.0", 2_998), ("&where=n.lt.2000&where=odd.neq.1", 1_998)] {
        let page = client.get(&format!("/api/documents/things?order=n.desc&limit=5{query}")).expect(200).json();
        assert_eq!((&page["data"][0]["value"]["n"], page["data"].as_array().unwrap().len()), (&json!(first), 5));
    }
    let events = client.changes("?collection=things&where=n.lt.7", &[]).take_while(|it| it.name != "snapshot-end");
    assert_eq!(events.filter(|event| event.name == "change").count(), 7);
    assert!(reads() - before < 100, "{}", reads() - before);
    client.put(&path("k5"), &json!({"n": 5, "odd": 1, "is_newest": true})).expect(200);
    for (query, first, count) in [
        ("order=modified().desc", "k5", 3_000),
        ("order=key().desc", "k999", 3_000),
        ("order=odd.desc&where=n.gte.1000", "k1001", 2_000),
        ("order=n&where=odd.neq.0&where=or(n.lt.100,n.gte.2000)", "k1", 550),
        ("order=key()&prefix=k1&where=odd.eq.0&where=n.lt.1200", "k10", 155),
    ] {
        let before = reads();
        let page = client.get(&format!("/api/documents/things?limit=5&count=true&{query}")).expect(200).json();
        assert_eq!((&page["data"][0]["key"], &page["count"]), (&json!(first), &json!(count)), "{query}");
        assert!(reads() - before < 200, "{query}: {}", reads() - before);
    }
    client.put(SETTINGS, &json!({"indexes": ["key()"]})).expect_error(400, "the key needs no index");
    client.put(SETTINGS, &json!({"indexes": ["due desc"]})).expect_error(400, "at character 4 of indexes=due desc");
    client
        .put(SETTINGS, &json!({"indexes": ["a", "b", "c", "d", "e", "f", "g", "h", "i"]}))
        .expect_error(400, "at most 8");
    assert_eq!(client.put(SETTINGS, &json!({})).expect(200).json()["index_status"], json!([]));
    assert_eq!(client.get("/api/documents/things?where=n.eq.1").expect(200).header("knot-index"), None);
}
