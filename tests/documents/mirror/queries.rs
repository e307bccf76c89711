//! The client's queries on lists and feeds.

use knot_api::changes::FeedEvent;
use knot_client::{Collection, Condition, Error, ErrorKind, Field, Query};
use serde_json::{Value, json};
use steps::mirror::PATIENCE;
use support::{Server, Setup};
use tokio::time::timeout;

use super::{client, run};

async fn keys(documents: &Collection, condition: Condition) -> String {
    let found = documents.find::<Value>(&Query::new().matching(condition)).all().await.unwrap();
    found.into_iter().map(|document| document.key).collect()
}

#[test]
fn no_name_or_value_changes_the_meaning_of_a_condition() {
    let server = Server::start(Setup::alone());
    let documents = client(&[&server]).collection("c");
    let texts =
        ["", "1", "true", "null", "in", "not", "a,b", "a.eq.b", "(a)]", "\"", "\\", "*", "\\*", "&x=%é\n", "-a"];
    run(async {
        for (number, text) in texts.iter().enumerate() {
            let value = json!({"v": text, "list": [text], "names": {*text: 1}, "framed": format!("<{text}>")});
            documents.put(&number.to_string(), &value).await.unwrap();
        }
        for (number, text) in texts.into_iter().enumerate() {
            for condition in [
                Field::new("v").eq(text),
                !Field::new("v").neq(text),
                Field::new("v").one_of([text]),
                Field::new("list").contains_all([text]),
                Field::from_names(["names", text]).eq(1),
                Field::new("framed").starts_with(&format!("<{text}>")),
                Field::new("framed").contains_text(&format!("<{text}>")),
            ] {
                assert_eq!(keys(&documents, condition.clone()).await, number.to_string(), "{condition}");
            }
        }
        let nested = Query::new().matching(Field::new("v").eq(json!(["1"])));
        assert_eq!(documents.count(&nested).await.unwrap_err().kind(), ErrorKind::Invalid);
    });
}

#[test]
fn queries_select_sort_count_and_follow() {
    let server = Server::start(Setup::alone());
    let client = client(&[&server]);
    let (documents, n) = (client.collection("c"), || Field::new("in.n"));
    run(async {
        for (key, value) in [("a", json!(2)), ("b", json!(1.5)), ("c", json!(null)), ("d", json!("2"))] {
            documents.put(key, &json!({"in": {"n": value}, "other": key})).await.unwrap();
        }
        documents.put("e", &json!({})).await.unwrap();
        for (condition, expected) in [
            (n().lt(2), "b"),
            (n().lte(2), "ab"),
            (n().gt(1.5), "a"),
            (n().gte("2"), "d"),
            (n().like("*"), "d"),
            (n().null_or_missing(), "ce"),
            (n().missing(), "e"),
            (n().one_of([0; 0]), ""),
        ] {
            assert_eq!(keys(&documents, condition.clone()).await, expected, "{condition}");
        }
        let all = || documents.find::<Value>(&Query::new());
        let sorted = all().order_by(n().descending().nulls_last()).order_by(Field::new("other").descending());
        let found = sorted.fields([Field::new("other")]).first(4).await.unwrap();
        let values: Value = found.into_iter().map(|document| document.value).collect();
        assert_eq!(values, json!([{"other": "d"}, {"other": "a"}, {"other": "b"}, {}]));
        let page = all().order_by(n().ascending().nulls_first()).pages(2).next().await.unwrap().unwrap();
        assert_eq!((page.data[0].key.as_str(), page.data.len()), ("c", 2));

        let small = Query::new().matching(n().lt(9));
        assert_eq!(documents.count(&small).await.unwrap(), 2);
        let mut feed = client.changes::<Value>(&small.prefix("a").to_changes("c")).await.unwrap();
        let mut next = async || timeout(PATIENCE, feed.next()).await.unwrap().unwrap().unwrap();
        assert!(matches!(next().await, FeedEvent::Change(change) if change.key == "a" && change.value.is_some()));
        assert_eq!(next().await.name(), "snapshot-end");
    });
}

#[test]
fn many_keys_are_read_beyond_the_length_of_one_url() {
    let server = Server::start(Setup::alone());
    let documents = client(&[&server]).collection("c");
    let key = |number: usize| format!("{number:04}{}", if number < 20 { "é".repeat(250) } else { String::new() });
    run(async {
        for number in (0..3_000).step_by(99).chain(1..20) {
            documents.put(&key(number), &json!({"n": number})).await.unwrap();
        }
        let found = documents.get_many::<Value>((0..3_000).map(key)).await.unwrap();
        assert_eq!((found.len(), &found[&key(2_970)].value), (50, &json!({"n": 2_970})));
        assert!(documents.get_many::<Value>([""; 0]).await.unwrap().is_empty());
    });
}

#[test]
fn a_damaged_document_is_an_error_and_not_a_gap() {
    let mut server = Server::start(Setup::alone());
    let documents = client(&[&server]).collection("c");
    for key in ["ann", "bob"] {
        server.client().put(&format!("/api/documents/c/{key}"), &json!({"text": format!("this is {key}")})).expect(201);
    }
    assert!(server.stop().success());
    support::erase(&server.data_dir(), "this is ann");
    server.restart();
    run(async {
        for query in [Query::new(), Query::new().matching(Field::new("text").like("*"))] {
            assert!(matches!(documents.mirror::<Value>(&query).await, Err(Error::Incomplete { .. })));
            assert!(matches!(documents.find::<Value>(&query).all().await, Err(Error::Incomplete { .. })));
        }
        assert!(matches!(documents.get_many::<Value>(["ann"]).await, Err(Error::Incomplete { .. })));
        assert!(matches!(documents.mirror_key::<Value>("ann").await, Err(Error::Incomplete { .. })));
    });
}
