//! Failures, volumes, ports and auto-stop, seen through a server that does not host the spaces.

use std::path::Path;
use std::thread;

use serde_json::{Value, json};
use steps::operate::Shell;
use steps::spaces::{act, create_space, servers, space, template, text, user};
use support::cluster::SPREAD_TIMEOUT;
use support::podman::{BUSYBOX, IMAGE, Podman};
use support::{Client, Server, skip, wait_for};

use super::{CONTAINER_TIMEOUT, wait_for_state};

/// Where Podman looks for an init program.
const INIT: &str = "/usr/libexec/podman/catatonit";
const WAIT: &str = "trap 'exit 0' TERM; while true; do /bin/busybox sleep 1; done";

struct World {
    /// The first one hosts.
    servers: Vec<Server>,
    podman: Podman,
    admin: Client,
    ann: Client,
}

impl World {
    fn new(podman: Podman) -> Self {
        let servers = servers(&[("gb", podman.socket().display().to_string().as_str()), ("gb", "none")]);
        let admin = servers[1].client();
        let (_, ann) = user(&admin, "ann", &json!({"compute_units": 1}));
        Self { servers, podman, admin, ann }
    }

    /// Creates a template and a space with this name, and returns their ids.
    fn create(&self, name: &str, job: &str, mut more: Value) -> (String, String) {
        more["job"] = json!(format!("image: {IMAGE}\n{job}"));
        if more["volumes"].is_null() {
            more["volumes"] = json!("");
        }
        let template = template(&self.admin, name, &more);
        let id = create_space(&self.ann, name, &template, &json!({}));
        (template, id)
    }

    fn start(&self, id: &str, state: &str) -> Value {
        let start = || (act(&self.ann, id, "restart", &json!({})).status == 200).then_some(());
        wait_for("a server with a runtime", CONTAINER_TIMEOUT, start);
        wait_for_state(&self.ann, id, state)
    }

    /// Changes a template, and waits until the hosting server has the change.
    fn edit(&self, template: &str, job: &str) {
        let path = format!("/api/templates/{template}");
        self.admin.put(&path, &json!({"job": job})).expect(200);
        let has_arrived = || (self.servers[0].client().get(&path).json()["job"] == job).then_some(());
        wait_for("the template", SPREAD_TIMEOUT, has_arrived);
    }

    fn set_word(&self, id: &str, word: &str) {
        let change = json!({"custom_fields": [{"name": "word", "value": word}]});
        self.ann.put(&format!("/api/spaces/{id}"), &change).expect(200);
    }

    /// The id of the space's running container; empty if there is none.
    fn container(&self, id: &str) -> String {
        self.podman.run(&["ps", "--quiet", "--filter", &format!("label=knot.space={id}")])
    }

    fn notes(&self, id: &str) -> Value {
        let key = format!("{id}.{}", text(&self.servers[0].client().get("/api/cluster/status").json()["id"]));
        self.admin.get(&format!("/api/documents/knot.space-states/{key}")).expect(200).json()
    }
}

fn script(script: &str) -> String {
    format!("network: none\ncommand: [{BUSYBOX}, sh, -c, \"{script}\"]\n")
}

