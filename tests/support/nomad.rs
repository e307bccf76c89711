//! A Nomad cluster on loopback, with ACLs: one server, and two nodes that share a Docker Engine.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::docker::Docker;
use super::podman::{SERVICE_TIMEOUT, output};
use super::{Client, free_port, skip, wait_for};

pub const NAMESPACE: &str = "spaces";
const NODES: [&str; 2] = ["one", "two"];
/// These would ask other hosts and ports.
const NO_FINGERPRINTS: &str = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault";

#[derive(Debug)]
pub struct Nomad {
    /// Has the management token.
    pub admin: Client,
    pub url: String,
    pub docker: Docker,
    agents: Vec<Child>,
    folder: tempfile::TempDir,
}

impl Nomad {
    /// Prints a skip notice if Nomad is unavailable.
    pub fn start() -> Option<Self> {
        if output(Command::new("nomad").arg("version")).is_err() {
            skip("spaces in Nomad", &["nomad"], "there is no nomad; conda-forge has it");
            return None;
        }
        let (docker, folder, http, rpc) = (Docker::start()?, tempfile::tempdir().unwrap(), free_port(), free_port());
        let admin = Client::new((Ipv4Addr::LOCALHOST, http).into(), None);
        let mut nomad = Self { admin, url: format!("http://127.0.0.1:{http}"), docker, agents: Vec::new(), folder };
        nomad.spawn("server", (http, rpc), "server {\n enabled = true\n bootstrap_expect = 1\n}");
        let token = wait_for("Nomad's first token", SERVICE_TIMEOUT, || {
            nomad.admin.try_request("POST", "/v1/acl/bootstrap", &[], None).ok().filter(|reply| reply.status == 200)
        });
        nomad.admin = nomad.admin.with_token(token.json()["SecretID"].as_str());
        for name in NODES {
            let role = format!(
                "client {{\n enabled = true\n servers = [\"127.0.0.1:{rpc}\"]\n network_interface = \"lo\"\n \
                 cpu_total_compute = 8000\n gc_disk_usage_threshold = 100\n \
                 options = {{ \"fingerprint.denylist\" = \"{NO_FINGERPRINTS}\", \"driver.allowlist\" = \"docker\" }}\n}}\n\
                 plugin \"docker\" {{ config {{\n endpoint = \"unix://{}\"\n \
                 gc {{\n image = false\n dangling_containers {{ enabled = false }}\n}}\n}} }}",
                nomad.docker.socket().display()
            );
            nomad.spawn(name, (free_port(), free_port()), &role);
        }
        nomad.admin.post(&format!("/v1/namespace/{NAMESPACE}"), &json!({"Name": NAMESPACE})).expect(200);
        let is_ready = |node: &&Value| node["Status"] == "ready" && node["Drivers"]["docker"]["Healthy"] == true;
        wait_for("Nomad's nodes", SERVICE_TIMEOUT, || {
            (nomad.list("nodes?").iter().filter(is_ready).count() == 2).then_some(())
        });
        Some(nomad)
    }

    /// Replaces the policy of all tokens.
    pub fn set_policy(&self, policy: &str) {
        self.admin.post("/v1/acl/policy/knot", &json!({"Name": "knot", "Rules": policy})).expect(200);
    }

    /// A token with this policy.
    pub fn token(&self, policy: &str) -> String {
        self.set_policy(policy);
        let token = self.admin.post("/v1/acl/token", &json!({"Type": "client", "Policies": ["knot"]})).expect(200);
        token.json()["SecretID"].as_str().unwrap().to_owned()
    }

    /// `route` ends with `?` or `&`.
    pub fn list(&self, route: &str) -> Vec<Value> {
        self.admin
            .get(&format!("/v1/{route}namespace={NAMESPACE}"))
            .expect(200)
            .json()
            .as_array()
            .cloned()
            .unwrap_or_default()
    }

    /// Freezes the agent of a node. Its containers run on.
    pub fn silence(&self, node: &str) {
        self.signal(node, Signal::STOP);
    }

    pub fn resume(&self, node: &str) {
        self.signal(node, Signal::CONT);
    }

    fn signal(&self, node: &str, signal: Signal) {
        // The server comes first, and each agent is the only child of its `unshare`.
        let parent = self.agents[1 + NODES.iter().position(|name| *name == node).unwrap()].id();
        let agent = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap();
        kill_process(Pid::from_raw(agent.trim().parse().unwrap()).unwrap(), signal).unwrap();
    }

    fn spawn(&mut self, name: &str, (http, rpc): (u16, u16), role: &str) {
        let (data, serf) = (self.folder.path().join(name), free_port());
        let configuration = format!(
            "name = {name:?}\ndata_dir = {data:?}\nbind_addr = \"127.0.0.1\"\ndisable_update_check = true\n\
             ports {{\n http = {http}\n rpc = {rpc}\n serf = {serf}\n}}\n\
             advertise {{\n http = \"127.0.0.1\"\n rpc = \"127.0.0.1\"\n serf = \"127.0.0.1\"\n}}\n\
             consul {{\n address = \"unix:///none\"\n auto_advertise = false\n server_auto_join = false\n \
             client_auto_join = false\n}}\nacl {{ enabled = true }}\n{role}\n"
        );
        fs::write(data.with_extension("hcl"), configuration).unwrap();
        let log = File::create(data.with_extension("log")).unwrap();
        // The agent's mounts and helper processes end with these namespaces.
        let agent = Command::new("unshare")
            .args(["--mount", "--pid", "--mount-proc", "--kill-child", "nomad", "agent", "-config"])
            .arg(data.with_extension("hcl"))
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        self.agents.push(agent.unwrap());
    }
}

impl Drop for Nomad {
    fn drop(&mut self) {
        for agent in &mut self.agents {
            let _ = agent.kill();
            let _ = agent.wait();
        }
    }
}
