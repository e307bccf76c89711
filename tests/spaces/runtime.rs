//! The container runtime, against a mock of Docker.

#![cfg(target_os = "linux")]

mod docker;

use std::path::PathBuf;
use std::time::Duration;

use data_encoding::BASE64URL;
use knot_server::spaces::Containers as _;
use knot_server::spaces::runtime::{Owner, Runtime, Start};
use knot_server::spaces::spec::{ContainerSpec, Credentials, Options};
use knot_server::templates::Platform;
use serde_json::{Value, json};
use steps::runtime::{WAIT, held, missing, spec, start};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

use self::docker::{Answer, Call, Docker, container as listed};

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

#[test]
fn an_idle_server_soon_retries_a_runtime_that_fails() {
    const BEFORE_THE_IDLE_POLL: Duration = Duration::from_secs(25);
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("it.sock");
    let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    listener.set_nonblocking(true).unwrap();

    let _servers = steps::spaces::servers(&[("au", socket.to_str().unwrap())]);
    for attempt in ["the first attempt", "a retry"] {
        drop(support::wait_for(attempt, BEFORE_THE_IDLE_POLL, || listener.accept().ok()));
    }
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
