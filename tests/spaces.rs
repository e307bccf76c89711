//! Spaces over HTTP, without real containers.

mod lifecycle;
mod runtime;
mod starter;
mod volumes;
mod warnings;
mod web_ports;

use std::fs;
use std::process::{Command, Stdio};

use serde_json::json;
use steps::spaces::{act, create_space, servers, space, template, text, user};
use support::accounts::wait_for_login;
use support::cluster::SPREAD_TIMEOUT;
use support::wait_for;

#[test]
fn only_start_fails_without_a_runtime() {
    let servers = servers(&[("au", "none")]);
    let machine = servers[0].client();
    let (ann_id, ann) = user(&machine, "ann", &json!({"max_spaces": 2, "storage_units": 5}));
    let (bob_id, bob) = user(&machine, "bob", &json!({}));
    let small = template(&machine, "small", &json!({"storage_units": 2}));
    let large = template(&machine, "large", &json!({"storage_units": 4}));
    let id = create_space(
        &ann,
        "web",
        &small,
        &json!({"custom_fields": [{"name": "word", "value": "one"}], "note": "mine"}),
    );
    let made = space(&ann, &id);
    for (name, value) in [
        ("state", json!("stopped")),
        ("username", json!("ann")),
        ("template_name", json!("small")),
        ("zone", json!("au")),
        ("node_id", json!("")),
        ("is_deployed", json!(false)),
    ] {
        assert_eq!(made[name], value, "{name}");
    }
    act(&ann, &id, "start", &json!({})).expect_error(409, "no server of zone au has Docker or Podman");
    for (body, status, said) in [
        (json!({"name": "web", "template_id": small}), 409, "the space name \"web\" is taken"),
        (json!({"name": "-", "template_id": small}), 400, "name: is not a valid space name"),
        (json!({"name": "b", "template_id": "none"}), 404, "no such template"),
        (json!({"name": "b", "template_id": small, "zone": "mars"}), 409, "no server is in zone mars"),
        (json!({"name": "b", "template_id": large}), 409, "quota exceeded: 6 storage units requested, the limit is 5"),
        (json!({"name": "b", "template_id": small, "user_id": bob_id}), 403, "Manage Spaces"),
        (json!({"name": "b", "template_id": small, "colour": 1}), 400, "unknown field `colour`"),
        (
            json!({"name": "b", "template_id": small, "custom_fields": [{"name": "wrod", "value": ""}]}),
            400,
            "did you mean word?",
        ),
    ] {
        ann.post("/api/spaces", &body).expect_error(status, said);
    }
    create_space(&ann, "db", &small, &json!({}));
    ann.post("/api/spaces", &json!({"name": "c", "template_id": small})).expect_error(409, "quota exceeded: 3 spaces");
    // Unrelated users cannot see the space.
    bob.get(&format!("/api/spaces/{id}")).expect_error(404, "no such space");
    assert_eq!(bob.get("/api/spaces").expect(200).json()["count"], 0);
    act(&bob, &id, "stop", &json!({})).expect_error(404, "no such space");
    // A guest can only start and stop it.
    act(&ann, &id, "share", &json!({"user_id": "bob"})).expect(200);
    act(&ann, &id, "share", &json!({"user_id": ann_id})).expect_error(400, "already owns the space");
    assert_eq!(space(&bob, &id)["shares"][0]["username"], "bob");
    act(&bob, &id, "start", &json!({})).expect_error(409, "no server of zone au has");
    act(&bob, &id, "stop", &json!({})).expect(200);
    act(&bob, &id, "transfer", &json!({"user_id": "bob"})).expect_error(403, "Manage Spaces");
    bob.delete(&format!("/api/spaces/{id}")).expect_error(403, "Manage Spaces");
    ann.delete(&format!("/api/spaces/{id}/share?user_id=bob")).expect(200);
    bob.get(&format!("/api/spaces/{id}")).expect_error(404, "no such space");
    // The previous owner loses access.
    act(&ann, &id, "transfer", &json!({"user_id": "bob"})).expect(200);
    ann.get(&format!("/api/spaces/{id}")).expect_error(404, "no such space");
    bob.put(&format!("/api/spaces/{id}"), &json!({"name": "site", "description": "d"})).expect(200);
    let now = space(&bob, &id);
    assert_eq!((&now["name"], &now["username"], &now["note"]), (&json!("site"), &json!("bob"), &json!("mine")));
    bob.delete(&format!("/api/spaces/{id}")).expect(200);
    bob.get(&format!("/api/spaces/{id}")).expect_error(404, "no such space");
    act(&bob, &id, "start", &json!({})).expect_error(404, "no such space");
    let log = machine.get("/api/audit-logs?max-items=1000").expect(200).json().to_string();
    for event in ["space.create", "space.share", "space.unshare", "space.transfer", "space.update", "space.delete"] {
        assert!(log.contains(event), "{event}");
    }
}

