//! The container runtime, on real Podman.

#![cfg(target_os = "linux")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use knot_server::spaces::agent::{self, Container, Knowledge, Step};
use knot_server::spaces::record::{Report, Server, Shown, SpaceRecord, State, Wanted, shown};
use knot_server::spaces::runtime::{Owner, Runtime};
use knot_server::spaces::spec::{ContainerSpec, container};
use knot_server::templates::{Bind, Facts, Platform, Template};
use steps::runtime::{WAIT, held, spec, start};
use support::podman::{BUSYBOX, IMAGE, Podman, SERVICE_TIMEOUT};
use support::wait_for;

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

#[tokio::test(flavor = "multi_thread")]
async fn a_server_keeps_its_containers_when_its_cluster_gets_another_name() {
    let Some(podman) = Podman::start() else { return };
    let spec = spec(WAIT);
    start(&runtime_in(&podman, "knot", "n1").await, 1, &spec).await.unwrap();

    let renamed = runtime_in(&podman, "acme", "n1").await;
    assert_eq!(held(&renamed).await, [(1, Container::Running)]);

    let second = start(&renamed, 2, &spec).await.unwrap();
    assert_eq!(podman.run(&["ps", "--all", "--quiet", "--no-trunc"]), second);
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
