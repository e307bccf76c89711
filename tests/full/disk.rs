//! Damage to the files of a real server.
//!
//! `KNOT_DAMAGE_TRIALS` sets the number of random trials, and `KNOT_DAMAGE_SEED` (0 to 255) selects other ones.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use knot_engine::{Random, Seed};
use serde_json::{Value, json};
use steps::disk::HEAL_TIMEOUT;
use support::cluster::{self, wait_until_equal};
use support::{Client, Server, Setup, say, wait_for};

const TRIALS: usize = 8;
/// Trials mostly wait, so long runs use parallel clusters.
const TRIALS_PER_CLUSTER: usize = 100;
const CLUSTERS_MAX: usize = 8;
const DOCUMENTS: usize = 40;
const PAGE_BYTES: usize = 4 << 10;

/// Oldest first. `None` is a deletion.
type Versions = BTreeMap<String, Vec<Option<Value>>>;

fn variable<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

fn below(random: &mut Random, end: usize) -> usize {
    usize::try_from(random.below(end as u64)).unwrap()
}

fn write(client: &Client, document: usize, versions: &mut Versions, random: &mut Random) {
    let path = format!("/api/documents/things/{document:02}");
    let history = versions.entry(path.clone()).or_default();
    let deletes = history.last().is_some_and(Option::is_some) && random.below(5) == 0;
    let value = (!deletes).then(|| json!({"n": history.len(), "text": "x".repeat(below(random, 300))}));
    let reply = value.as_ref().map_or_else(|| client.delete(&path), |value| client.put(&path, value));
    assert!(reply.status < 300, "{reply:?}");
    history.push(value);
}

fn damage(path: &Path, random: &mut Random) -> String {
    let (bytes, file) = (fs::read(path).unwrap(), File::options().write(true).open(path).unwrap());
    let pages: Vec<_> = bytes.chunks(PAGE_BYTES).enumerate().filter(|(_, page)| *page != [0; PAGE_BYTES]).collect();
    let used_byte = |random: &mut Random| {
        let (number, page) = pages[below(random, pages.len())];
        number * PAGE_BYTES + below(random, page.iter().rposition(|byte| *byte != 0).unwrap() + 1)
    };
    let at = used_byte(random);
    let overwrite = |at: usize, with: &[u8]| file.write_all_at(with, (at - at % with.len()) as u64).unwrap();
    let kinds = ["a bit", "16 bits", "a sector of noise", "a page of zeros", "a misdirected page", "a truncation"];
    let kind = below(random, 2 * kinds.len() - 1) / 2;
    match kind {
        0 => overwrite(at, &[bytes[at] ^ (1 << random.below(8))]),
        1 => (0..16)
            .map(|bit| (used_byte(random), bit % 8))
            .for_each(|(at, bit)| overwrite(at, &[bytes[at] ^ (1 << bit)])),
        2 => overwrite(at, &[0; 512].map(|_| random.below(256).to_le_bytes()[0])),
        3 => overwrite(at, &[0; PAGE_BYTES]),
        4 => overwrite(at, pages[below(random, pages.len())].1),
        _ => file.set_len(at as u64 + 1).unwrap(),
    }
    format!("{} at {at}", kinds[kind])
}

/// Whether all documents are current. Panics on a stale version unless `may_lag`.
fn is_whole(client: &Client, versions: &Versions, may_lag: bool, trial: &str) -> bool {
    let is_current = |(path, history): &(&String, &Vec<Option<Value>>)| {
        let reply = client.get(path);
        let found = match reply.status {
            200 => Some(reply.json()),
            410 => None,
            404 | 500 | 503 => return false,
            _ => panic!("{trial}: {reply:?}"),
        };
        let is_current = history.last() == Some(&found);
        assert!(is_current || (may_lag && history.contains(&found)), "{trial}: {path} is {found:?}");
        is_current
    };
    versions.iter().filter(is_current).count() == versions.len()
}

/// A file of the store that is not all zeros, and whether it took the latest commits.
fn some_file(server: &Server, random: &mut Random) -> (PathBuf, bool) {
    let mut files = support::files_in(&server.data_dir().join("segments"));
    files.retain(|path| fs::read(path).unwrap().iter().any(|byte| *byte != 0));
    let has_suffix = |path: &PathBuf, suffix| path.to_str().unwrap().ends_with(suffix);
    let latest = files.iter().rfind(|path| has_suffix(path, "-0000.data")).cloned();
    match random.below(5) {
        0 => files.retain(|path| !has_suffix(path, ".data")),
        1 if latest.is_some() => files.retain(|path| Some(path) == latest.as_ref()),
        _ => files.retain(|path| has_suffix(path, ".data")),
    }
    // Most bytes are in a few large files.
    let size = |path: &PathBuf| usize::try_from(path.metadata().unwrap().len()).unwrap();
    let mut left = below(random, files.iter().map(size).sum());
    let is_chosen = |path: &PathBuf| left.checked_sub(size(path)).map(|rest| left = rest).is_none();
    let path = files.into_iter().find(is_chosen).unwrap();
    let is_latest = Some(&path) == latest.as_ref();
    (path, is_latest)
}

