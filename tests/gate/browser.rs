//! Runs `tests/gate/browser` in headless Chromium against three servers.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use serde_json::json;
use support::podman::{BUSYBOX, Podman};
use support::{Server, Setup, cluster, say, skip};

const FILES: [&str; 15] = [
    "code.mjs",
    "package.json",
    "package-lock.json",
    "main.mjs",
    "steps.mjs",
    "people.mjs",
    "drafts.mjs",
    "spaces.mjs",
    "templates.mjs",
    "cluster.mjs",
    "looks.mjs",
    "leaf.mjs",
    "origins.mjs",
    "data.mjs",
    "inside.mjs",
];
/// Names a program in `PATH` to use in place of `chromium`.
const PREFERRED_BROWSER: &str = "KNOT_TEST_CHROMIUM";
/// In order of preference.
const OTHER_BROWSERS: [&str; 3] = ["chromium-browser", "google-chrome", "google-chrome-stable"];
const SCREENSHOTS: &str = "KNOT_SCREENSHOTS";

fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|folder| folder.join(name)).find(|file| file.is_file())
}

/// Copies the scripts out of the source tree. Reinstalls packages when their versions change.
fn prepare() -> Result<PathBuf, String> {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("tests/gate/browser");
    let to = Path::new(env!("CARGO_TARGET_TMPDIR")).join("browser");
    fs::create_dir_all(&to).unwrap();
    let lock = fs::read(from.join("package-lock.json")).unwrap();
    let is_fetched = fs::read(to.join("package-lock.json")).is_ok_and(|known| known == lock)
        && to.join("node_modules/playwright-core").is_dir();
    for file in FILES {
        fs::copy(from.join(file), to.join(file)).unwrap();
    }
    if is_fetched {
        return Ok(to);
    }
    let npm = Command::new("npm").args(["ci", "--no-audit", "--no-fund", "--ignore-scripts"]).current_dir(&to).output();
    match npm {
        Ok(npm) if npm.status.success() => Ok(to),
        Ok(npm) => Err(format!("npm ci: {}", String::from_utf8_lossy(&npm.stderr).trim())),
        Err(error) => Err(format!("npm: {error}")),
    }
}

#[test]
fn people_use_the_pages() {
    drive("main.mjs", || cluster::start(Setup::cluster(&["au", "gb", "us"])));
}

#[test]
fn a_developer_works_on_a_leaf() {
    drive("leaf.mjs", || {
        let mut servers = cluster::start(Setup::cluster(&["au"]));
        let token = servers[0].setup.token.clone();
        servers.push(Server::prepare(Setup { token, ..Setup::new("laptop", "leaf") }));
        servers
    });
}

#[test]
fn a_page_of_another_origin_uses_the_api() {
    drive("origins.mjs", || cluster::start(Setup::cluster(&["au"])));
}

#[test]
fn people_browse_a_collection_within_their_grants() {
    drive("data.mjs", || cluster::start(Setup::cluster(&["au"])));
}

#[test]
fn a_developer_opens_a_terminal_through_a_server_that_does_not_host_the_space() {
    let Some(podman) = Podman::start() else { return };
    import_example_image(&podman);
    let start = || {
        let mut setups = Setup::cluster(&["au", "gb", "us"]);
        setups[2].variables.push(("KNOT_SPACES_RUNTIME", podman.socket().display().to_string()));
        cluster::start(setups)
    };
    drive("inside.mjs", start);
    // `.ci/run full` names the folder of conda-forge's code-server.
    if std::env::var_os("KNOT_CODE_SERVER").is_some_and(|folder| fs::exists(folder).unwrap()) {
        drive("code.mjs", start);
    }
}

/// Busybox stands in for the image of the example template, so that the test needs no registry.
fn import_example_image(podman: &Podman) {
    let folder = tempfile::tempdir().unwrap();
    let (root, archive) = (folder.path().join("root"), folder.path().join("image.tar"));
    for name in ["bin", "root", "tmp"] {
        fs::create_dir_all(root.join(name)).unwrap();
    }
    fs::copy(BUSYBOX, root.join("bin/busybox")).unwrap();
    let programs = String::from_utf8(Command::new(BUSYBOX).arg("--list").output().unwrap().stdout).unwrap();
    for program in programs.lines().filter(|program| *program != "busybox") {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(program)).unwrap();
    }
    assert!(Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&archive).arg(".").status().unwrap().success());
    podman.run(&["import", archive.to_str().unwrap(), "docker.io/library/alpine:3"]);
}

fn drive(script: &str, start: impl FnOnce() -> Vec<Server>) {
    static SCRIPTS: LazyLock<Result<PathBuf, String>> = LazyLock::new(prepare);
    let preferred = std::env::var(PREFERRED_BROWSER).unwrap_or_else(|_| "chromium".to_owned());
    let browser = [preferred.as_str()].into_iter().chain(OTHER_BROWSERS).find_map(find);
    let (Some(browser), Some(node)) = (browser, find("node")) else {
        return skip("the pages in a browser", &["browser"], "there is no Chromium here, or no Node.js");
    };
    let scripts = match &*SCRIPTS {
        Ok(scripts) => scripts,
        Err(why) => return skip("the pages in a browser", &["npm"], why),
    };
    let mut servers = start();
    let urls: Vec<String> = servers.iter().map(|server| server.setup.url()).collect();
    let asked = json!({
        "servers": urls,
        "token": servers[0].setup.token,
        "executable": browser,
        "screenshots": std::env::var(SCREENSHOTS).ok(),
    });
    let mut child = Command::new(node)
        .arg(scripts.join(script))
        .arg(asked.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut answers = child.stdin.take().unwrap();
    let mut last = String::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        let words: Vec<&str> = line.split(' ').collect();
        let answer = match words[..] {
            ["ask", "setup", server] => {
                let server = &servers[server.parse::<usize>().unwrap()];
                format!("{}/setup?code={}", server.setup.url(), server.setup_code())
            }
            ["ask", "kill", server] => {
                servers[server.parse::<usize>().unwrap()].kill();
                String::new()
            }
            ["ask", "restart", server] => {
                servers[server.parse::<usize>().unwrap()].restart();
                String::new()
            }
            ["ask", "leaf", token] => {
                let origin = format!("[server.origin]\nserver = {:?}\ntoken = {token:?}\n", urls[0]);
                servers[1].configure(|setup| setup.extra = origin + "collections = ['plans']\n");
                servers[1].restart();
                String::new()
            }
            ["ask", "allow", origin] => {
                servers[0].kill();
                servers[0].configure(|setup| setup.variables.push(("KNOT_CORS_ORIGINS", origin.to_owned())));
                servers[0].restart();
                String::new()
            }
            ["say", ..] => {
                say(line.trim_start_matches("say "));
                continue;
            }
            _ => {
                last = line;
                continue;
            }
        };
        writeln!(answers, "done {answer}").unwrap();
    }
    let status = child.wait().unwrap();
    assert!(status.success(), "the browser did not do what it should; its last word: {last}");
}
