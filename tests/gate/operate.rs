//! The documented upgrade, the trust stores of distributions, and the files in `deploy`.

mod deploy;

use std::path::Path;

use steps::operate::{Shell, assert_trusted, start};
use support::cluster::{JOIN_TIMEOUT, documents, wait_until_equal};
use support::releases::{self, Commit, Release};
use support::{START_TIMEOUT, Server, Setup, skip, wait_for};

/// The test takes the place of systemd, which `packaging/test` covers.
fn run_block(block: &str, server: &mut Server, shell: &Shell, old: &Path, commit: Commit) {
    let variables = format!("FORMAT={} OLD={old:?} NEW={:?}", commit.format(), support::knot());
    for line in block.lines().take_while(|line| *line != "```") {
        match line {
            "systemctl stop knot" => assert!(server.stop().success()),
            "systemctl start knot" => server.restart(),
            _ => drop(shell.run(&format!("{variables}; {line}"))),
        }
    }
}

#[test]
fn the_documented_upgrade_and_rollback_keep_all_writes() {
    releases::with_each(.., "docs/upgrade.md", upgrade_and_roll_back);
}

fn upgrade_and_roll_back(Release { commit, binary: old }: &Release) {
    let mut servers: Vec<Server> = Setup::cluster(&["au"; 2]).into_iter().map(Server::prepare).collect();
    let shells: Vec<Shell> = servers.iter().map(Shell::on).collect();
    for (server, shell) in servers.iter_mut().zip(&shells) {
        shell.run(&format!("install {old:?} knot"));
        server.setup.binary = Some(shell.path("knot"));
        server.restart();
    }
    let blocks: Vec<&str> = include_str!("../../docs/upgrade.md").split("```sh\n").skip(1).collect();
    assert_eq!(blocks.len(), 2);
    for (step, (block, binary)) in blocks.into_iter().zip([support::knot(), old.clone()]).enumerate() {
        for (at, (server, shell)) in servers.iter_mut().zip(&shells).enumerate() {
            shell.run(&format!("knot doc put c/{step}-{at} {{}}"));
            run_block(block, server, shell, old, *commit);
            shell.run(&format!("cmp /proc/{}/exe {binary:?}", server.pid()));
            if commit.format() < 4 {
                wait_for("the data is converted", START_TIMEOUT, || server.log().find("converted the data"));
            }
        }
    }
    wait_until_equal(&servers, JOIN_TIMEOUT);
    assert_eq!(documents(&servers[0].client(), "c").len(), 4);
}

#[test]
fn openssl_verifies_each_self_signed_certificate_of_one_file() {
    let shell = Shell::new();
    if !shell.has("openssl") {
        return;
    }
    // The servers have one name, as containers of one image can.
    let servers = [(); 3].map(|()| start("use_tls = true".to_owned(), Setup::new("knot", "au")));
    let files = servers.each_ref().map(|server| server.data_dir().join("cert.pem").display().to_string()).join(" ");
    let verdicts = shell.run(&format!("cat {files} > all.pem && openssl verify -check_ss_sig -CAfile all.pem {files}"));
    assert_eq!(verdicts.matches(": OK").count(), 3, "{verdicts}");
}

#[test]
fn local_commands_reach_a_server_on_all_addresses_while_ipv6_is_disabled() {
    let shell = Shell::new();
    if !shell.command("unshare --net ip link set lo up").output().unwrap().status.success() {
        return skip("a machine without IPv6", &["unshare"], "a private network needs root");
    }

    let machine = "ip link set lo up && echo 1 > /proc/sys/net/ipv6/conf/lo/disable_ipv6";
    let variables = "KNOT_LISTEN=[::]:3000 KNOT_DATA_DIR=data KNOT_SPACES_RUNTIME=none";
    let commands = r#"knot server > log 2>&1 & trap "kill $!; wait" EXIT; knot wait --timeout 30s && knot ping"#;
    shell.run(&format!("{variables} unshare --net sh -c '{machine} || exit; {commands}'"));
}

#[test]
fn every_client_finds_the_authorities_of_debian_and_fedora() {
    let shell = Shell::new();
    if !shell.command("unshare --mount mount -t tmpfs none /etc").output().unwrap().status.success() {
        return skip("the distributions' trust stores", &["unshare"], "a private /etc needs root");
    }
    let only = |bundle: &str| {
        format!(r#"unshare --mount sh -c 'mount -t tmpfs none /etc && install -D ca.pem {bundle} && exec "$@"' -"#)
    };
    let bundles = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"];
    assert_trusted(&shell, &bundles.map(only));
}
