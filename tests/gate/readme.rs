//! Runs the manual's `sh` blocks that call curl.

use std::process::Command;

use steps::readme::{DOCUMENTED_URLS, TOUR_TIMEOUT, sh_blocks};
use support::{Server, Setup};

const HTTP_API: &str = include_str!("../../docs/reference/http-api.md");
const QUERIES: &str = include_str!("../../docs/develop/queries.md");
const EXPIRY: &str = include_str!("../../docs/develop/expiry.md");

/// Runs `script` against `server`, and returns its output.
fn run_examples(server: &Server, script: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(server.data_dir(), folder.path().join("knot-data")).unwrap();
    // The feed never ends by itself.
    let script = script.replace(DOCUMENTED_URLS[0], &server.setup.url()).replace("k -N ", "k --max-time 2 -N ");
    let examples = Command::new("timeout")
        .arg(TOUR_TIMEOUT.as_secs().to_string())
        .args(["bash", "-c", &format!("set -u\nshopt -s expand_aliases\n{script}")])
        .current_dir(folder.path())
        .output()
        .unwrap();
    let (output, trace) = (String::from_utf8_lossy(&examples.stdout), String::from_utf8_lossy(&examples.stderr));
    assert!(examples.status.success(), "{trace}\n{output}");
    output.into_owned()
}

#[test]
fn query_examples_run() {
    let server = Server::start(Setup::new("n1", "au"));
    let setup = HTTP_API.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    // The feeds end with curl's timeout.
    let output = run_examples(&server, &format!("{setup}{}true", sh_blocks(QUERIES)));
    let error = QUERIES.lines().find_map(|line| line.strip_prefix("  \"error\": ")).unwrap();
    for shown in [r#""value":{"due":"2027-01-04","title":"Buy milk"}}],"next":null,"count":2}"#, error, "snapshot-end"]
    {
        assert!(output.contains(shown), "the examples do not show {shown}:\n{output}");
    }
    assert_eq!(["Pay rent", "Call Ann", "\"error\""].map(|text| output.matches(text).count()), [4, 2, 1], "{output}");
}

#[test]
fn expiry_examples_run() {
    let server = Server::start(Setup::new("n1", "au"));
    let setup = HTTP_API.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let output = run_examples(&server, &format!("{setup}{}", sh_blocks(EXPIRY)));
    assert!(output.contains("knot-expires-in: ") && output.contains(r#""ttl":"1h""#), "{output}");
}

#[test]
fn http_api_examples_run() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let output = run_examples(&server, &sh_blocks(HTTP_API));
    for shown in [
        "HTTP/1.1 201",
        "\"seq\":8",
        "\"kind\":\"delete\"",
        "{\"on\":true}",
        "{\"visits\":1}",
        "snapshot-end",
        "\"status\":\"leaving\"",
    ] {
        assert!(output.contains(shown), "the examples do not show {shown}:\n{output}");
    }
    // Expected errors: one failed precondition, three requests for the unknown n3, and one write of a batch.
    let refused: Vec<&str> = output.lines().filter(|line| line.contains("\"error\":")).collect();
    let count = |words: &str| output.matches(words).count();
    let counts = (refused.len(), count("no such member"), count("no such server is evicted"));
    assert_eq!(counts, (5, 2, 1), "{refused:#?}");
    assert!(server.wait_for_exit().success(), "the last example retires it");
}
