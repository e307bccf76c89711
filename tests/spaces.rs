//! The lifecycle of spaces over HTTP, with Podman if available.

mod lifecycle;

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use support::accounts::{PASSWORD, wait_for_login};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::podman::{BUSYBOX, IMAGE, Podman};
use support::{Client, Reply, Server, Setup, wait_for};

const USE_SPACES: u16 = 7;
const TRANSFER_SPACES: u16 = 10;
const SHARE_SPACES: u16 = 11;
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(90);

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Takes (zone, runtime) pairs.
fn servers(zones: &[(&str, &str)]) -> Vec<Server> {
    let names: Vec<&str> = zones.iter().map(|(zone, _)| *zone).collect();
    let mut setups = Setup::cluster(&names);
    for (setup, (_, runtime)) in setups.iter_mut().zip(zones) {
        setup.extra += "\n[server.accounts]\nargon2_memory_kib = 64\n";
        setup.variables = vec![("KNOT_SPACES_RUNTIME", (*runtime).to_owned())];
    }
    cluster::start(setups)
}

fn user(client: &Client, name: &str, facts: &Value) -> (String, Client) {
    let permissions = [USE_SPACES, TRANSFER_SPACES, SHARE_SPACES];
    let role = json!({"name": format!("of {name}"), "permissions": permissions});
    let role = text(&client.post("/api/roles", &role).expect(201).json()["role_id"]);
    let mut body = json!({"username": name, "password": PASSWORD, "roles": [role]});
    body.as_object_mut().unwrap().extend(facts.as_object().unwrap().clone());
    let id = text(&client.post("/api/users", &body).expect(201).json()["user_id"]);
    (id, wait_for_login(&client.with_token(None), name, SPREAD_TIMEOUT))
}

fn template(client: &Client, name: &str, more: &Value) -> String {
    let job = format!(
        "image: {IMAGE}\nnetwork: none\nvolumes:\n  - ${{{{ .space.id }}}}-home:/home\ncommand:\n  - {BUSYBOX}\n  - sh\n  - -c\n  - \"trap 'exit 0' TERM; echo ${{{{ .custom.word }}}} >> /home/words; while true; do {BUSYBOX} sleep 0.1; done\"\n"
    );
    let mut body = json!({
        "name": name, "platform": "container", "job": job, "volumes": "volumes:\n  ${{ .space.id }}-home: {}\n",
        "custom_fields": [{"name": "word", "description": "What to write"}],
    });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    text(&client.post("/api/templates", &body).expect(201).json()["template_id"])
}

fn create_space(client: &Client, name: &str, template: &str, more: &Value) -> String {
    let mut body = json!({"name": name, "template_id": template});
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let made = || Some(client.post("/api/spaces", &body)).filter(|reply| reply.status == 201);
    text(&wait_for("a space of a template that this server hears of", SPREAD_TIMEOUT, made).json()["space_id"])
}

fn space(client: &Client, id: &str) -> Value {
    client.get(&format!("/api/spaces/{id}")).expect(200).json()
}

fn act(client: &Client, id: &str, what: &str, body: &Value) -> Reply {
    client.post(&format!("/api/spaces/{id}/{what}"), body)
}

