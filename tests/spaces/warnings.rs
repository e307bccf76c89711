//! A template that says something to no effect is accepted with a warning.

use std::fs;

use serde_json::{Value, json};
use steps::operate::Shell;
use steps::spaces::{servers, text};

/// As upstream exports it.
const MARIADB: &str = "\
name: mariadb
platform: container
active: true
compute_units: 0
features:
    with_terminal: true
    with_run_command: true
health_check_type: tcp
job: |
    image: mariadb
    environment:
      - MARIADB_ROOT_PASSWORD=${{ .user.service_password }}
";

#[test]
fn the_command_line_warns_as_the_manual_shows() {
    let server = &servers(&[("au", "none")])[0];
    let shell = Shell::on(server);
    fs::write(shell.path("mariadb.yaml"), MARIADB).unwrap();

    let command = "knot template apply mariadb.yaml --check";
    let (_, shown) = include_str!("../../docs/spaces/upstream.md").split_once(&format!("$ {command}\n")).unwrap();
    assert_eq!(shell.run(&format!("{command} 2>&1")).trim(), shown.split("```").next().unwrap().trim());

    // An export of knot leaves no switch open.
    shell.run("knot template apply mariadb.yaml && knot template export mariadb > again.toml");
    assert!(!shell.run("knot template apply again.toml 2>&1").contains("is missing"));
}

#[test]
fn the_api_and_the_editor_name_every_key_and_variable_without_effect() {
    let server = &servers(&[("au", "none")])[0];
    let admin = server.client();
    let fields = |reply: Value| -> Vec<String> {
        reply["warnings"].as_array().unwrap().iter().map(|warning| text(&warning["field"])).collect()
    };

    let created = admin.post("/api/templates", &json!({"name": "plain", "job": "image: a"})).expect(201).json();
    assert_eq!(created["warnings"], Value::Null);
    let id = text(&created["template_id"]);

    let keys = json!({
        "icon_url": "https://example.org/a.png", "auto_start": true, "disable_user_activity": true,
        "with_vscode_tunnel": true, "with_code_server": true, "health_check_type": "tcp", "health_check_config": "80",
        "health_check_skip_ssl_verify": true, "health_check_timeout": 1, "health_check_interval": 1,
        "health_check_max_failures": 1, "health_check_auto_restart": true,
    });
    let mut warned = fields(admin.put(&format!("/api/templates/{id}"), &keys).expect(200).json());
    warned.sort();
    assert!(warned.iter().eq(keys.as_object().unwrap().keys()), "{warned:?}");
    assert!(admin.get(&format!("/templates/{id}")).expect(200).text().contains("auto_start: has no effect"));

    let empty =
        "${{ .server.agent_endpoint }}${{ .space.stack }}${{ .space.stack_prefix }}${{ .user.service_password }}";
    let job = format!("image: a\nenvironment:\n  - A={empty}\nvolumes: [home:/root]\n");
    let template = json!({"name": "other", "job": job, "volumes": "volumes:\n  home: {size: 5G}\n"});
    let created = admin.post("/api/templates", &template).expect(201).json();
    assert_eq!(fields(created), ["job", "job", "job", "job", "volumes"]);
}

#[test]
fn keys_that_cancel_each_other_or_are_dropped_give_a_warning() {
    let server = &servers(&[("au", "none")])[0];
    let day = json!({"enabled": true, "from": "7:00am"});
    for (mut template, field, words) in [
        (json!({"max_uptime": 8}), "max_uptime", "has no effect"),
        (json!({"idle_timeout": 5, "idle_timeout_unit": "disabled"}), "idle_timeout", "has no effect"),
        (json!({"schedule": [day]}), "schedule", "has no effect"),
        (json!({"schedule_enabled": true, "schedule": [{"from": "7:00am"}]}), "schedule_enabled", "has no effect"),
        (json!({"platform": "manual"}), "job", "has no effect"),
        (json!({"job": "image: a\nnetwork: none\nports: [80]"}), "job", "`ports` has no effect"),
        (json!({"volumes": "volumes:\n  home: {}"}), "volumes", "does not mount"),
        (json!({"ports": [{"port": 80, "protocol": "http", "public": true}]}), "ports", "\"public\" is unknown"),
        (json!({"custom_fields": [{"name": "a"}, {"name": "b", "default": "x"}]}), "custom_fields", "is unknown"),
    ] {
        template["name"] = json!("a");
        template.as_object_mut().unwrap().entry("job").or_insert(json!("image: a"));

        let reply = server.client().post("/api/templates/validate", &template).expect(200).json();
        let [warning] = &reply["warnings"].as_array().unwrap()[..] else { panic!("{template}: {reply}") };
        assert!(warning["field"] == field && text(&warning["message"]).contains(words), "{template}: {reply}");
    }
}
