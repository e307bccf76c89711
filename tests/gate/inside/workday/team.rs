//! Two servers, of which the second has the runtime, and two users with a space called `web` each.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::{Value, json};
use steps::leaves::fixture::create;
use support::docker::Docker;
use support::nomad::{NAMESPACE, Nomad};
use support::podman::Podman;
use support::{Client, Server, Setup, cluster};

use crate::inside::fixture::{ENTRY, HOST, PERMISSIONS, Person, Space, merged, person, write_image};

/// The connections to one space's web ports that the hosting server allows.
pub(super) const SPACE_CONNECTIONS: usize = 32;
pub(super) const IMAGE: &str = "localhost/workday:1";
const MAIN: &str = "echo one; echo \"${TWO:-two}\" >&2; nc -ll -p 7 -e /bin/cat & exec nc -ll -p 80 -e /bin/site";
/// Responds with the head of the request. After an upgrade, it echoes.
const SITE: &str = r#"#!/bin/sh
while :; do
  head=''
  while IFS= read -r line && [ ${#line} -gt 1 ]; do head="$head$line"; done
  case $head in
    '') exit ;;
    *websocket*) printf 'HTTP/1.1 101 Yes\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n'; exec cat ;;
  esac
  printf 'HTTP/1.1 200 OK\r\nset-cookie: knot-web=x\r\nset-cookie: a=b; Domain=localhost\r\n'
  printf 'process: %s\r\ncontent-length: %s\r\n\r\n%s' $$ ${#head} "$head"
done"#;
const FILES: [(&str, &str); 6] = [
    ("bin/site", SITE),
    ("etc/passwd", "root:x:0:0::/root:/bin/sh\ndev:x:1500:1500::/tmp:/bin/sh\n"),
    ("etc/group", "root:x:0:\ndev:x:1500:\n"),
    ("etc/profile", "export PATH=/bin\nfor file in /etc/profile.d/*.sh; do . $file; done\n"),
    ("etc/profile.d/empty.sh", ""),
    ("opt/go", "#!/bin/sh\necho compiled\n"),
];

pub(super) enum Runtime {
    Podman(Podman),
    Docker(Docker),
    Nomad(Nomad),
}

/// The servers are dropped before the runtime.
pub(super) struct Team {
    pub(super) servers: Vec<Server>,
    pub(super) runtime: Runtime,
    pub(super) admin: Client,
    pub(super) ann: Person,
    pub(super) bob: Person,
    /// Ann's. It runs as root, and Bob's as `dev`.
    pub(super) web: Space,
    _folder: tempfile::TempDir,
}

impl Team {
    pub(super) fn start(runtime: &str) -> Option<Self> {
        let runtime = match runtime {
            "podman" => Runtime::Podman(Podman::start_in_own_network()?),
            "docker" => Runtime::Docker(Docker::start()?),
            "nomad" => Runtime::Nomad(Nomad::start()?),
            other => panic!("no runtime is called {other}"),
        };
        let folder = tempfile::tempdir().unwrap();
        runtime.import(&folder.path().join("image"));
        let mut setups = Setup::cluster(&["au", "au"]);
        setups[HOST].variables.extend(runtime.variables());
        setups[HOST].variables.push(("KNOT_SPACES_SPACE_CONNECTIONS", SPACE_CONNECTIONS.to_string()));
        setups[ENTRY].variables.push(("KNOT_CORS_ORIGINS", "*".to_owned()));
        let servers = cluster::start(setups);
        let admin = servers[ENTRY].client();
        let role = create(&admin, "roles", "role_id", &json!({"name": "team", "permissions": PERMISSIONS}));
        let [ann, bob] = ["ann", "bob"].map(|name| person(&servers[ENTRY], name, &role, folder.path()));
        let site =
            json!({"ports": [{"port": 80, "protocol": "http"}], "volumes": "volumes:\n  ${{ .space.name }}-home: {}"});
        let job = json!({"volumes": ["${{ .space.name }}-home:/home"], "ports": [7]});
        let web = Space::create(&ann, "web", &template(&admin, "site", &job, &site), &json!({}));
        web.start(&ann, None);
        let job = json!({"user": "dev", "command": ["sleep", "9999"]});
        Space::create(&bob, "web", &template(&admin, "plain", &job, &json!({})), &json!({})).start(&bob, None);
        Some(Self { servers, runtime, admin, ann, bob, web, _folder: folder })
    }
}

/// `job` and `more` add to the job and to the template.
pub(super) fn template(admin: &Client, name: &str, job: &Value, more: &Value) -> String {
    let usual =
        json!({"image": IMAGE, "command": ["sh", "-c", MAIN], "environment": ["PATH=/opt:/bin"], "memory": "128M"});
    let job = merged(merged(usual, &json!({"stop_signal": "SIGKILL"})), job).to_string();
    create(admin, "templates", "template_id", &merged(json!({"name": name, "job": job}), more))
}

pub(super) fn show(by: &Person, space: &str) -> Value {
    serde_json::from_str(&by.knot(&["show", space, "--json"]).expect(0)).unwrap()
}

impl Runtime {
    fn import(&self, root: &Path) {
        write_image(root, &[]);
        for (name, text) in FILES {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(root.join(name), text).unwrap();
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777)).unwrap();
        match self {
            Self::Podman(podman) => podman.import(root, IMAGE),
            Self::Docker(docker) | Self::Nomad(Nomad { docker, .. }) => docker.import(root, IMAGE),
        }
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Podman(podman) => vec![("KNOT_SPACES_RUNTIME", podman.socket().display().to_string())],
            Self::Docker(docker) => vec![("KNOT_SPACES_RUNTIME", docker.socket().display().to_string())],
            Self::Nomad(nomad) => vec![
                ("KNOT_NOMAD_TOKEN", nomad.token(example("hcl"))),
                ("KNOT_NOMAD_ADDR", nomad.url.clone()),
                ("KNOT_NOMAD_NAMESPACE", NAMESPACE.to_owned()),
                ("KNOT_NOMAD_PLACEMENT_TIMEOUT", "10s".to_owned()),
            ],
        }
    }
}

/// The first block of this language in the manual of Nomad.
pub(super) fn example(language: &str) -> &'static str {
    include_str!("../../../../docs/spaces/nomad.md")
        .split("```")
        .find_map(|block| block.strip_prefix(language))
        .unwrap()
}
