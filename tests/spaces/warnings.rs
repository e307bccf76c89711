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
    let job = format!("image: a\nenvironment:\n  - A={empty}\n");
    let template = json!({"name": "other", "job": job, "volumes": "volumes:\n  home: {size: 5G}\n"});
    let created = admin.post("/api/templates", &template).expect(201).json();
    assert_eq!(fields(created), ["job", "job", "job", "job", "volumes"]);
}
