//! A template's `volumes` as a list, with the settings of Nomad.

use serde_json::json;
use steps::spaces::{servers, text, user};

const JOB_FILE: &str = "job \"a\" {}";

#[test]
fn a_list_of_volumes_is_accepted_or_refused_with_the_remedy() {
    let server = &servers(&[("au", "none")])[0];
    let admin = server.client();
    let save = |platform: &str, entries: &str| {
        let job = if platform == "nomad" { JOB_FILE } else { "image: a" };
        let volumes = format!("volumes: [{entries}]");
        admin.post("/api/templates", &json!({"name": platform, "platform": platform, "job": job, "volumes": volumes}))
    };

    for (platform, entries, words) in [
        ("nomad", "{type: host}", "has no valid name"),
        ("nomad", "{name: home}, {id: home}", "is declared twice"),
        ("nomad", "{name: home, type: nfs}", "write host or csi"),
        ("nomad", "{name: home, type: csi}", "has no CSI plugin"),
        ("nomad", "{name: home, secrets: {key: a}}", "takes no `secrets`"),
        ("nomad", "{name: home, parameters: {owner: a}}", "use only `uid`, `gid` and `mode`"),
        ("nomad", "{name: home, capacity_min: much}", "is not a valid size"),
        ("nomad", "{name: home, capacity_min: 1GiB, capacity_max: 1GB}", "above its `capacity_max`"),
        ("nomad", "{name: home, plugin: a}", "unknown key"),
        ("container", "{name: home, plugin_id: mkdir}", "`NAME: {}`"),
    ] {
        let reply = save(platform, entries);
        assert!(reply.status >= 400 && reply.text().contains(words), "{entries}: {}", reply.text());
    }

    save("container", "{name: home}").expect(201);
    let saved = save("nomad", "{name: home, capacity_min: 1G}").expect(201).json();
    assert!(saved["warnings"].to_string().contains("a capacity has no effect"), "{saved}");
}

#[test]
fn the_manuals_list_is_valid_and_hidden_from_users() {
    let server = &servers(&[("au", "none")])[0];
    let admin = server.client();
    let (_, example) = include_str!("../../docs/spaces/nomad.md").split_once("```yaml\nvolumes: |\n").unwrap();
    let volumes = example.split("```").next().unwrap();

    let template = json!({"name": "listed", "platform": "nomad", "job": JOB_FILE, "volumes": volumes});
    let saved = admin.post("/api/templates", &template).expect(201).json();
    let path = format!("/api/templates/{}", text(&saved["template_id"]));
    assert_eq!(admin.get(&path).expect(200).json()["volumes"], volumes);

    // A list can have the secrets of a storage system.
    let (_, ann) = user(&admin, "ann", &json!({}));
    assert_eq!(ann.get(&path).expect(200).json()["volumes"], "");
}