#[test]
fn spaces_fail_openly_and_stop_on_time() {
    let Some(podman) = Podman::start() else { return };
    let mut world = World::new(podman);
    // The shortest uptime is a minute, so the other checks run meanwhile.
    let (_, timed) = world.create("timed", &script(WAIT), json!({"max_uptime": 1, "max_uptime_unit": "minute"}));
    assert_eq!(world.start(&timed, "running")["auto_stop"]["cause"], "max_uptime");
    let since = world.notes(&timed)["auto_stop"]["since"].as_i64().unwrap();
    world.servers[0].kill();
    world.servers[0].restart();

    let shell = Shell::on(&world.servers[0]);
    let mut command = shell.command(&format!("knot wait && knot space exec timed -- {BUSYBOX} sleep 600"));
    let waiting = thread::spawn(move || command.output().unwrap());

    a_failure_is_kept_for_the_owner(&world);
    let running = a_space_outlives_its_name_and_its_template(&world);
    a_failed_restart_leaves_nothing_running(&world);
    a_shell_runs_with_a_terminal_and_an_init_process(&world);
    a_schedule_limits_starts_and_runs(&world);
    a_silent_command_keeps_its_space_and_learns_of_a_crash(&world);

    let stopped = wait_for_state(&world.ann, &timed, "stopped");
    assert_eq!(stopped["reason"], "it was stopped because of its template's maximum uptime");
    let told = String::from_utf8(waiting.join().unwrap().stderr).unwrap();
    assert!(
        told.contains("this space stops in") && told.contains("was stopped because of its template's max"),
        "{told}"
    );
    assert_eq!((&stopped["auto_stop"], &stopped["last_failure"]), (&Value::Null, &Value::Null));
    assert_eq!(world.container(&timed), "");
    // A count that began anew after the restart would differ by at least 30 s.
    let counted_since = world.notes(&timed)["auto_stop"]["since"].as_i64().unwrap();
    assert!(counted_since.abs_diff(since) < 30_000, "{since} {counted_since}");
    let audited = || world.admin.get("/api/audit-logs?event=space.auto-stop").json()["count"] == 1;
    wait_for("the audit entry", SPREAD_TIMEOUT, || audited().then_some(()));
    assert_eq!(world.start(&timed, "running")["reason"], Value::Null);

    without_its_runtime_a_server_claims_nothing(&mut world, &running);
}

fn a_failure_is_kept_for_the_owner(world: &World) {
    let fails = "echo first=${{ .space.first_boot }}; test -z '${{ .custom.word }}' && echo '<b>no' >&2 && exit 3";
    let job = script(&format!("{fails}; {WAIT}"));
    let (template, id) = world.create("crash", "", json!({}));
    world.edit(&template, &format!("image: localhost/knot-none:1\n{job}"));
    assert!(text(&world.start(&id, "failed")["last_failure"]["reason"]).contains("could not be fetched"));
    world.edit(&template, &format!("image: {IMAGE}\n{job}"));
    let failure = world.start(&id, "failed")["last_failure"].clone();
    assert!(text(&failure["reason"]).contains("ended with status 3"), "{failure}");
    // The runtime reads the two streams in any order.
    let mut lines: Vec<String> = failure["last_lines"].as_array().unwrap().iter().map(text).collect();
    lines.sort();
    assert_eq!(lines, ["<b>no", "first=true"]);

    world.set_word(&id, "well");
    assert_eq!(world.start(&id, "running")["last_failure"], failure);
    let container = world.container(&id);
    let is_later = || (world.podman.run(&["logs", &container]) == "first=false").then_some(());
    wait_for("the log of a later boot", CONTAINER_TIMEOUT, is_later);
    let (_, bob) = user(&world.admin, "bob", &json!({}));
    act(&world.ann, &id, "share", &json!({"user_id": "bob"})).expect(200);
    let seen = space(&bob, &id)["last_failure"].clone();
    assert_eq!((&seen["reason"], &seen["last_lines"]), (&failure["reason"], &json!([])));
    world.ann.delete(&format!("/api/spaces/{id}")).expect(200);
    assert_eq!(world.notes(&id)["last_failure"], Value::Null);
}

/// Returns a running space.
fn a_space_outlives_its_name_and_its_template(world: &World) -> String {
    let job = script(&format!("echo ${{{{ .space.name }}}} >> /home/names; {WAIT}"));
    let job = format!("{job}volumes:\n  - ${{{{ .space.name }}}}-home:/home\n");
    let volumes = json!({"volumes": "volumes:\n  ${{ .space.name }}-home: {}\n"});
    let (template, id) = world.create("web", &job, volumes);
    let runs_with = |names: &str| {
        world.start(&id, "running");
        let container = world.container(&id);
        let read =
            || world.podman.run(&["exec", &container, BUSYBOX, "sh", "-c", "/bin/busybox cat /home/names; true"]);
        wait_for("the names in the volume", CONTAINER_TIMEOUT, || (read() == names).then_some(()));
    };
    runs_with("web");
    let path = format!("/api/templates/{template}");
    world.admin.delete(&path).expect(200);
    wait_for("the deletion", SPREAD_TIMEOUT, || (world.servers[0].client().get(&path).status == 404).then_some(()));
    world.ann.put(&format!("/api/spaces/{id}"), &json!({"name": "site"})).expect(200);
    runs_with("web\nsite");
    world.ann.post("/api/spaces", &json!({"name": "new", "template_id": template})).expect_error(404, "template");
    id
}

