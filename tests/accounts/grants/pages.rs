//! Pages and their live updates, for a user that has only grants.

use std::io::{BufRead, BufReader, Write};

use serde_json::json;
use steps::grants::{SECRET, User, fill};
use steps::leaves::fixture::path;
use support::accounts::standalone;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Setup, wait_for};

const FORM: [(&str, &str); 1] = [("content-type", "application/x-www-form-urlencoded")];

#[test]
fn pages_show_and_change_only_granted_documents() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb"]));
    let admin = servers[0].client();
    let ann = User::new(&admin, "ann", &[], &["write todos own:", "read todos shared:"]);
    let names = ["todos/own:1", "todos/shared:1", &format!("todos/{SECRET}"), &format!("{SECRET}/own:1")];
    fill(&admin, &names);
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    servers[1].stop();
    names.iter().for_each(|name| drop(admin.put(&path(name), &json!({"name": name, "n": "here"})).expect(200)));
    servers[0].stop();
    servers[1].restart();
    for name in names {
        servers[1].client().put(&path(name), &json!({"name": name, "n": "there"})).expect(200);
    }
    servers[0].restart();
    wait_for("all conflicts are listed", SPREAD_TIMEOUT, || {
        admin.get("/conflicts").text().contains("class=\"count\">4<").then_some(())
    });

    let list = "/documents/global/todos";
    let queries = ["", "?sort=-modified", "?order=n.desc", "?where=n.neq.0", "?export=csv", "?export=jsonl"];
    for page in queries.map(|query| format!("{list}{query}")).into_iter().chain(["/conflicts".to_owned()]) {
        let text = ann.client.get(&page).expect(200).text();
        assert!(text.contains("own:1") && text.contains("shared:1") && !text.contains(SECRET), "{page}: {text}");
    }
    let text = ann.client.get("/documents").expect(200).text();
    assert!(
        text.contains("class=\"count\">2<") && text.contains("2 with conflicts") && !text.contains(SECRET),
        "{text}"
    );
    for page in [SECRET, "knot.users", &format!("todos/{SECRET}"), &format!("todos/{SECRET}?from=start&to=ffff")] {
        ann.client.get(&format!("/documents/global/{page}")).expect(403);
    }

    for (key, deleted, created) in [("own:1", 303, 303), ("shared:1", 403, 403), (SECRET, 403, 403)] {
        let etag = admin.get(&path(&format!("todos/{key}"))).etag();
        let form = format!("action=delete&etag={}", etag.trim_matches('"'));
        ann.client.request("POST", &format!("{list}/{key}"), &FORM, Some(form.as_bytes())).expect(deleted);
        let form = format!("scope=global&collection=todos&key={key}0&text=%7B%7D");
        ann.client.request("POST", "/documents/new", &FORM, Some(form.as_bytes())).expect(created);
    }
    admin
        .request("POST", "/documents/new", &FORM, Some(b"scope=global&collection=todos&key=..&text=%7B%7D"))
        .expect(400);
}

#[test]
fn a_page_hears_only_of_granted_documents() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[], &["read todos own:"]);
    // The events with which a stream catches up, if the page was rendered before this write.
    let hears_of = |page: &str, name: &str| {
        let text = ann.client.get(page).expect(200).text();
        let address = text.split("data-live=\"").nth(1).unwrap().split('"').next().unwrap().replace("&#38;", "&");
        fill(&admin, &[name]);
        let mut stream = ann.client.connect().unwrap();
        stream.write_all((ann.client.head("GET", &address, &[]) + "\r\n").as_bytes()).unwrap();
        BufReader::new(stream)
            .lines()
            .map(Result::unwrap)
            .take_while(|line| line != ":")
            .any(|line| line == "event: page")
    };
    for (number, page) in ["/documents", "/documents/global/todos"].into_iter().enumerate() {
        assert!(!hears_of(page, &format!("todos/other:{number}")), "{page}");
        assert!(hears_of(page, &format!("todos/own:{number}")), "{page}");
    }
}
