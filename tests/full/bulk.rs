//! The shared certificate across a rotation of the key, and documents at the limits of their size.

mod large;

use std::fs;

use steps::bulk::{SHARED, authority, knot, prepare, wait_until_shared, wait_until_trusted};
use support::authority::Authority;
use support::{KEY, Server};

const NEW_KEY: &str = "vutsrqponmlkjihgfedcba9876543210";
const ROTATION: [&[&str]; 2] = [&[NEW_KEY, KEY], &[NEW_KEY]];

fn set_keys(server: &mut Server, keys: &[&str]) {
    server.configure(|setup| setup.cluster.as_mut().unwrap().keys = keys.iter().map(|&key| key.into()).collect());
}

#[test]
fn the_authority_survives_key_rotation_and_covers_new_servers() {
    let mut servers = prepare(&["au", "au", "uk"]);
    servers[..2].iter_mut().for_each(Server::spawn);
    let first = wait_until_shared(&servers[..2], "");
    wait_until_trusted(&servers[0], &first);
    knot(&servers[0], "doc list knot.sealed", 4);

    for keys in ROTATION {
        servers.iter_mut().for_each(|server| set_keys(server, keys));
        for server in &mut servers[..2] {
            server.stop();
            fs::remove_file(server.data_dir().join("cert.pem")).unwrap();
            server.spawn();
        }
        assert_eq!(authority(&wait_until_shared(&servers[..2], "")), authority(&first));
    }
    servers[2].configure(|setup| setup.host = [127, 0, 0, 2].into());
    servers[2].spawn();
    wait_until_shared(&servers, &first);
    wait_until_trusted(&servers[2], &first);

    servers[0].stop();
    let key = fs::read_to_string(servers[0].data_dir().join("key.pem")).unwrap();
    let is_stored = |text| support::is_on_disk(&servers[0].data_dir().join("segments"), text);
    assert!(is_stored("certificate.") && !is_stored(key.lines().nth(1).unwrap()));
}

#[test]
fn removing_the_files_restores_the_authority_even_after_key_rotation() {
    let (dir, mut servers) = (tempfile::tempdir().unwrap(), prepare(&["au", "uk"]));
    servers.iter_mut().for_each(Server::spawn);
    let first = wait_until_shared(&servers, "");
    let files = Authority::new(dir.path(), "company").sign("knot", "127.0.0.1", |_| {});
    let chain = fs::read_to_string(&files.chain).unwrap();
    let switch = |servers: &mut [Server], tls: String, trusted: &str| {
        servers[0].stop();
        servers[0].configure(|setup| setup.tls = Some(tls));
        servers[0].spawn();
        servers.iter().for_each(|server| wait_until_trusted(server, trusted));
    };
    switch(&mut servers, files.toml() + "\nshared = true", &chain);
    for keys in ROTATION {
        for server in &mut servers {
            server.stop();
            set_keys(server, keys);
        }
        // The second server writes the file only after it has resealed the records.
        fs::remove_file(servers[1].data_dir().join("cert.pem")).unwrap();
        servers.iter_mut().for_each(Server::spawn);
        servers.iter().for_each(|server| wait_until_trusted(server, &chain));
    }
    switch(&mut servers, SHARED.to_owned(), &first);
}
