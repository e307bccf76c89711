//! `knot-sim exec`, with this test as the program: a shell reports the variables, and waits for its input to end.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::binary::{folder, knot_sim, path};

const REGIONS: &str = "nodes = [{ name = 'london', zone = 'gb' }, { name = 'virginia', zone = 'us' }]\n";
const HOME: &str = "/api/documents/pages/home";

struct Run {
    process: Child,
    token: String,
    control: String,
    servers: Vec<String>,
}

impl Run {
    fn start(name: &str, scenario: &str) -> Self {
        let file = folder(name).join("scenario.toml");
        fs::write(&file, scenario).unwrap();
        let script = "echo $KNOT_TOKEN $KNOT_SIM_URL $KNOT_SERVER; read code; exit ${code:-0}";
        let mut command = Command::new(env!("CARGO_BIN_EXE_knot-sim"));
        command.args(["exec", "--scenario", path(&file), "--", "sh", "-c", script]).env("KNOT_ZONE", "elsewhere");
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

        let line = BufReader::new(process.stdout.take().unwrap()).lines().next();
        let Some(Ok(line)) = line else { panic!("{:?}", process.wait_with_output()) };
        let mut words = line.split([' ', ',']).map(|word| word.trim_start_matches("http://").to_owned());
        Self { process, token: words.next().unwrap(), control: words.next().unwrap(), servers: words.collect() }
    }