#[test]
fn random_damage_to_one_of_three_servers_heals() {
    let trials = variable("KNOT_DAMAGE_TRIALS").unwrap_or(TRIALS);
    let seed = Seed::from([variable("KNOT_DAMAGE_SEED").unwrap_or(0); 32]);
    let clusters = trials.div_ceil(TRIALS_PER_CLUSTER).min(CLUSTERS_MAX);
    std::thread::scope(|scope| {
        for cluster in 0..clusters {
            let random = Random::new(&seed, &format!("damage {cluster}"));
            scope.spawn(move || run_trials(trials.div_ceil(clusters), random));
        }
    });
}

fn run_trials(trials: usize, mut random: Random) {
    let mut servers = cluster::start(Setup::cluster(&["au", "au", "au"]));
    let clients: Vec<Client> = servers.iter().map(Server::client).collect();
    let mut versions = Versions::new();
    (0..3 * DOCUMENTS).for_each(|n| write(&clients[0], n % DOCUMENTS, &mut versions, &mut random));
    let (mut detected, mut slowest) = (0, Duration::ZERO);
    for number in 0..trials {
        wait_until_equal(&servers, HEAL_TIMEOUT);
        let writer = &clients[below(&mut random, clients.len())];
        (0..2).for_each(|_| write(writer, below(&mut random, DOCUMENTS), &mut versions, &mut random));
        wait_until_equal(&servers, HEAL_TIMEOUT);
        let victim = &mut servers[number % clients.len()];
        let is_killed = random.below(2) == 0;
        if is_killed {
            victim.kill()
        } else {
            assert!(victim.stop().success())
        }
        let (path, is_latest) = some_file(victim, &mut random);
        let how = damage(&path, &mut random);
        let trial = format!("trial {number} (killed: {is_killed}), {how} of {}", path.display());
        let (begun, logged) = (Instant::now(), victim.log().len());
        victim.restart();
        // Losing the commits after the last checkpoint looks like replication lag.
        let may_lag = is_killed && is_latest;
        let client = victim.client();
        wait_for(&trial, HEAL_TIMEOUT, || is_whole(&client, &versions, may_lag, &trial).then_some(()));
        detected += usize::from(victim.log()[logged..].contains("the stored data is damaged"));
        wait_until_equal(&servers, HEAL_TIMEOUT.saturating_sub(begun.elapsed()));
        let live = versions.values().filter(|history| history.last().is_some_and(Option::is_some)).count();
        assert_eq!(cluster::documents(&client, "things").len(), live, "{trial}");
        slowest = slowest.max(begun.elapsed());
    }
    say(&format!("{trials} damages, {detected} of them to data in use; the slowest healed in {slowest:.1?}"));
    assert!(clients.iter().all(|client| is_whole(client, &versions, false, "at the end")));
}

fn erase_pages(server: &Server, text: &str) {
    for path in support::files_in(&server.data_dir().join("segments")) {
        let (bytes, file) = (fs::read(&path).unwrap(), File::options().write(true).open(&path).unwrap());
        for at in memchr::memmem::find_iter(&bytes, text.as_bytes()) {
            file.write_all_at(&[0; PAGE_BYTES], (at - at % PAGE_BYTES) as u64).unwrap();
        }
    }
}

#[test]
fn the_scrub_finds_a_broken_page_while_the_server_runs() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    let (path, value) = ("/api/documents/people/ann", json!({"text": "this is ann".repeat(500)}));
    servers[0].client().put(path, &value).expect(201);
    wait_until_equal(&servers, HEAL_TIMEOUT);
    let server = &mut servers[0];
    assert!(server.stop().success());
    server.restart();
    erase_pages(server, "this is ann");
    wait_for("the scrub finds it", HEAL_TIMEOUT, || server.log().contains("the scrub found damage").then_some(()));
    wait_for("it is stored again", HEAL_TIMEOUT, || {
        support::is_on_disk(&server.data_dir(), "this is ann").then_some(())
    });
    assert!(server.stop().success());
    server.restart();
    cluster::wait_until_reads([&*server], path, &value);
    assert!(server.stop().success());
}