#[test]
fn a_space_that_is_resident_is_a_stub_elsewhere() {
    let servers = servers(&[("gb", "none"), ("us", "none")]);
    let (gb, us) = (servers[0].client(), servers[1].client());
    let (_, ann) = user(&gb, "ann", &json!({"zone": "gb"}));
    let small = template(&gb, "small", &json!({}));
    let away = template(&gb, "away", &json!({"zones": ["!gb"]}));
    let id = create_space(&ann, "secret-name", &small, &json!({"resident": true, "note": "secret-note"}));
    assert_eq!(space(&ann, &id)["zone"], "gb");
    let there = wait_for_login(&us.with_token(None), "ann", SPREAD_TIMEOUT);
    let list = || there.get("/api/spaces").expect(200).json();
    let stub = wait_for("a stub", SPREAD_TIMEOUT, || list()["elsewhere"].get(0).cloned());
    let url = servers[0].setup.url();
    let known = (&stub["space_id"], &stub["username"], &stub["zone"], &stub["urls"]);
    assert_eq!(known, (&json!(id), &json!("ann"), &json!("gb"), &json!([url])));
    there.get(&format!("/api/spaces/{id}")).expect_error(421, "not in zone gb");
    act(&there, &id, "start", &json!({})).expect_error(421, "not in zone gb");
    let body = json!({"name": "b", "template_id": small, "zone": "gb", "resident": true});
    there.post("/api/spaces", &body).expect_error(421, "not in zone gb");
    // A home zone does not override the template's zones.
    let body = json!({"name": "b", "template_id": away});
    ann.post("/api/spaces", &body).expect_error(409, "template away is not allowed in zone gb");
    // The name does not leak outside the zone.
    let log = || Some(us.get("/api/audit-logs?event=space.create").expect(200).json()).filter(|log| log["count"] == 1);
    wait_for("the entry in the log", SPREAD_TIMEOUT, log);
    for path in ["/api/documents/knot.spaces", "/api/documents/knot.space-stubs", "/api/audit-logs?max-items=1000"] {
        let told = us.get(path).expect(200).text();
        assert!(!told.contains("secret"), "{path}: {told}");
    }
    ann.delete(&format!("/api/spaces/{id}")).expect(200);
    wait_for("the end of the stub", SPREAD_TIMEOUT, || (list()["elsewhere"] == json!([])).then_some(()));
}

#[test]
fn a_template_is_applied_however_its_file_was_saved() {
    let server = &servers(&[("au", "none")])[0];
    let (client, folder) = (server.client(), tempfile::tempdir().unwrap());
    let knot = |arguments: &[&str], input: Stdio| {
        let mut command = Command::new(support::knot());
        command.args(["template"]).args(arguments).args(["--server", &server.setup.url()]).stdin(input);
        command.env("KNOT_TOKEN", client.token().unwrap()).current_dir(folder.path()).output().unwrap()
    };
    let apply = |name: &str, bytes: &[u8]| {
        fs::write(folder.path().join(name), bytes).unwrap();
        knot(&["apply", name], Stdio::null())
    };
    let yaml = "name: php\ndescription: Zoë\njob: |\n  image: php\n  environment:\n    - A=b\n";
    let windows = yaml.replace('\n', "\r\n");
    let utf16: Vec<u8> = format!("\u{feff}{windows}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let templates = || client.get("/api/templates").expect(200).json();
    for bytes in [yaml.as_bytes(), windows.as_bytes(), format!("\u{feff}{yaml}").as_bytes(), &utf16] {
        let output = apply("t.yaml", bytes);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let template = templates()["templates"][0].clone();
        assert_eq!(template["job"], "image: php\nenvironment:\n  - A=b\n");
        assert_eq!(template["description"], "Zoë");
        client.delete(&format!("/api/templates/{}", text(&template["template_id"]))).expect(200);
    }
    let output = apply("t.yaml", b"name: php\ndescription: Zo\xEB\n");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && said.contains("t.yaml: line 2 has the byte 0xEB"), "{said}");
    // Exports round-trip.
    assert!(apply("t.yaml", yaml.as_bytes()).status.success());
    let stored = templates();
    for format in [&["--format", "toml"][..], &["--format", "yaml"], &["--json"]] {
        let exported = knot(&[&["export", "php"], format].concat(), Stdio::null());
        fs::write(folder.path().join("exported"), exported.stdout).unwrap();
        let output = knot(&["apply", "-"], fs::File::open(folder.path().join("exported")).unwrap().into());
        assert!(output.status.success(), "{format:?}: {}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(templates(), stored);
    }
}
