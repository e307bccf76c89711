//! What web ports do without a container: the owner's own ports, preflights, and the address of a stopped space.

use std::io::{BufReader, Write as _};

use serde_json::{Value, json};
use steps::spaces::{act, create_space, servers, space, template, text, user};
use support::client::read_reply;
use support::{Client, Reply, Server};

/// Ann's space, which has never started. Its template names the ports 80 and 81.
struct Shop {
    admin: Client,
    ann: Client,
    bob: Client,
    id: String,
    template_path: String,
    server: Server,
}

impl Shop {
    fn new() -> Self {
        let server = servers(&[("au", "none")]).remove(0);
        let admin = server.client();
        let (_, ann) = user(&admin, "ann", &json!({}));
        let (_, bob) = user(&admin, "bob", &json!({}));
        let ports = [80, 81].map(|port| json!({"port": port, "protocol": "http"}));
        let template_id = template(&admin, "site", &json!({"ports": ports}));
        let id = create_space(&ann, "shop", &template_id, &json!({}));
        Self { admin, ann, bob, id, template_path: format!("/api/templates/{template_id}"), server }
    }

    fn choose(&self, by: &Client, port: u16, audience: &str) -> Reply {
        by.put(&format!("/api/spaces/{}/web-ports", self.id), &json!({"port": port, "audience": audience}))
    }

    fn close(&self, by: &Client, port: u16) -> Reply {
        by.delete(&format!("/api/spaces/{}/web-ports?port={port}", self.id))
    }

    fn own_ports(&self) -> Vec<Value> {
        let ports = space(&self.admin, &self.id)["web_ports"].as_array().unwrap().clone();
        ports.into_iter().filter(|port| port["is_own"] == true).map(|port| port["port"].clone()).collect()
    }

    fn origin(&self, port: u32) -> String {
        format!("http://{port}-{}.knot.localhost:{}", self.id, self.server.setup.port)
    }

    fn ask(&self, method: &str, port: u32, headers: &[&str]) -> Reply {
        self.ask_at(&self.origin(port), method, headers)
    }

    fn ask_at(&self, origin: &str, method: &str, headers: &[&str]) -> Reply {
        let first = format!("{method} /metrics HTTP/1.1\r\nhost: {}", origin.trim_start_matches("http://"));
        let mut connection = self.admin.connect().unwrap();
        connection.write_all([&[&first[..]], headers, &["\r\n"]].concat().join("\r\n").as_bytes()).unwrap();
        read_reply(&mut BufReader::new(connection), method).unwrap()
    }
}

fn bearer(client: &Client) -> String {
    format!("authorization: Bearer {}", client.token().unwrap())
}

#[test]
fn an_owner_opens_and_closes_private_ports() {
    let shop = Shop::new();
    let Shop { ann, bob, .. } = &shop;
    shop.ask("GET", 5174, &[&bearer(ann)]).expect(404);
    shop.choose(ann, 5174, "private").expect(200);
    assert_eq!(shop.own_ports(), [5174]);
    shop.ask("GET", 5174, &[&bearer(ann)]).expect(503);

    act(ann, &shop.id, "share", &json!({"user_id": "bob"})).expect(200);
    shop.ask("GET", 5174, &[&bearer(bob)]).expect(403);
    shop.choose(bob, 5175, "private").expect(403);
    shop.close(bob, 5174).expect(403);

    shop.choose(ann, 5174, "public").expect_error(400, "can only be private");
    shop.choose(ann, 61_000, "private").expect_error(400, "SSH");
    shop.choose(ann, 0, "private").expect_error(400, "between 1 and 65535");
    shop.close(ann, 80).expect_error(400, "the template names it");
    shop.ask("GET", 99_999, &[]).expect(404);

    for port in 1..16 {
        shop.choose(ann, port, "private").expect(200);
    }
    assert!(shop.choose(ann, 16, "private").text().contains("limit of 16 own web ports"));
    shop.close(ann, 5174).expect(200);
    shop.ask("GET", 5174, &[&bearer(ann)]).expect(404);
    shop.choose(ann, 16, "private").expect(200);

    act(ann, &shop.id, "transfer", &json!({"user_id": "bob"})).expect(200);
    act(bob, &shop.id, "transfer", &json!({"user_id": "ann"})).expect(200);
    assert_eq!(shop.own_ports(), [0; 0]);
}

