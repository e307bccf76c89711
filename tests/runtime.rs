//! Container runtimes: real Podman if available, and a mock Docker.

#![cfg(target_os = "linux")]

mod docker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Instant;

use data_encoding::BASE64URL;
use docker::{Answer, Call, Docker, container as listed};
use knot_server::spaces::Containers;
use knot_server::spaces::agent::{self, Container, Knowledge, Step};
use knot_server::spaces::record::{Report, Server, Shown, SpaceRecord, State, Wanted, shown};
use knot_server::spaces::runtime::{Owner, Runtime, Start};
use knot_server::spaces::spec::{ContainerSpec, Credentials, Options, container};
use knot_server::templates::{Bind, Facts, Platform, Template};
use serde_json::{Value, json};
use support::podman::{BUSYBOX, IMAGE, Podman, SERVICE_TIMEOUT};
use support::wait_for;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

/// Retries discovery, as a server does.
async fn runtime_of(podman: &Podman, node: &str) -> Runtime {
    runtime_in(podman, "test", node).await
}

async fn runtime_in(podman: &Podman, cluster: &str, node: &str) -> Runtime {
    let owner = Owner { cluster: cluster.to_owned(), node_id: node.to_owned() };
    let deadline = Instant::now() + SERVICE_TIMEOUT;
    loop {
        match Runtime::find(&[podman.socket()], owner.clone()).await {
            Ok(runtime) => return runtime,
            Err(missing) => assert!(Instant::now() < deadline, "{missing}"),
        }
    }
}

fn spec(script: &str) -> ContainerSpec {
    ContainerSpec {
        image: IMAGE.to_owned(),
        hostname: "space".to_owned(),
        network: "none".to_owned(),
        command: [BUSYBOX, "sh", "-c", script].map(str::to_owned).into(),
        ..ContainerSpec::default()
    }
}

/// Runs until SIGTERM.
const WAIT: &str = "trap 'exit 0' TERM; while true; do /bin/busybox sleep 0.1; done";

async fn start(runtime: &Runtime, generation: u64, spec: &ContainerSpec) -> Result<String, String> {
    let started = runtime.start(Start { space_id: "s1", generation, spec }, &mut |_| ()).await;
    started.map_err(|error| error.to_string())
}