fn a_failed_restart_leaves_nothing_running(world: &World) {
    let job = format!("{}memory: ${{{{ .custom.word }}}}\nvolumes:\n  - ${{{{ .space.id }}}}:/home\n", script(WAIT));
    let more = json!({"compute_units": 1, "volumes": "volumes:\n  ${{ .space.id }}: {}\n"});
    let (template, id) = world.create("costly", &job, more);
    world.set_word(&id, "64M");
    world.start(&id, "running");
    let second = create_space(&world.ann, "second", &template, &json!({}));
    act(&world.ann, &second, "start", &json!({})).expect_error(409, "quota exceeded");
    world.set_word(&id, "lots");
    assert!(text(&world.start(&id, "failed")["reason"]).contains("is not a valid amount of memory"));
    assert_eq!(world.container(&id), "");

    // A deletion that the runtime refuses shows why.
    world.podman.run(&["create", "--name", "squatter", "--volume", &format!("{id}:/x"), IMAGE, BUSYBOX, "true"]);
    world.ann.delete(&format!("/api/spaces/{id}")).expect(200);
    let reason = || space(&world.ann, &id)["reason"].as_str().map(str::to_owned);
    let reason = wait_for("the reason", CONTAINER_TIMEOUT, reason);
    assert!(reason.contains(&format!("did not remove volume {id}")), "{reason}");
    world.podman.run(&["rm", "squatter"]);
    let is_gone = || (world.ann.get(&format!("/api/spaces/{id}")).status == 404).then_some(());
    wait_for("the deletion", CONTAINER_TIMEOUT, is_gone);
}

fn a_shell_runs_with_a_terminal_and_an_init_process(world: &World) {
    let shell = format!("network: none\ncommand: [{BUSYBOX}, sh]\n");
    let (template, id) = world.create("shell", &shell, json!({}));
    assert!(text(&world.start(&id, "stopped")["reason"]).contains("a shell needs `tty: true`"));
    let settings = "tty: true\nuser: 1000:1001\nworking_dir: /bin\nstop_signal: SIGHUP\n";
    world.edit(&template, &format!("image: {IMAGE}\n{shell}{settings}"));
    world.start(&id, "running");
    let container = world.container(&id);
    let inside = |script: &str| world.podman.run(&["exec", &container, BUSYBOX, "sh", "-c", script]);
    assert_eq!(inside("/bin/busybox id -u; /bin/busybox id -g; pwd"), "1000\n1001\n/bin");
    if Path::new(INIT).exists() {
        let first = inside("/bin/busybox cat /proc/1/comm");
        assert!(first.contains("init"), "{first}");
    } else {
        skip("the init process of a space", &["catatonit"], "apt-get install catatonit");
    }
}

fn a_schedule_limits_starts_and_runs(world: &World) {
    // The servers' time zone is at most a day away from UTC. The epoch was a Thursday.
    let today = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400 + 4) % 7;
    let schedule = |is_open: fn(u64) -> bool| {
        let days: Vec<Value> = (0..7).map(|day| json!({"enabled": is_open((day + 7 - today) % 7)})).collect();
        json!({"schedule_enabled": true, "schedule": days})
    };
    let (_, closed) = world.create("closed", &script(WAIT), schedule(|ahead| ahead == 4));
    let reason = text(&world.start(&closed, "failed")["reason"]);
    assert!(reason.contains("schedule does not allow it to run until") && reason.contains("day 12:00am ("), "{reason}");
    let (_, open) = world.create("open", &script(WAIT), schedule(|ahead| ahead != 4));
    assert_eq!(world.start(&open, "running")["auto_stop"]["cause"], "schedule");
}