    fn ask(&self, address: &str, request: &str, body: &Value) -> (u16, Value) {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let mut stream = TcpStream::connect(address).unwrap();
        let head = format!("host: {address}\r\nauthorization: Bearer {}\r\nconnection: close", self.token);
        let head =
            if request.starts_with("PATCH") { head + "\r\ncontent-type: application/merge-patch+json" } else { head };
        let text = format!("{request} HTTP/1.1\r\n{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(text.as_bytes()).unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
    }

    #[track_caller]
    fn control(&self, request: &str, body: &Value, status: u16) -> Value {
        let (found, body) = self.ask(&self.control, request, body);
        assert_eq!(found, status, "{request}: {body}");
        body
    }

    /// Sets a field, and returns the number of peers that have confirmed it in time.
    fn patch(&self, server: usize, field: &str, timeout_ms: u32) -> Value {
        let request = format!("PATCH {HOME}?w=1&timeout={timeout_ms}");
        self.ask(&self.servers[server], &request, &json!({field: true})).1["held_by"].take()
    }

    /// Ends the program with this code. Returns the exit code and the summary.
    fn finish(mut self, code: u8) -> (i32, String) {
        writeln!(self.process.stdin.take().unwrap(), "{code}").unwrap();
        let output = self.process.wait_with_output().unwrap();
        assert!(self.servers.iter().all(|server| TcpStream::connect(server).is_err()), "a server still runs");
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }
}

#[test]
fn a_program_meets_the_faults_of_the_scenario_and_its_own() {
    let faults = "faults = [{ at_ms = 0, for_ms = 600000, kind = 'partition', left = [0], right = [1] },\n\
                  { at_ms = 900000, kind = 'crash', node = 0 }]\nnetwork.far_us = 100000";
    let mut run = Run::start("exec-faults", &format!("{REGIONS}{faults}"));
    assert_eq!([run.patch(0, "a", 500), run.patch(1, "b", 500)], [0, 0]);
    let state = run.control("GET /", &Value::Null, 200);
    assert_eq!((&state["faults"][0]["kind"], &state["servers"][1]["zone"]), (&json!("partition"), &json!("us")));

    run.control("DELETE /faults", &Value::Null, 204);
    run.control("POST /sync", &Value::Null, 204);
    assert_eq!(run.ask(&run.servers[1], &format!("GET {HOME}"), &Value::Null).1, json!({"a": true, "b": true}));
    let began = Instant::now();
    assert_eq!(run.patch(0, "c", 30_000), 1);
    assert!(began.elapsed() >= Duration::from_millis(200), "a round trip takes twice the latency");

    for kind in ["crash", "stop"] {
        let id = run.control("POST /faults", &json!({"kind": kind, "node": "london"}), 201)["id"].take();
        assert!(TcpStream::connect(&run.servers[0]).is_err(), "{kind}");
        run.control(&format!("DELETE /faults/{id}"), &Value::Null, 204);
        run.control(&format!("DELETE /faults/{id}"), &Value::Null, 404);
        assert_eq!(run.patch(0, kind, 30_000), 1);
    }

    for (fault, words) in [
        (json!({"kind": "partition", "left": ["gb"], "right": ["eu"]}), "no server or zone is called"),
        (json!({"kind": "partition", "left": ["gb"], "right": ["london"]}), "none on both sides"),
        (json!({"kind": "crash", "node": 7}), "there is no node 7"),
        (json!({"kind": "crash", "node": 0, "at_ms": 5}), "no `at_ms`"),
        (json!({"kind": "lag", "node": 0, "extra": 5}), "extra_ms"),
        (json!({"kind": "disk_lost", "node": 0}), "do not support"),
        (json!([]), "no fault in JSON"),
    ] {
        let error = run.control("POST /faults", &fault, 400)["error"].take();
        assert!(error.as_str().unwrap().contains(words), "{error}");
    }
    run.control("POST /faults", &json!({"kind": "pause", "node": "us"}), 201);
    run.token.push('x');
    run.control("DELETE /faults", &Value::Null, 401);

    let (code, summary) = run.finish(7);
    assert_eq!(code, 7, "{summary}");
    for line in ["1 of the scenario, 3 ordered", "skipped    1", "5 acknowledged writes", "knot broke no guarantee"] {
        assert!(summary.contains(line), "{summary}");
    }
    assert!(!Path::new(state["folder"].as_str().unwrap()).exists());
}

#[test]
fn the_bytes_that_a_fault_has_delayed_pass_when_it_ends() {
    let run = Run::start("exec-delays", REGIONS);
    for fault in [
        json!({"kind": "throttle", "node": "london", "bytes_per_s": 1, "queue_bytes": 64_000}),
        json!({"kind": "lag", "node": "virginia", "extra_ms": 60_000}),
    ] {
        run.control("POST /faults", &fault, 201);
        assert_eq!(run.patch(0, fault["kind"].as_str().unwrap(), 300), 0);
        run.control("DELETE /faults", &Value::Null, 204);
        assert_eq!(run.patch(0, &format!("after {}", fault["kind"]), 30_000), 1);
    }
    assert_eq!(run.finish(0).0, 0);
}

#[test]
fn the_loss_of_an_acknowledged_write_fails_the_run() {
    let run = Run::start("exec-loss", REGIONS);
    let kept = run.control("GET /", &Value::Null, 200)["folder"].as_str().unwrap().to_owned();
    let while_down = |script: &str| {
        let id = run.control("POST /faults", &json!({"kind": "crash", "node": "london"}), 201)["id"].take();
        let home = Path::new(&kept).join("london");
        assert!(Command::new("sh").args(["-c", script]).current_dir(home).status().unwrap().success());
        run.control(&format!("DELETE /faults/{id}"), &Value::Null, 204);
    };

    // The disk forgets a write that no other server has.
    run.control("POST /faults", &json!({"kind": "partition", "left": ["gb"], "right": ["us"]}), 201);
    while_down("cp -Rp data earlier");
    assert_eq!(run.patch(0, "lost", 1), 0);
    while_down("rm -r data && mv earlier data");

    let (code, summary) = run.finish(0);
    assert_eq!(code, 1, "{summary}");
    assert!(summary.contains(&format!("on london: it lacks a write that its response to `PATCH {HOME}")), "{summary}");
    fs::remove_dir_all(kept).unwrap();
}

#[test]
fn the_manuals_example_prints_what_it_shows() {
    if Command::new("curl").arg("--version").output().is_err() {
        return eprintln!("SKIPPED: the example of exec needs curl");
    }
    let manual = include_str!("../../../docs/simulate/exec.md");
    let block = |kind: &str| manual.split_once(&format!("```{kind}\n")).unwrap().1.split_once("```").unwrap().0;
    let folder = folder("exec-manual");
    fs::write(folder.join("regions.toml"), block("toml")).unwrap();
    fs::write(folder.join("visits.sh"), block("sh")).unwrap();

    let (line, shown) = block("console").split_once('\n').unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_knot-sim"));
    let output = command.args(line.split(' ').skip(2)).current_dir(folder).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let is_fixed = |line: &&str| !line.starts_with("settled");
    assert!(printed.lines().filter(is_fixed).eq(shown.lines().filter(is_fixed)), "{printed}");
}

#[test]
fn a_run_that_cannot_take_place_exits_with_2() {
    let file = folder("exec-errors").join("scenario.toml");
    for (scenario, program, words) in [
        (format!("{REGIONS}faults = [{{ at_ms = 1, for_ms = 1, kind = 'disk_full', node = 0 }}]"), "true", "disk_full"),
        ("nodes = []".to_owned(), "true", "there are 0 [[nodes]]"),
        (REGIONS.to_owned(), "no-such-program", "cannot run no-such-program"),
    ] {
        fs::write(&file, scenario).unwrap();
        let output = knot_sim(&["exec", "--scenario", path(&file), "--", program]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(words), "{output:?}");
    }
}
