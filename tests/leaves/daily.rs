//! A leaf's status tells the truth, and its errors say what to do.

use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use steps::leaves::fixture::{Cluster, TIMEOUT, create, knot, merge, path, wait_for_status};
use support::accounts::PASSWORD;
use support::authority::Authority;
use support::between::Between;
use support::{Server, Setup, wait_for, wait_until};

use super::contains;

#[test]
fn synced_w_and_wait_mean_that_the_cluster_holds_the_write() {
    let mut cluster = Cluster::start(1, "30d");
    let (admin, ann) = (cluster.admin(), cluster.user("ann"));
    let leaf = cluster.leaf(&ann);
    let put = |name: &str, query: &str, n: u32| leaf.client().put(&path(&format!("{name}?{query}")), &json!({"n": n}));
    for n in 0..20 {
        put("notes/a", "", n);
        wait_for_status(&leaf, "synced", true);
        assert_eq!(admin.get(&path("notes/a")).json()["n"], n);
        assert_eq!(put("notes/a", "w=1&timeout=60000", n + 100).expect(200).json()["held_by"], 1);
        assert_eq!(admin.get(&path("notes/a")).json()["n"], n + 100);
    }
    let (headers, lines) = ([("content-type", "application/json")], br#"[{"key": "b"}, {"key": "c"}]"#);
    let bulk = leaf.client().request("POST", &path("notes?key=key&w=1&timeout=60000"), &headers, Some(lines)).text();
    assert_eq!(bulk.matches(r#""status":201"#).count(), 2, "{bulk}");
    admin.get(&path("notes/c")).expect(200);
    assert_eq!(put("notes/a", "w=2&timeout=60000", 1).expect(202).json()["held_by"], 1);
    assert_eq!(put("private/a", "w=1&timeout=60000", 1).expect(202).json()["held_by"], 0);

    cluster.cut();
    assert_eq!(put("notes/a", "w=1&timeout=100", 2).expect(202).json()["held_by"], 0);
    wait_for_status(&leaf, "state", "offline");
    assert!(knot(&leaf, "wait --in-sync --timeout 3s", 1).contains("cannot reach the cluster"));
    merge(&cluster.servers[0], "notes/theirs", &json!({}));
    cluster.connect(0);
    knot(&leaf, "wait --in-sync --timeout 2m", 0);
    assert_eq!(admin.get(&path("notes/a")).json()["n"], 2);
    leaf.client().get(&path("notes/theirs")).expect(200);

    cluster.permit(&ann, &[1001]);
    assert_eq!(put("notes/a", "w=1&timeout=60000", 3).expect(202).json()["held_by"], 0);
    assert!(knot(&leaf, "wait --in-sync --timeout 2m", 1).contains("knot leaf refused"));
}

#[test]
fn wait_ends_on_a_leaf_that_keeps_writing() {
    let cluster = Cluster::start(1, "30d");
    let (admin, line) = (cluster.admin(), Between::delaying(Duration::from_millis(200), cluster.servers[0].address()));
    let token = cluster.user("ann").token;
    let extra =
        format!("\n[server.origin]\nserver = 'http://{}'\ntoken = '{token}'\ncollections = ['notes']\n", line.address);
    let leaf = Server::start(Setup { extra, ..Setup::new("laptop", "leaf") });
    wait_for_status(&leaf, "fetched", true);
    merge(&cluster.servers[0], "notes/theirs", &json!({}));
    merge(&leaf, "notes/hot", &json!({"earlier": true}));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| knot(&leaf, "wait --in-sync --timeout 60s", 0));
        for n in (0..1_500).take_while(|_| !waiting.is_finished()) {
            merge(&leaf, "notes/hot", &json!({"n": n}));
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    assert_eq!(admin.get(&path("notes/hot")).json()["earlier"], true);
    leaf.client().get(&path("notes/theirs")).expect(200);
}

#[test]
fn a_missing_permission_is_named() {
    let cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    cluster.permit(&ann, &[7]);
    let leaf = Server::start(cluster.leaf_setup(&ann));
    wait_for_status(&leaf, "state", "online");
    assert_eq!(leaf.client().get("/api/leaf").json()["synced"], false);
    for text in [knot(&leaf, "leaf status", 0), knot(&leaf, "status", 1), leaf.client().get("/leaf").text()] {
        assert!(text.contains("Read Documents"), "{text}");
    }
    leaf.client().put(&path("notes/a"), &json!({})).expect(503);
    cluster.permit(&ann, &[1001]);
    wait_for_status(&leaf, "synced", true);
    wait_for_status(&leaf, "problem", Value::Null);
}

#[test]
fn a_copied_data_folder_is_named_and_both_leaves_are_listed() {
    let cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    let mut old = cluster.leaf(&ann);
    assert!(old.stop().success());
    let mut new = Server::prepare(cluster.leaf_setup(&ann));
    support::copy_folder(&old.data_dir(), &new.data_dir());
    old.restart();
    wait_for_status(&old, "synced", true);
    new.restart();
    let connected = || {
        let list = cluster.admin().get("/api/leaves").json();
        list["data"].as_array().unwrap().iter().map(|leaf| leaf["connected"] == true).collect::<Vec<_>>()
    };
    wait_for_status(&old, "problem/code", "copied");
    wait_for_status(&new, "problem/code", "copied");
    assert_eq!(connected(), [true, true]);
    new.kill();
    wait_for_status(&old, "problem", Value::Null);
    assert_eq!(connected(), [true]);
    knot(&cluster.servers[0], "leaf disconnect laptop", 0);
    wait_for_status(&old, "state", "signed_out");
}

#[test]
fn a_failover_that_fails_on_a_certificate_is_named() {
    let (mut cluster, folder) = (Cluster::start(2, "30d"), tempfile::tempdir().unwrap());
    let signed = Authority::new(folder.path(), "unknown").sign("front", "127.0.0.1", |_| {});
    let front = Between::ending_tls(&signed, "", cluster.servers[1].address());
    let url = format!("https://{}", front.address);
    cluster.servers[1].kill();
    cluster.servers[1].configure(|setup| setup.variables.push(("KNOT_URL", url.clone())));
    cluster.servers[1].restart();
    let mut setup = cluster.leaf_setup(&cluster.user("ann"));
    setup.variables.push(("NO_PROXY", "127.0.0.1".to_owned()));
    let leaf = Server::start(setup);
    wait_until("the leaf knows the URL", || leaf.client().get("/api/leaf").text().contains(&url));
    cluster.cut();
    wait_for_status(&leaf, "warnings/0/code", "failover");
    let status = knot(&leaf, "leaf status", 1);
    for words in ["cannot reach the cluster", &format!("cannot fail over to {url}"), "unknown issuer"] {
        assert!(status.contains(words), "{status}");
    }
    cluster.connect(0);
    wait_for_status(&leaf, "synced", true);
    wait_for_status(&leaf, "problem", Value::Null);
}

#[test]
fn a_default_certificate_has_the_advertised_name_and_a_wrong_scheme_is_corrected() {
    let mut setup = Setup::cluster(&["au"]).remove(0);
    setup.tls = Some("use_tls = true".to_owned());
    setup.cluster.as_mut().unwrap().advertised = Some("knot1.localhost:3100".to_owned());
    let mut secure = Server::prepare(setup);
    secure.spawn();
    let file = secure.data_dir().join("cert.pem");
    let certificate = wait_for("the certificate exists", TIMEOUT, || CertificateDer::from_pem_file(&file).ok());
    assert!(contains(&certificate, "knot1.localhost"));
    knot(&secure, "wait --timeout 2m", 0);

    let (plain, laptop) = (Server::start(Setup::new("plain", "au")), Server::prepare(Setup::new("laptop", "leaf")));
    for (server, typed) in [(&secure, "http"), (&plain, "https")] {
        let told = knot(&laptop, &format!("leaf connect {typed}://{} --token any", server.address()), 3);
        assert!(told.contains(&format!("try {}", server.setup.url())), "{told}");
    }
}

#[test]
fn a_file_from_init_becomes_a_leaf_without_a_warning() {
    let cluster = Cluster::start(1, "30d");
    let (ann, laptop) = (cluster.user("ann"), Server::prepare(Setup::new("laptop", "leaf")));
    knot(&laptop, "init --force", 0);
    let told = knot(&laptop, &format!("leaf connect http://{} --token {}", cluster.addresses[0], ann.token), 0);
    assert!(!told.contains("warning"), "{told}");
}

#[test]
fn the_token_page_offers_a_leaf_first() {
    let cluster = Cluster::start(1, "30d");
    cluster.user("ann");
    let session = create(&cluster.admin(), "auth", "token", &json!({"email": "ann", "password": PASSWORD}));
    let ann = cluster.admin().with_token(Some(&session));
    let list = ann.get("/api-tokens").expect(200).text();
    assert!(list.split_once("/api-tokens/new").unwrap().1.starts_with("?leaf=on"), "{list}");
    let form = ann.get("/api-tokens/new?leaf=on").text();
    assert!(form.split_once(r#"type="checkbox" "#).unwrap().1.starts_with(r#"name="leaf" checked"#), "{form}");
    let headers = [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", "same-origin")];
    let created =
        ann.request("POST", "/api-tokens", &headers, Some(b"name=Laptop&leaf=on&expiry=0")).expect(201).text();
    assert!(created.contains(&format!("server = &#34;http://{}&#34;", cluster.addresses[0])), "{created}");
}

#[test]
fn a_leaving_server_leaves_the_changes_of_its_leaves_to_other_servers() {
    let mut cluster = Cluster::start(2, "30d");
    let leaf = cluster.leaf(&cluster.user("ann"));
    let admin = cluster.admin();
    cluster.servers[1].kill();
    admin.put(&path("notes/last"), &json!({})).expect(201);
    admin.post("/api/cluster/leave", &json!({})).expect(202);
    wait_until("it refuses writes", || admin.put(&path("notes/last"), &json!({})).status == 503);

    merge(&leaf, "notes/mine", &json!({"n": 1}));
    wait_for_status(&leaf, "state", "offline");
    admin.get(&path("notes/mine")).expect(404);

    cluster.servers[1].restart();
    wait_until("the other server has it", || cluster.servers[1].client().get(&path("notes/mine")).status == 200);
}

#[test]
fn an_offline_leaf_takes_a_batch_with_bases_and_keys() {
    let mut cluster = Cluster::start(1, "30d");
    let admin = cluster.admin();
    let ann = cluster.user("ann");
    let base = admin.put(&path("notes/a"), &json!({"list": ["a"]})).etag();
    admin.put(&path("notes/a"), &json!({"list": ["x", "a"]})).expect(200);
    let leaf = cluster.leaf(&ann);
    wait_for_status(&leaf, "synced", true);
    cluster.cut();

    let batch = json!({"writes": [
        {"key": "a", "kind": "put", "body": {"list": ["a", "b"]}, "base": base, "idempotency_key": "1"},
        {"key": "b", "kind": "increment", "body": {"pointer": "/n", "by": 1}, "base": "none", "idempotency_key": "2"},
        {"key": "c", "kind": "delete", "idempotency_key": "3"},
    ]});
    let send = || {
        let answers = leaf.client().post("/api/batch/notes", &batch).expect(200).json()["answers"].take();
        answers.as_array().unwrap().iter().map(|answer| answer["status"].clone()).collect::<Value>()
    };
    assert_eq!(send(), json!([200, 201, 404]));
    leaf.client().put(&path("notes/c"), &json!({})).expect(201);
    assert_eq!(send(), json!([200, 200, 404]));

    cluster.connect(0);
    knot(&leaf, "wait --in-sync --timeout 2m", 0);
    let values = ["notes/a", "notes/b", "notes/c"].map(|name| admin.get(&path(name)).json());
    assert_eq!(values, [json!({"list": ["x", "a", "b"]}), json!({"n": 1}), json!({})]);
}