async fn held(runtime: &Runtime) -> Vec<(u64, Container)> {
    let here = runtime.list().await.unwrap();
    here.containers.iter().map(|seen| (seen.generation, seen.state)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_space_started_twice_is_one_container_and_a_later_start_takes_its_place() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    assert_eq!(runtime.platform(), Platform::Podman);
    assert!(runtime.name().starts_with("Podman "), "{}", runtime.name());
    let spec = spec(WAIT);
    let (one, other) = tokio::join!(start(&runtime, 1, &spec), start(&runtime, 1, &spec));
    assert_eq!((one.clone().unwrap(), held(&runtime).await), (other.unwrap(), vec![(1, Container::Running)]));
    assert_eq!(start(&runtime, 1, &spec).await, one);
    let later = start(&runtime, 2, &spec).await.unwrap();
    assert_eq!((Ok(later) == one, held(&runtime).await), (false, vec![(2, Container::Running)]));
    let error = start(&runtime, 1, &spec).await.unwrap_err();
    assert_eq!(error, "start 1 of space s1 was superseded by start 2: start the space again");
    // Servers on one machine do not see each other's containers.
    let other = runtime_of(&podman, "n2").await;
    assert_eq!(held(&other).await, []);
    other.remove("s1", false).await.unwrap();
    assert_eq!(held(&runtime).await, [(2, Container::Running)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn external_changes_are_detected_and_repaired() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    let spec = spec(WAIT);
    let id = start(&runtime, 1, &spec).await.unwrap();
    podman.run(&["kill", "--signal", "KILL", &id]);
    let killed = || podman.run(&["inspect", "--format", "{{.State.Status}}", &id]) == "exited";
    wait_for("the end of a container that was killed", SERVICE_TIMEOUT, || killed().then_some(()));
    assert_eq!(held(&runtime).await, [(1, Container::Exited(137))]);
    assert_eq!(start(&runtime, 1, &spec).await.unwrap(), id);
    assert_eq!(held(&runtime).await, [(1, Container::Running)]);
    podman.run(&["rm", "--force", "--time=0", &id]);
    assert_eq!(held(&runtime).await, []);
    // Stop and remove are idempotent.
    runtime.stop("s1").await.unwrap();
    runtime.remove("s1", true).await.unwrap();
    assert!(start(&runtime, 2, &spec).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_outlive_containers_and_go_when_asked() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    let template = Template {
        job: format!(
            "image: {IMAGE}\nnetwork: none\nmemory: 64M\nvolumes:\n  - ${{{{ .space.id }}}}-home:/home\nenvironment:\n  - \"WORD=${{{{ .custom.word }}}}\"\ncommand:\n  - {BUSYBOX}\n  - sh\n  - -c\n  - echo $WORD >> /home/words; {WAIT}\n"
        ),
        volumes: "volumes:\n  ${{ .space.id }}-home: {}\n".to_owned(),
        ..Template::default()
    };
    for (generation, word) in [(1, "one: \"1\""), (2, "two\nlines")] {
        let custom = BTreeMap::from([("word".to_owned(), word.to_owned())]);
        let spec = container(&template, &Facts { space_id: "s1".to_owned(), custom, ..Facts::default() }).unwrap();
        let id = start(&runtime, generation, &spec).await.unwrap();
        let last = word.split_whitespace().last().unwrap();
        let words = || podman.run(&["exec", &id, BUSYBOX, "cat", "/home/words"]);
        let said =
            wait_for("what a space writes", SERVICE_TIMEOUT, || Some(words()).filter(|words| words.ends_with(last)));
        assert!(said.starts_with("one: \"1\""), "{said}");
    }
    runtime.stop("s1").await.unwrap();
    assert_eq!(held(&runtime).await, [(2, Container::Exited(0))]);
    runtime.remove("s1", false).await.unwrap();
    let kept = runtime.list().await.unwrap().kept;
    assert_eq!(kept.into_iter().collect::<Vec<_>>(), ["s1"]);
    let theirs = ContainerSpec { volumes: vec!["theirs".to_owned()], ..spec(WAIT) };
    podman.run(&["volume", "create", "theirs"]);
    let error = start(&runtime, 3, &theirs).await.unwrap_err();
    assert_eq!(error, "volume theirs belongs to something else: its name should include ${{ .space.id }}");
    runtime.remove("s1", true).await.unwrap();
    assert!(runtime.list().await.unwrap().kept.is_empty());
    assert_eq!(podman.run(&["volume", "ls", "--quiet"]), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_server_takes_over_volumes_and_never_shares_them() {
    let Some(podman) = Podman::start() else { return };
    let job = format!(
        "image: {IMAGE}\nnetwork: none\nvolumes:\n  - home:/home\ncommand:\n  - {BUSYBOX}\n  - sh\n  - -c\n  - echo run >> /home/runs; {WAIT}\n"
    );
    let template = Template { job, volumes: "volumes:\n  home: {}\n".to_owned(), ..Template::default() };
    let spec = container(&template, &Facts { space_id: "s1".to_owned(), ..Facts::default() }).unwrap();
    let all = || podman.run(&["ps", "--all", "--quiet", "--no-trunc"]);
    let has_run = |id: &str, times: usize| {
        let runs = || podman.run(&["exec", id, BUSYBOX, "sh", "-c", "/bin/busybox cat /home/runs || true"]);
        wait_for("the data of earlier starts", SERVICE_TIMEOUT, || (runs().lines().count() == times).then_some(()));
    };
    let lost = start(&runtime_of(&podman, "lost").await, 2, &spec).await.unwrap();
    has_run(&lost, 1);

    let replacement = runtime_of(&podman, "replacement").await;
    assert!(start(&replacement, 1, &spec).await.unwrap_err().contains(&format!("podman rm --force {}", &lost[..12])));
    let second = start(&replacement, 3, &spec).await.unwrap();
    assert_eq!(all(), second);
    has_run(&second, 2);

    // The former cluster may still be in use, so only the operator removes its container.
    let restored = runtime_in(&podman, "restored", "new").await;
    restored.remove("s1", true).await.unwrap();
    assert!(start(&restored, 4, &spec).await.unwrap_err().contains(&format!("podman rm --force {}", &second[..12])));
    podman.run(&["rm", "--force", "--time=0", &second[..12]]);
    has_run(&start(&restored, 5, &spec).await.unwrap(), 3);

    runtime_in(&podman, "restored", "newer").await.remove("s1", true).await.unwrap();
    assert_eq!((all(), podman.run(&["volume", "ls", "--quiet"])), (String::new(), "home".to_owned()));
}

#[tokio::test]
async fn a_container_that_is_removed_during_a_list_is_no_failure() {
    let docker = Docker::start(|call, before| {
        let gone = (500, json!({"message": "container 0a does not exist in database: no such container"}));
        let is_list = |call: &Call| call.is("GET /containers/json");
        let labels = json!({"knot.cluster": "test", "knot.node": "n1", "knot.space": "s1", "knot.generation": "1"});
        if is_list(call) && before.iter().any(is_list) {
            return Some((200, json!([{"Id": "0a", "State": "exited", "Labels": labels}])));
        }
        (is_list(call) || call.is("GET /containers/0a/json")).then_some(gone)
    });
    assert_eq!(held(&docker.runtime().await).await, []);
    assert_eq!(docker.calls_to("GET /containers/0a/json").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_start_reports_the_cause_and_cleans_up() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    let named = |name: &str| ContainerSpec { name: name.to_owned(), ..spec(WAIT) };
    podman.run(&["create", "--name", "taken", IMAGE, BUSYBOX, "true"]);
    for (spec, said) in [
        (
            ContainerSpec { image: "localhost/knot-none:1".to_owned(), ..spec(WAIT) },
            "image localhost/knot-none:1 is not on this server and could not be fetched: ",
        ),
        (ContainerSpec { command: vec!["/bin/nothing".to_owned()], ..spec(WAIT) }, "did not start the container: "),
        (ContainerSpec { network: "nowhere".to_owned(), ..spec(WAIT) }, "Podman "),
        (
            named("taken"),
            "another container is called taken: the template's container_name should include ${{ .space.id }}",
        ),
    ] {
        let error = start(&runtime, 1, &spec).await.unwrap_err();
        assert!(error.contains(said), "{said}\n{error}");
        assert_eq!(held(&runtime).await, [], "{said}");
    }
}

/// Reconciles until no step remains.
async fn settle(runtime: &Runtime, record: &SpaceRecord, report: &mut Option<Report>, spec: &ContainerSpec) -> Shown {
    const LOOKS_MAX: usize = 8;
    for _ in 0..LOOKS_MAX {
        let here = runtime.list().await.unwrap();
        let records = BTreeMap::from([("s1".to_owned(), record.clone())]);
        let reports: agent::Reports =
            report.iter().map(|report| ("s1".to_owned(), [("n1".to_owned(), report.clone())].into())).collect();
        let missed = BTreeSet::new();
        let known = Knowledge { node_id: "n1", records: &records, reports: &reports, missed: &missed };
        let steps = agent::decide(known, &here);
        if steps.is_empty() {
            return shown(record, report.as_ref(), Server::Alive);
        }
        for step in steps {
            match step {
                Step::Start { generation, .. } => {
                    *report = Some(agent::starting(record));
                    if let Err(error) = start(runtime, generation, spec).await {
                        *report = Some(agent::failed(record, &error));
                    }
                }
                Step::Stop { space_id } => runtime.stop(&space_id).await.unwrap(),
                Step::Remove { space_id, with_volumes } => runtime.remove(&space_id, with_volumes).await.unwrap(),
                Step::Report { report: told, .. } => *report = Some(told),
            }
        }
    }
    panic!("there is no end to it: {report:?}");
}

fn last(report: &Option<Report>) -> u64 {
    report.as_ref().map_or(0, |report| report.generation)
}

#[tokio::test(flavor = "multi_thread")]
async fn runtime_is_reconciled_with_the_record() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    let (mut record, mut report) = (SpaceRecord { id: "s1".to_owned(), ..SpaceRecord::default() }, None::<Report>);
    let runs = ContainerSpec { volumes: vec!["s1-home".to_owned()], ..spec(WAIT) };
    record.start("n1", last(&report));
    assert_eq!(settle(&runtime, &record, &mut report, &runs).await, Shown::Running);
    record.wanted = Wanted::Stopped;
    assert_eq!(settle(&runtime, &record, &mut report, &runs).await, Shown::Stopped);
    record.start("n1", last(&report));
    let broken = ContainerSpec { command: vec!["/bin/nothing".to_owned()], ..runs.clone() };
    let failed = settle(&runtime, &record, &mut report, &broken).await;
    assert!(matches!(&failed, Shown::Failed { error } if error.contains("/bin/nothing")), "{failed:?}");
    record.start("n1", last(&report));
    settle(&runtime, &record, &mut report, &spec("exit 3")).await;
    podman.run(&["wait", &report.as_ref().unwrap().container_id]);
    let error = "its container ended with status 3: see its log, then start it again".to_owned();
    assert_eq!(settle(&runtime, &record, &mut report, &spec("exit 3")).await, Shown::Failed { error });
    record.start("n1", last(&report));
    assert_eq!(settle(&runtime, &record, &mut report, &runs).await, Shown::Running);
    // A start on another server ends the local container without a report.
    record.start("n2", last(&report));
    assert_eq!(settle(&runtime, &record, &mut report, &runs).await, Shown::Pending);
    assert_eq!((held(&runtime).await, report.clone().unwrap().state), (vec![], State::Running));
    record.wanted = Wanted::Deleted;
    settle(&runtime, &record, &mut report, &runs).await;
    assert!(runtime.list().await.unwrap().kept.is_empty());
}

fn listener() -> (tempfile::TempDir, PathBuf, UnixListener) {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("it.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    (folder, socket, listener)
}

/// An empty answer leaves the connection hanging.
fn answering(listener: UnixListener, answer: fn(&str) -> &'static str) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut asked = [0; 4096];
            let count = stream.read(&mut asked).await.unwrap_or_default();
            let text = answer(&String::from_utf8_lossy(&asked[..count]));
            if text.is_empty() {
                held.push(stream);
            } else {
                let _ = stream.write_all(text.as_bytes()).await;
            }
        }
    })
}

async fn missing(sockets: &[PathBuf]) -> String {
    let owner = Owner { cluster: "test".to_owned(), node_id: "n1".to_owned() };
    Runtime::find(sockets, owner).await.unwrap_err().to_string()
}

#[tokio::test]
async fn missing_runtime_error_has_a_hint() {
    let folder = tempfile::tempdir().unwrap();
    let nothing = folder.path().join("nothing.sock");
    let error = missing(std::slice::from_ref(&nothing)).await;
    let said = format!("no container runtime was found at {}: install Podman and run", nothing.display());
    assert!(error.starts_with(&said), "{error}");

    let (_folder, socket, listener) = listener();
    let server = answering(listener, |_| "HTTP/1.1 200 OK\r\ncontent-length: 6\r\nconnection: close\r\n\r\nhello\n");
    let error = missing(&[nothing, socket.clone()]).await;
    assert!(error.starts_with(&format!("{} is not a container runtime: ", socket.display())), "{error}");
    assert!(error.ends_with("start a runtime there, or set DOCKER_HOST"), "{error}");
    server.abort();
    assert!(server.await.is_err());
    let error = missing(&[socket]).await;
    assert!(error.ends_with("nothing listens there; start the runtime"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn silent_socket_times_out() {
    let (_folder, socket, listener) = listener();
    let server = answering(listener, |_| "");
    let error = missing(&[socket]).await;
    assert!(error.ends_with("no response within 20s; restart the runtime"), "{error}");
    server.abort();
}

#[tokio::test(start_paused = true)]
async fn hung_runtime_times_out() {
    const VERSION: &str = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n\
        content-length: 41\r\n\r\n{\"Version\": \"27.1\", \"ApiVersion\": \"1.41\"}";
    let (_folder, socket, listener) = listener();
    let server = answering(listener, |asked| if asked.contains("/version") { VERSION } else { "" });
    let owner = Owner { cluster: "test".to_owned(), node_id: "n1".to_owned() };
    let runtime = Runtime::find(&[socket], owner).await.unwrap();
    assert_eq!((runtime.platform(), runtime.name().as_str()), (Platform::Docker, "Docker 27.1"));
    let said = "Docker 27.1 did not list containers within 60s: check it with `podman ps` or `docker ps`";
    assert_eq!(runtime.list().await.unwrap_err().to_string(), said);
    assert_eq!(start(&runtime, 1, &spec(WAIT)).await.unwrap_err(), said);
    server.abort();
}

fn lists(asked: &Call, containers: Value) -> Option<Answer> {
    asked.is("GET /containers/json").then_some((200, containers))
}

#[tokio::test]
async fn every_request_names_the_api_version_that_was_negotiated() {
    let docker = Docker::start(|_, _| None);
    let runtime = docker.runtime().await;
    let spec = ContainerSpec { volumes: vec!["s1-home".to_owned()], ..spec(WAIT) };
    assert_eq!(start(&runtime, 1, &spec).await.unwrap(), "0a");
    runtime.list().await.unwrap();
    runtime.remove("s1", true).await.unwrap();
    let lines: Vec<String> = docker.asked().into_iter().map(|asked| asked.line).collect();
    assert_eq!(lines[0], "GET /version");
    assert!(lines.len() > 8 && lines[1..].iter().all(|line| line.contains(" /v1.41/")), "{lines:#?}");
    let created = &docker.calls_to("POST /containers/create")[0].body;
    assert_eq!(
        (&created["Labels"]["knot.space"], &created["HostConfig"]["NetworkMode"]),
        (&json!("s1"), &json!("none"))
    );
}

#[tokio::test]
async fn credentials_reach_the_registry_whatever_the_password_holds() {
    let is_fetched = |asked: &[Call]| asked.iter().any(|asked| asked.is("POST /images/create"));
    let docker = Docker::start(move |asked, before| match asked.line.contains("/images/") {
        true if asked.is("POST /images/create") => Some((200, json!("{\"status\": \"Pulling\"}\r\n"))),
        true if !is_fetched(before) => Some((404, json!({"message": "No such image"}))),
        _ => None,
    });
    let runtime = docker.runtime().await;
    // Standard base64 would encode these with `+` and `/`.
    let credentials = Credentials { username: "ann".to_owned(), password: "a?b>c~ÿ~?>".to_owned() };
    let image = "r.example:5000/a/php:8".to_owned();
    let spec = ContainerSpec { image, registry: Some(credentials), ..spec(WAIT) };
    start(&runtime, 1, &spec).await.unwrap();
    let pull = &docker.calls_to("POST /images/create")[0];
    assert!(pull.line.ends_with("?fromImage=r.example%3A5000%2Fa%2Fphp&tag=8"), "{}", pull.line);
    let login = pull.login.clone().unwrap();
    assert!(login.contains(['-', '_']) && login.len().is_multiple_of(4), "{login}");
    let login: Value = serde_json::from_slice(&BASE64URL.decode(login.as_bytes()).unwrap()).unwrap();
    assert_eq!(login, json!({"username": "ann", "password": "a?b>c~ÿ~?>", "serveraddress": "r.example:5000"}));
}

#[tokio::test]
async fn a_pull_that_fails_says_why_though_its_status_is_200() {
    for said in [
        "{\"status\": \"Pulling\"}\n{\"errorDetail\": {\"message\": \"access denied\"}, \"error\": \"access denied\"}\n",
        "{\"error\": \"access denied\"}",
        "{\"message\": \"access denied\"}",
    ] {
        let docker = Docker::start(move |asked, _| match asked.line.contains("/images/") {
            true if asked.is("POST /images/create") => Some((200, json!(said))),
            true => Some((404, json!({"message": "No such image"}))),
            false => None,
        });
        let error = start(&docker.runtime().await, 1, &spec(WAIT)).await.unwrap_err();
        assert!(error.contains("could not be fetched: access denied; check its name"), "{error}");
        assert!(docker.calls_to("POST /containers/create").is_empty());
    }
}

#[tokio::test]
async fn a_container_is_stopped_and_removed_whatever_its_state() {
    for (state, calls) in [
        ("running", &["POST /containers/0a/stop", "DELETE /containers/0a"][..]),
        ("paused", &["POST /containers/0a/unpause", "POST /containers/0a/stop", "DELETE /containers/0a"]),
        ("created", &["DELETE /containers/0a"]),
        ("exited", &["DELETE /containers/0a"]),
        ("dead", &["DELETE /containers/0a"]),
    ] {
        let docker = Docker::start(move |asked, _| lists(asked, json!([listed("0a", 1, state)])));
        let runtime = docker.runtime().await;
        runtime.remove("s1", false).await.unwrap();
        let asked = docker.asked();
        let asked: Vec<&Call> = asked.iter().filter(|asked| !asked.line.starts_with("GET")).collect();
        assert!(
            asked.len() == calls.len() && asked.iter().zip(calls).all(|(asked, call)| asked.is(call)),
            "{asked:#?}"
        );
        // `v=true` removes anonymous volumes.
        assert!(asked.last().unwrap().line.ends_with("?force=true&v=true"), "{asked:#?}");
    }
}

#[tokio::test]
async fn a_container_gets_an_init_process_where_it_can_and_needs_one() {
    for (entrypoint, has_init, has_binary, asked_for, is_started) in [
        (json!(null), None, true, &[true][..], true),
        (json!(["/sbin/init"]), None, true, &[false], true),
        (json!("/init"), Some(true), true, &[true], true),
        (json!(null), Some(false), true, &[false], true),
        (json!(null), None, false, &[true, false], true),
        (json!(null), Some(true), false, &[true], false),
    ] {
        let image = json!({"Config": {"Entrypoint": entrypoint}});
        let docker = Docker::start(move |asked, _| {
            // The words of Podman 4.3.1 without catatonit.
            let missing = json!({"message": "container create: container-init binary not found on the host"});
            let is_refused = asked.body["HostConfig"]["Init"] == true && !has_binary;
            is_refused
                .then_some((500, missing))
                .or_else(|| asked.line.contains("/images/").then(|| (200, image.clone())))
        });
        let (runtime, spec, mut options) = (docker.runtime().await, spec(WAIT), Options::default());
        options.has_init = has_init;
        let started = runtime.start_with(Start { space_id: "s1", generation: 1, spec: &spec }, &options).await;
        let created = docker.calls_to("POST /containers/create");
        let inits: Vec<bool> = created.iter().map(|call| call.body["HostConfig"]["Init"] == true).collect();
        assert_eq!((&inits[..], started.is_ok()), (asked_for, is_started), "{entrypoint} {has_init:?} {has_binary}");
    }
}

#[tokio::test]
async fn start_waits_for_a_concurrent_removal() {
    const LOOKS: usize = 3;
    let looked = |before: &[Call]| before.iter().filter(|asked| asked.is("GET /containers/0a/json")).count();
    let docker = Docker::start(move |asked, before| {
        let is_here = looked(before) < LOOKS;
        if asked.is("DELETE /containers/0a") {
            return Some((409, json!({"message": "removal of container 0a is already in progress"})));
        }
        if asked.is("GET /containers/0a/json") && is_here {
            return Some((200, json!({"State": {"ExitCode": 0}})));
        }
        lists(asked, if is_here { json!([listed("0a", 1, "removing")]) } else { json!([]) })
    });
    let runtime = docker.runtime().await;
    assert_eq!(start(&runtime, 1, &spec(WAIT)).await.unwrap(), "0a");
    assert_eq!(docker.calls_to("POST /containers/create").len(), 1);
    assert_eq!(docker.calls_to("GET /containers/0a/json").len(), LOOKS + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_space_can_be_stopped_and_deleted() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    let id = start(&runtime, 1, &spec(WAIT)).await.unwrap();
    podman.run(&["pause", &id]);
    assert_eq!(held(&runtime).await, [(1, Container::Running)]);
    runtime.stop("s1").await.unwrap();
    assert_eq!(held(&runtime).await, [(1, Container::Exited(0))]);
    let id = start(&runtime, 2, &spec(WAIT)).await.unwrap();
    podman.run(&["pause", &id]);
    runtime.remove("s1", true).await.unwrap();
    assert_eq!(held(&runtime).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_without_a_name_go_with_their_container() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    podman.run(&["create", "--name", "base", IMAGE, BUSYBOX, "true"]);
    podman.run(&["commit", "--quiet", "--change", "VOLUME /data", "base", "localhost/knot-data:1"]);
    let spec = ContainerSpec {
        image: "localhost/knot-data:1".to_owned(),
        volumes: vec!["s1-home".to_owned()],
        binds: vec![Bind { source: "s1-home".to_owned(), target: "/home".to_owned(), options: None }],
        ..spec(WAIT)
    };
    let volumes = || podman.run(&["volume", "ls", "--quiet"]).lines().count();
    for generation in 1..4 {
        start(&runtime, generation, &spec).await.unwrap();
        assert_eq!(volumes(), 2, "one that is kept, one of the image");
    }
    runtime.remove("s1", false).await.unwrap();
    assert_eq!(podman.run(&["volume", "ls", "--quiet"]), "s1-home");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_is_given_to_the_entry_point_unless_the_template_names_another() {
    let Some(podman) = Podman::start() else { return };
    let runtime = runtime_of(&podman, "n1").await;
    podman.run(&["create", "--name", "base", IMAGE, BUSYBOX, "true"]);
    let entry = format!("ENTRYPOINT [\"{BUSYBOX}\", \"echo\", \"entry\"]");
    podman.run(&[
        "commit",
        "--quiet",
        "--change",
        &entry,
        "--change",
        "CMD [\"image\"]",
        "base",
        "localhost/knot-entry:1",
    ]);
    let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect::<Vec<_>>();
    for (generation, entrypoint, command, said) in [
        (1, &[][..], &[][..], "entry image"),
        (2, &[], &["command"], "entry command"),
        (3, &[BUSYBOX, "echo", "other"], &[], "other"),
        (4, &[BUSYBOX, "echo", "other"], &["command"], "other command"),
    ] {
        let image = "localhost/knot-entry:1".to_owned();
        let spec = ContainerSpec { image, entrypoint: words(entrypoint), command: words(command), ..spec("") };
        let id = start(&runtime, generation, &spec).await.unwrap();
        podman.run(&["wait", &id]);
        assert_eq!(podman.run(&["logs", &id]), said);
    }
}