#[test]
fn an_address_of_the_previous_release_keeps_working() {
    let shop = Shop::new();
    let former = shop.origin(80).replace(".knot.localhost", ".localhost");
    shop.ask_at(&former, "GET", &[&bearer(&shop.ann)]).expect(503);

    let moved =
        shop.ask_at(&former, "GET", &["accept: text/html", "sec-fetch-mode: navigate", "sec-fetch-dest: document"]);
    assert_eq!(moved.expect(307).header("location"), Some(&format!("{}/metrics", shop.origin(80))[..]));
}

#[test]
fn a_template_forbids_own_ports() {
    let shop = Shop::new();
    let Shop { admin, ann, template_path, .. } = &shop;
    shop.choose(ann, 5174, "private").expect(200);

    admin.put(template_path, &json!({"with_own_ports": false})).expect(200);
    // An earlier client does not send the key.
    admin.put(template_path, &json!({"description": "changed"})).expect(200);
    assert!(admin.get(&format!("{template_path}/export")).text().contains("with_own_ports = false"));
    shop.ask("GET", 5174, &[&bearer(ann)]).expect(404);
    shop.choose(ann, 5175, "private").expect_error(400, "with_own_ports");
    shop.choose(ann, 80, "users").expect(200);

    admin.put(template_path, &json!({"with_own_ports": true})).expect(200);
    assert_eq!(shop.own_ports(), [5174]);
}

#[test]
fn only_a_sibling_that_is_no_wider_passes_a_preflight() {
    let shop = Shop::new();
    let preflight = |origin: &str| {
        let asks = ["access-control-request-method: PUT", "access-control-request-headers: content-type"];
        shop.ask("OPTIONS", 81, &[&format!("origin: {origin}"), asks[0], asks[1]])
    };
    let front = shop.origin(80);

    let allowed = preflight(&front).expect(204);
    assert_eq!(allowed.header("access-control-allow-origin"), Some(&front[..]));
    assert_eq!(allowed.header("access-control-allow-headers"), Some("content-type"));
    shop.ask("PUT", 81, &[&format!("origin: {front}")]).expect(401);

    for other in [front.replace(&shop.id, &"0".repeat(32)), front.replace("knot.localhost", "example.org")] {
        preflight(&other).expect(401);
    }
    shop.choose(&shop.ann, 80, "users").expect(200);
    preflight(&front).expect(401);
}

#[test]
fn a_stopped_space_leads_to_its_page_and_tells_strangers_nothing() {
    let shop = Shop::new();
    let Shop { ann, bob, .. } = &shop;
    assert_eq!(text(&space(ann, &shop.id)["web_ports"][0]["url"]), shop.origin(80) + "/");
    let page = format!("{}/spaces/{}", shop.server.setup.url(), shop.id);

    let led = shop.ask("GET", 80, &[&bearer(ann), "accept: text/html"]).expect(303);
    assert_eq!(led.header("location"), Some(&page[..]));
    assert!(shop.ask("GET", 80, &[&bearer(ann)]).expect(503).text().contains("stopped"));
    shop.ask("GET", 80, &[&bearer(bob), "accept: text/html"]).expect(403);

    shop.choose(ann, 80, "public").expect(200);
    for stranger in [&bearer(bob), "user-agent: anonymous"] {
        assert_eq!(shop.ask("GET", 80, &[stranger]).expect(503).text(), "knot: the application is not available\n");
        let notice = shop.ask("GET", 80, &[stranger, "accept: text/html"]).expect(503).text();
        assert!(notice.contains(&page) && !notice.contains("shop") && !notice.contains("stopped"), "{notice}");
    }
}