fn wait_for_state(client: &Client, id: &str, state: &str) -> Value {
    let look = || {
        let reply = client.get(&format!("/api/spaces/{id}"));
        (reply.status == 200).then(|| reply.json())
    };
    let mut last = Value::Null;
    wait_for(&format!("space {id} is {state}"), CONTAINER_TIMEOUT, || {
        last = look()?;
        assert!(state == "failed" || last["state"] != "failed", "{last}");
        (last["state"] == state).then(|| last.clone())
    })
}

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
fn spaces_run_where_assigned_and_move_on_request() {
    let Some(podman) = Podman::start() else { return };
    let socket = podman.socket().display().to_string();
    let mut servers = servers(&[("gb", socket.as_str()), ("gb", socket.as_str()), ("us", "none")]);
    let us = servers[2].client();
    let (_, ann) = user(&us, "ann", &json!({}));
    let id = template(&us, "sleeper", &json!({"zones": ["gb"]}));
    let [web, db] = ["web", "db"].map(|name| {
        create_space(&ann, name, &id, &json!({"zone": "gb", "custom_fields": [{"name": "word", "value": name}]}))
    });
    let have = || {
        let info = us.get("/api/cluster-info").expect(200).json();
        let able = info.as_array()?.iter().filter(|server| server["metadata"]["runtimes"] != "").count();
        (able == 2).then_some(())
    };
    wait_for("two servers that can", CONTAINER_TIMEOUT, have);
    act(&ann, &web, "start", &json!({})).expect(200);
    let runs = wait_for_state(&ann, &web, "running");
    act(&ann, &db, "start", &json!({})).expect(200);
    let other = wait_for_state(&ann, &db, "running");
    assert_ne!(runs["node_id"], other["node_id"], "the second goes where less is to be carried");
    let containers =
        |space: &str| podman.run(&["ps", "--all", "--quiet", "--filter", &format!("label=knot.space={space}")]);
    let first = containers(&web);
    // Start is idempotent.
    act(&ann, &web, "start", &json!({})).expect(200);
    act(&ann, &web, "start", &json!({"node": runs["node_hostname"]})).expect(200);
    act(&ann, &web, "start", &json!({"node": other["node_hostname"]})).expect_error(409, "the space runs on");
    assert_eq!(
        (space(&ann, &web)["started_at"].clone(), containers(&web)),
        (runs["started_at"].clone(), first.clone())
    );
    assert_eq!(podman.run(&["exec", &first, BUSYBOX, "cat", "/home/words"]), "web");
    // A restart replaces the container and keeps the volume.
    act(&ann, &web, "restart", &json!({})).expect(200);
    let anew = || Some(containers(&web)).filter(|ids| *ids != first && !ids.contains('\n') && !ids.is_empty());
    let second = wait_for("another container", CONTAINER_TIMEOUT, anew);
    wait_for_state(&ann, &web, "running");
    let words = || podman.run(&["exec", &second, BUSYBOX, "cat", "/home/words"]);
    wait_for("what it writes again", CONTAINER_TIMEOUT, || (words() == "web\nweb").then_some(()));
    // There is no automatic failover.
    let name = text(&runs["node_hostname"]);
    let index = servers.iter().position(|server| server.setup.name == name).unwrap();
    servers[index].kill();
    assert!(wait_for_state(&ann, &web, "unreachable")["unreachable_since"].is_i64());
    act(&ann, &web, "start", &json!({})).expect_error(409, "is unreachable");
    act(&ann, &web, "start", &json!({"node": name})).expect_error(409, "cannot run this space");
    act(&ann, &web, "start", &json!({"node": other["node_hostname"]})).expect(200);
    // The volume follows only because both servers share a runtime.
    let moved = wait_for_state(&ann, &web, "running");
    assert_eq!(moved["node_id"], other["node_id"]);
    // The restarted server removes its stale container.
    servers[index].restart();
    let alone =
        || Some(containers(&web)).filter(|ids| !ids.is_empty() && !ids.contains('\n') && !ids.contains(&second));
    wait_for("the end of the container that was left", CONTAINER_TIMEOUT, alone);
    assert_eq!(space(&ann, &web)["state"], "running");
    // Stop keeps the volume, and delete removes it.
    act(&ann, &web, "stop", &json!({})).expect(200);
    wait_for_state(&ann, &web, "stopped");
    let volumes =
        |space: &str| podman.run(&["volume", "ls", "--quiet", "--filter", &format!("label=knot.space={space}")]);
    assert_eq!(volumes(&web), format!("{web}-home"));
    for space in [&web, &db] {
        ann.delete(&format!("/api/spaces/{space}")).expect(200);
        let gone = || (containers(space).is_empty() && volumes(space).is_empty()).then_some(());
        wait_for("the end of all of it", CONTAINER_TIMEOUT, gone);
    }
    let listed = || (ann.get("/api/spaces").expect(200).json()["count"] == 0).then_some(());
    wait_for("an empty list", CONTAINER_TIMEOUT, listed);
}

#[test]
fn a_space_whose_program_ends_or_cannot_start_says_why() {
    let Some(podman) = Podman::start() else { return };
    let server = &servers(&[("au", podman.socket().display().to_string().as_str())])[0];
    let machine = server.client();
    let (_, ann) = user(&machine, "ann", &json!({}));
    for (name, job, said) in [
        (
            "ends",
            format!("image: {IMAGE}\nnetwork: none\ncommand: [{BUSYBOX}, sh, -c, \"exit 3\"]\n"),
            "ended with status 3",
        ),
        ("absent", "image: localhost/knot-none:1\n".to_owned(), "could not be fetched"),
        ("nothing", format!("image: {IMAGE}\nnetwork: none\ncommand: [/bin/nothing]\n"), "/bin/nothing"),
    ] {
        let template = template(&machine, name, &json!({"job": job, "volumes": "", "custom_fields": []}));
        let id = create_space(&ann, name, &template, &json!({}));
        let started = || (act(&ann, &id, "start", &json!({})).status == 200).then_some(());
        wait_for("a server that can", CONTAINER_TIMEOUT, started);
        let failed = wait_for_state(&ann, &id, "failed");
        assert!(failed["failure"].as_str().unwrap().contains(said), "{said}\n{failed}");
    }
    assert!(!server.log().contains("panicked"));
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
