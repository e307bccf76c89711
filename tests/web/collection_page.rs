//! The collection page and its exports, without a browser.

use serde_json::json;
use steps::leaves::fixture::{knot, path};
use support::{Client, Server, Setup};

const PAGE: &str = "/documents/global/things";

fn start_with(count: usize) -> Server {
    let server = Server::start(Setup::new("n0", "au"));
    let line = |n| format!("{}\n", json!({"key": format!("k{n:04}"), "value": {"n": n, "odd": n % 2 == 1}}));
    let lines: String = (0..count).map(line).collect();
    server.client().request("POST", &path("things"), &[], Some(lines.as_bytes())).expect(200);
    server
}

/// The keys of all pages, by following the links.
fn keys(client: &Client, first: &str) -> Vec<String> {
    let (mut keys, mut url) = (Vec::new(), first.to_owned());
    for _ in 0..20 {
        let page = client.get(&url).expect(200).text();
        let rows = page.split("<th scope=\"row\"><a href=\"/documents/global/things/").skip(1);
        keys.extend(rows.map(|row| row.split('"').next().unwrap().to_owned()));
        let Some((before, _)) = page.split_once(">Next page<") else { return keys };
        url = before.rsplit("href=\"").next().unwrap().split('"').next().unwrap().replace("&#38;", "&");
    }
    panic!("{first} has no end");
}

#[test]
fn filter_and_order_hold_on_every_page() {
    let server = start_with(500);
    let client = server.client();
    let ascending: Vec<String> = (101..400).step_by(2).map(|n| format!("k{n:04}")).collect();
    let descending: Vec<String> = ascending.iter().rev().cloned().collect();
    let filtered = format!("{PAGE}?prefix=k0&where=odd.eq.true&where=n.gt.100&where=n.lt.400&where=");
    assert_eq!(keys(&client, &filtered), ascending);
    assert_eq!(keys(&client, &format!("{filtered}&order=n.desc")), descending);
    assert_eq!(keys(&client, &format!("{filtered}&sort=-key")), descending);
    let page = client.get(&format!("{PAGE}?where=odd.eqq.true")).expect(400).text();
    assert!(page.contains("is not an operator") && page.contains("value=\"odd.eqq.true\""), "{page}");
}

#[test]
fn the_fields_of_a_query_have_columns_and_its_typos_a_warning() {
    let server = Server::start(Setup::new("n0", "au"));
    let (client, mut wide) = (server.client(), json!({"region": "Europe", "sites": [{"city": "Leeds"}]}));
    (0..300).for_each(|number| wide[format!("code{number}")] = number.into());
    client.put(&path("things/a"), &wide).expect(201);
    let page = client.get(&format!("{PAGE}?where=region.like.E*&order=sites.0.city")).expect(200).text();
    for shown in [">region</a>", "<td>Europe</td>", ">sites.0.city</a>", "<td>Leeds</td>"] {
        assert!(page.contains(shown) && !page.contains("quote it"), "{shown}: {page}");
    }
    for query in ["order=region.DESC", "where=not.region.eq.Asia"] {
        assert!(client.get(&format!("{PAGE}?{query}")).text().contains("quote it as"));
        let warnings = &client.get(&format!("{}?{query}", path("things"))).expect(200).json()["warnings"];
        assert!(warnings[0].as_str().unwrap().contains("quote it as"));
        let shell = steps::operate::Shell::on(&server);
        shell.expect(&format!("knot doc list things --{query}"), 0, "quote it as");
    }
}

#[test]
fn an_export_has_all_matches_and_equals_that_of_the_command_line() {
    let server = start_with(2_500);
    let export = |format: &str| server.client().get(&format!("{PAGE}?where=odd.eq.true&export={format}"));
    let lines = export("jsonl").expect(200);
    assert_eq!(lines.header("content-disposition"), Some("attachment; filename=\"things.jsonl\""));
    assert_eq!(lines.text() + "documents exported: 1250\n", knot(&server, "doc export things --where odd.eq.true", 0));
    assert_eq!(export("csv").expect(200).text().lines().count(), 1_251);
    export("xls").expect(400);
    server.client().get(&format!("{PAGE}?where=odd&export=csv")).expect(400);
}

#[test]
fn no_cell_of_a_csv_export_is_a_formula() {
    let server = Server::start(Setup::new("n0", "au"));
    let client = server.client();
    let value =
        json!({"@name": " +1", "key": "a;=1\n\"-2", "list": ["é", ";=1"], "n": -5, "none": null, "text": "a-b, c"});
    client.put(&path("things/=1"), &value).expect(201);
    client.put(&path("things/b"), &json!({"text": "\t@x"})).expect(201);
    let expected = [
        "\u{feff}\"_key\",\"'@name\",\"key\",\"list\",\"n\",\"none\",\"text\"\r\n",
        "\"'=1\",\" '+1\",\"a;'=1\n\"\"'-2\",\"[\"\"é\"\",\"\";'=1\"\"]\",-5,null,\"a-b, c\"\r\n",
        "\"b\",,,,,,\"\t'@x\"\r\n",
    ];
    assert_eq!(client.get(&format!("{PAGE}?export=csv")).expect(200).text(), expected.concat());

    let wide: serde_json::Map<_, _> = (0..1_001).map(|n| (format!("f{n}"), json!(n))).collect();
    client.put(&path("things/wide"), &wide.into()).expect(201);
    assert!(client.get(&format!("{PAGE}?export=csv")).expect(400).text().contains("choose JSON Lines"));
    assert_eq!(client.get(PAGE).expect(200).text().matches("<th scope=\"col\"").count(), 15);
}

#[test]
fn each_form_of_the_settings_changes_only_its_own() {
    let server = start_with(3);
    let client = server.client();
    assert!(client.get(PAGE).expect(200).text().contains("href=\"/collections/things\""));
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let post = |body: &str| client.request("POST", "/collections/things", &form, Some(body.as_bytes()));
    let stored = || {
        let settings = client.get("/api/collections/things").expect(200).json();
        json!([settings["indexes"], settings["ttl"]])
    };
    for body in ["field=n", "ttl=90s", "field=%22%3Cb%3E%22", "field=odd", "drop=n"] {
        post(body).expect(303);
    }
    assert_eq!(stored(), json!([["\"<b>\"", "odd"], "1m30s"]));
    assert!(!client.get("/collections/things").expect(200).text().contains("<b>"));
    assert!(post("field=a+b").expect(400).text().contains("value=\"a b\""));
    assert!(post("ttl=soon").expect(400).text().contains("value=\"soon\""));
    post("ttl=").expect(303);
    assert_eq!(stored(), json!([["\"<b>\"", "odd"], null]));
}
