//! Many and large queries, compared with the model. `tests/documents/queries.rs` states the laws.

use std::fmt::Write as _;

use knot_engine::{Random, Seed};
use serde_json::{Value, json};
use steps::queries::{
    Documents, SETTINGS, change, cli, conditions, document, import, list, matching, order, parameter, path, pick, sort,
    wait_until_indexed,
};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Server, Setup};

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
fn pages_in_an_indexed_order_equal_the_model() {
    let (server, mut random) = (Server::start(Setup::new("n1", "au")), Random::new(&Seed::from([5; 32]), "orders"));
    let client = server.client();
    let record = |number: usize| {
        let mut value = document(&mut random);
        // The index cannot tell these strings apart, and the order can.
        if number.is_multiple_of(4) {
            value["a"] = json!("x".repeat(126 + random.index(4)) + pick(&mut random, &["", "a", "z"]));
        }
        json!({"key": format!("k{number}"), "value": value})
    };
    import(&client, &(0..400).map(record).collect::<Vec<_>>());
    client.put(SETTINGS, &json!({"indexes": ["a", "in.c"]})).expect(200);
    wait_until_indexed(&client);
    let documents: Documents = list(&client, "&limit=1000", || {}).0.into_iter().collect();
    for _ in 0..40 {
        let (count, fields) = (random.below(2), 1 + random.below(2));
        let (conditions, query) = conditions(&mut random, count);
        let mut expected = Vec::from_iter(matching(&documents, &conditions));
        let order = order(fields, &mut random);
        sort(&mut expected, &order);
        let order = parameter(&order);
        let (found, pages) = list(&client, &format!("{query}{order}&limit=45&count=true"), || {});
        assert_eq!(pages[0]["count"], expected.len(), "{conditions:?}");
        assert_eq!((&found, pages.len()), (&expected, expected.len().div_ceil(45).max(1)), "{conditions:?} {order}");
    }
}
