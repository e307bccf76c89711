//! The packages, and a departure that outlasts its deadline.

use std::collections::BTreeSet;

use serde_json::json;
use steps::operate::Shell;
use support::{START_TIMEOUT, Setup, cluster, wait_for};

const BUILD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/build");

/// `None` if one of `programs` is missing.
fn build(format: &str, programs: &[&str]) -> Option<Shell> {
    let shell = Shell::new();
    if !["python3", "strip"].iter().chain(programs).all(|program| shell.has(program)) {
        return None;
    }
    // Cargo, which lists the dependencies, needs the caller's environment.
    let mut command = std::process::Command::new(BUILD);
    command.arg(format).env("BINARY", support::knot()).env("OUT", shell.path("")).env("LEVEL", "1");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(shell)
}

#[test]
fn the_rpm_provides_the_owners_of_its_files() {
    let Some(shell) = build("rpm", &["rpmbuild", "rpm"]) else { return };
    let query = |what: &str| shell.run(&format!("rpm --dbpath $HOME/db -qp {what} *.rpm"));
    let (owners, provided) = (query("--qf '[user(%{FILEUSERNAME}) group(%{FILEGROUPNAME}) ]'"), query("--provides"));
    let owners: BTreeSet<&str> = owners.split_whitespace().filter(|owner| !owner.ends_with("(root)")).collect();
    assert!(!owners.is_empty());
    assert!(owners.iter().all(|owner| provided.lines().any(|line| line == *owner)), "{owners:?}\n{provided}");
}

#[test]
fn the_tarball_creates_the_folders_that_its_unit_writes_to() {
    let Some(shell) = build("tarball", &["systemd-sysusers", "systemd-tmpfiles"]) else { return };
    if shell.run("id -u").trim() != "0" {
        return support::skip("the installation of the tarball", &["root"], "the user is not root");
    }
    shell.run("mkdir -p root/etc root/usr/local && tar -xf *.tar.gz -C root/usr/local --strip-components=1");
    shell.run("systemd-sysusers --root $HOME/root && systemd-tmpfiles --root $HOME/root --create knot.conf");
    let folder = shell.run("sed -n 's/^ReadWritePaths=-//p' root/usr/local/lib/systemd/system/knot.service");
    let owner = shell.run("grep ^knot: root/etc/passwd | cut -d: -f3");
    assert_eq!(shell.run(&format!("stat -c '%a %u' root{folder}")), format!("700 {owner}"));
}

#[test]
fn podman_keeps_the_health_check_of_the_image() {
    let Some(shell) = build("image", &["podman", "dpkg-query"]) else { return };
    let podman = "podman --root $HOME/root --runroot $HOME/run --storage-driver vfs --events-backend file";
    shell.run(&format!("{podman} load -i *.docker.tar"));
    shell.expect(&format!("{podman} inspect --format '{{{{.HealthCheck}}}}' $({podman} images -q)"), 0, "knot wait");
}

#[test]
fn leave_waits_for_a_peer_beyond_the_servers_deadline() {
    let mut servers = cluster::start(Setup::cluster(&["au"; 2]));
    servers[1].stop();
    servers[0].client().put("/api/documents/c/k", &json!({})).expect(201);
    let shell = Shell::on(&servers[0]);
    std::thread::scope(|scope| {
        scope.spawn(|| shell.expect("knot cluster leave --wait 2m", 0, "retrying"));
        wait_for("a handover fails", START_TIMEOUT * 2, || servers[0].log().find("stays in the cluster"));
        servers[1].restart();
    });
    assert!(servers[0].client().connect().is_err());
    servers[1].client().get("/api/documents/c/k").expect(200);
    Shell::on(&servers[1]).expect("knot cluster leave --wait", 6, "cannot leave");
}