fn a_silent_command_keeps_its_space_and_learns_of_a_crash(world: &World) {
    let (_, id) = world.create("idle", &script(WAIT), json!({"idle_timeout": 1}));
    world.start(&id, "running");
    let stop_at = || space(&world.ann, &id)["auto_stop"]["at"].as_i64();
    let first = wait_for("the idle stop", CONTAINER_TIMEOUT, stop_at);

    let shell = Shell::on(&world.servers[0]);
    let mut command = shell.command(&format!("knot space exec idle -- {BUSYBOX} sleep 600"));
    let waiting = thread::spawn(move || command.output().unwrap());
    wait_for("a later idle stop", CONTAINER_TIMEOUT, || stop_at().filter(|at| *at > first + 12_000));

    world.podman.run(&["kill", &world.container(&id)]);
    let told = String::from_utf8(waiting.join().unwrap().stderr).unwrap();
    assert!(told.contains("the space has stopped"), "{told}");
}

fn without_its_runtime_a_server_claims_nothing(world: &mut World, id: &str) {
    let problem =
        |world: &World| world.servers[0].client().get("/api/cluster/status").json()["runtime_problem"].clone();
    world.podman.stop_service();
    let unknown = wait_for_state(&world.ann, id, "unreachable");
    assert!(text(&unknown["reason"]).starts_with("its server cannot reach its container runtime: "), "{unknown}");
    let page = world.ann.get(&format!("/spaces/{id}")).expect(200).text();
    assert!(page.contains("is unknown. Its server cannot reach") && !page.contains("Start on selected"), "{page}");
    act(&world.ann, id, "start", &json!({})).expect_error(409, "may still be running the space");
    wait_for("the problem in the status", CONTAINER_TIMEOUT, || problem(world).is_string().then_some(()));
    world.podman.run(&["kill", &world.container(id)]);
    world.podman.start_service();
    assert!(text(&wait_for_state(&world.ann, id, "failed")["reason"]).contains("status 137"));
    wait_for("a healthy status", CONTAINER_TIMEOUT, || problem(world).is_null().then_some(()));
}

#[test]
fn spaces_of_one_template_get_their_own_ports() {
    let Some(podman) = Podman::start_in_own_network() else { return };
    let world = World::new(podman);
    let serve = "echo ${{ .space.name }} > /index.html; exec /bin/busybox httpd -f -h /";
    let command = format!("command: [{BUSYBOX}, sh, -c, \"{serve}\"]\nstop_signal: SIGKILL\n");
    let job = format!("{command}ports:\n  - 80\n  - {{target: 80, host_ip: 127.0.0.1, published: 8100-8199}}\n");
    let named = json!({"ports": [{"name": "Web", "port": 80, "protocol": "http"}]});
    let (template, one) = world.create("one", &job, named);
    let two = create_space(&world.ann, "two", &template, &json!({}));
    let mut taken = String::new();
    for (name, id) in [("one", &one), ("two", &two)] {
        let running = world.start(id, "running");
        let ports = running["ports"].as_array().unwrap();
        let kinds: Vec<_> = ports.iter().map(|port| (text(&port["name"]), port["is_public"] == true)).collect();
        assert_eq!(kinds, [("Web".to_owned(), true), ("Web".to_owned(), false)], "{running}");
        let page = world.ann.get(&format!("/spaces/{id}")).expect(200).text();
        assert!(page.contains("Anyone who can reach"), "{page}");
        for port in ports {
            assert!(page.contains(&format!("href=\"{}\"", text(&port["url"]))), "{page}");
            let answers = || (world.podman.fetch(&text(&port["url"])).ok()? == name).then_some(());
            wait_for("the space's answer on its port", CONTAINER_TIMEOUT, answers);
        }
        taken = text(&ports[1]["address"]);
    }
    let (_, fixed) = world.create("fixed", &format!("{command}ports: [\"{taken}:80\"]\n"), json!({}));
    let failed = world.start(&fixed, "failed");
    assert!(text(&failed["reason"]).starts_with("a port is taken on this server"), "{failed}");
    act(&world.ann, &two, "stop", &json!({})).expect(200);
    assert_eq!(wait_for_state(&world.ann, &two, "stopped")["ports"], json!([]));
}
