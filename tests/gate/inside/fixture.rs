//! Three servers with a space, its users, and their commands and WebSockets.

use std::fs;
use std::io::Read;
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::{Value, json};
use steps::leaves::fixture::{TIMEOUT, create};
use support::accounts::{PASSWORD, wait_for_login};
use support::podman::{BUSYBOX, Podman};
use support::{Client, Reply, Server, Setup, cluster, wait_for, wait_until};
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{self, HandshakeError, Message, WebSocket};

pub(super) const ENTRY: usize = 0;
pub(super) const HOST: usize = 1;
/// In another zone than the other two.
pub(super) const ABROAD: usize = 2;
/// Use Spaces, Transfer Spaces, Share Spaces and Use API Tokens.
pub(super) const PERMISSIONS: [u16; 4] = [7, 10, 11, 1003];
/// Writes two lines to the log, and echoes on port 7 of loopback.
const MAIN: &str = "echo one; echo two >&2; trap 'exit 0' TERM; nc -ll -p 7 -e /bin/cat & wait";

/// The servers are dropped before Podman.
pub(super) struct World {
    pub(super) servers: Vec<Server>,
    pub(super) podman: Podman,
    /// The owner of the space, at the entry server.
    pub(super) ann: Person,
    pub(super) web: Space,
    pub(super) template_id: String,
    /// The image and command of that template.
    pub(super) job: Value,
    pub(super) has_ssh: bool,
    role: String,
    folder: tempfile::TempDir,
}

impl World {
    pub(super) fn start() -> Option<Self> {
        let (podman, folder) = (Podman::start()?, tempfile::tempdir().unwrap());
        let mut setups = Setup::cluster(&["au", "au", "gb"]);
        setups[HOST].variables.push(("KNOT_SPACES_RUNTIME", podman.socket().display().to_string()));
        let servers = cluster::start(setups);
        let admin = servers[ENTRY].client();
        let programs = ["/usr/sbin/dropbear", "/usr/bin/dropbearkey", "/usr/bin/rsync"];
        let has_ssh = programs.iter().chain(&["/usr/bin/ssh"]).all(|program| Path::new(program).exists());
        let job = image(&podman, if has_ssh { &programs } else { &[] });
        let template_id = template(&admin, "tools", &job, &json!({}));
        let role = create(&admin, "roles", "role_id", &json!({"name": "inside", "permissions": PERMISSIONS}));
        let ann = person(&servers[ENTRY], "ann", &role, folder.path());
        let web = Space::create(&ann, "web", &template_id, &json!({}));
        web.start(&ann, Some("n1"));
        Some(Self { servers, podman, ann, web, template_id, job, has_ssh, role, folder })
    }

    /// A new user at the entry server.
    pub(super) fn person(&self, name: &str) -> Person {
        person(&self.servers[ENTRY], name, &self.role, self.folder.path())
    }
}

pub(super) fn person(server: &Server, name: &str, role: &str, home: &Path) -> Person {
    create(&server.client(), "users", "user_id", &json!({"username": name, "password": PASSWORD, "roles": [role]}));
    Person::new(server, log_in(server, name), home)
}

/// Returns the session.
pub(super) fn log_in(server: &Server, name: &str) -> String {
    wait_for_login(&server.client().with_token(None), name, TIMEOUT).token().unwrap().to_owned()
}

/// An image with busybox, and with these programs of this machine and their libraries. Returns the template's job.
pub(super) fn image(podman: &Podman, programs: &[&str]) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("root");
    write_image(&root, programs);
    podman.import(&root, "localhost/tools:1");
    json!({"image": "localhost/tools:1", "command": ["/bin/sh", "-c", MAIN]})
}

pub(super) fn write_image(root: &Path, programs: &[&str]) {
    for name in ["bin", "etc", "root", "tmp"] {
        fs::create_dir_all(root.join(name)).unwrap();
    }
    fs::copy(BUSYBOX, root.join("bin/busybox")).unwrap();
    for applet in spawn(Command::new(BUSYBOX).arg("--list")).expect(0).lines().filter(|name| *name != "busybox") {
        symlink("busybox", root.join("bin").join(applet)).unwrap();
    }
    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\n").unwrap();
    for program in programs {
        let needed = spawn(Command::new("ldd").arg(program)).expect(0);
        for file in needed.split_whitespace().filter(|word| word.starts_with('/')).chain([*program]) {
            let copy = root.join(&file[1..]);
            fs::create_dir_all(copy.parent().unwrap()).unwrap();
            fs::copy(file, copy).unwrap();
        }
    }
}

pub(super) fn template(admin: &Client, name: &str, job: &Value, more: &Value) -> String {
    let (image, command) = (&job["image"], &job["command"]);
    let rest = "network: none\nenvironment: [node.kind=single]\nvolumes:\n  - ${{ .space.id }}-home:/home\n";
    let job = format!("image: {image}\ncommand: {command}\n{rest}");
    let volumes = "volumes:\n  ${{ .space.id }}-home: {}\n";
    let body = json!({"name": name, "platform": "container", "job": job, "volumes": volumes});
    create(admin, "templates", "template_id", &merged(body, more))
}

pub(super) fn merged(mut body: Value, more: &Value) -> Value {
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

pub(super) struct Space {
    pub(super) id: String,
    pub(super) name: String,
}

impl Space {
    pub(super) fn create(owner: &Person, name: &str, template_id: &str, more: &Value) -> Self {
        let body = merged(json!({"name": name, "template_id": template_id}), more);
        Self { id: create(&owner.client, "spaces", "space_id", &body), name: name.to_owned() }
    }

    pub(super) fn path(&self, route: &str) -> String {
        format!("/api/spaces/{}{route}", self.id)
    }

    /// Retries until the server is known to have a runtime.
    pub(super) fn start(&self, by: &Person, node: Option<&str>) {
        let body = node.map_or_else(|| json!({}), |node| json!({"node": node}));
        wait_until("a start", || by.client.post(&self.path("/start"), &body).status == 200);
        self.wait_until(by, "running");
    }

    pub(super) fn wait_until(&self, by: &Person, state: &str) {
        wait_until(state, || {
            let space = by.client.get(&self.path("")).json();
            assert_ne!(space["state"], "failed", "{space}");
            space["state"] == state
        });
    }

    /// The command lines of the container's live processes, as the kernel of this machine lists them.
    pub(super) fn processes(&self, podman: &Podman) -> String {
        let container = podman.run(&["ps", "--quiet", "--filter", &format!("label=knot.space={}", self.id)]);
        let pid = podman.run(&["inspect", "--format", "{{.State.Pid}}", &container]);
        let listed = fs::read_dir(format!("/proc/{pid}/root/proc")).unwrap().flatten();
        let numbered = listed.filter(|entry| entry.file_name().to_str().unwrap().parse::<u32>().is_ok());
        let lines = numbered.filter_map(|entry| fs::read_to_string(entry.path().join("cmdline")).ok());
        lines.filter(|line| !line.is_empty()).map(|line| line.replace('\0', " ") + "\n").collect()
    }
}

/// A user with a credential, at one server.
#[derive(Clone)]
pub(super) struct Person {
    pub(super) client: Client,
    pub(super) home: PathBuf,
    pub(super) url: String,
}

impl Person {
    pub(super) fn new(server: &Server, token: String, home: &Path) -> Self {
        Self { client: server.client().with_token(Some(&token)), home: home.to_owned(), url: server.setup.url() }
    }

    pub(super) fn token(&self) -> &str {
        self.client.token().unwrap()
    }

    /// The same user at another server, once that knows the space.
    pub(super) fn at(&self, server: &Server, space: &Space) -> Self {
        let moved = Self::new(server, self.token().to_owned(), &self.home);
        let running = |reply: Reply| reply.status == 421 || reply.json()["state"] == "running";
        wait_until("the space has replicated", || running(moved.client.get(&space.path(""))));
        moved
    }

    /// A program that finds this user's server and credential in its environment.
    pub(super) fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        command.env_clear().current_dir(&self.home).env("HOME", &self.home).env("PATH", "/usr/bin:/bin");
        command.env("KNOT_SERVER", &self.url).env("KNOT_TOKEN", self.token());
        command
    }

    /// Starts `knot space`.
    pub(super) fn knot(&self, arguments: &[&str]) -> Running {
        spawn(self.command(support::knot()).arg("space").args(arguments))
    }

    /// The output of a script that succeeds in the space.
    #[track_caller]
    pub(super) fn sh(&self, space: &str, script: &str) -> String {
        self.knot(&["exec", space, "--", "sh", "-c", script]).expect(0)
    }

    /// A command that has begun, and runs until it is ended.
    pub(super) fn sleeper(&self, space: &str, seconds: &str) -> Running {
        let running = self.knot(&["exec", space, "--", "sh", "-c", "echo begun; exec sleep $0", seconds]);
        running.wait_for("begun");
        running
    }

    /// Fails with the status of a refused upgrade.
    pub(super) fn upgrade(&self, space: &Space, headers: &[(&'static str, &str)]) -> Result<Socket, u16> {
        let mut request = (self.url.replace("http", "ws") + &space.path("/stream")).into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        match tungstenite::client(request, self.client.connect().unwrap()) {
            Ok((socket, _)) => Ok(Socket(socket)),
            Err(HandshakeError::Failure(tungstenite::Error::Http(response))) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    pub(super) fn socket(&self, space: &Space) -> Socket {
        self.upgrade(space, &[("authorization", &format!("Bearer {}", self.token()))]).unwrap()
    }

    /// Returns the first event too.
    pub(super) fn open(&self, space: &Space, open: &Value) -> (Socket, Value) {
        let mut socket = self.socket(space);
        socket.send(open);
        let event = socket.event();
        (socket, event)
    }
}

#[derive(Debug)]
pub(super) struct Socket(pub(super) WebSocket<TcpStream>);

impl Socket {
    pub(super) fn send(&mut self, message: &Value) {
        self.0.send(Message::text(message.to_string())).unwrap();
    }

    /// Skips output.
    pub(super) fn event(&mut self) -> Value {
        loop {
            if let Message::Text(text) = self.0.read().unwrap() {
                return serde_json::from_str(&text).unwrap();
            }
        }
    }
}

/// A process whose output is collected. It is killed when dropped.
pub(super) struct Running {
    child: Child,
    outputs: [Arc<Mutex<Vec<u8>>>; 2],
    readers: Vec<JoinHandle<()>>,
}

pub(super) struct Finished {
    pub(super) code: Option<i32>,
    pub(super) stdout: Vec<u8>,
    pub(super) stderr: String,
}

pub(super) fn spawn(command: &mut Command) -> Running {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let outputs: [Arc<Mutex<Vec<u8>>>; 2] = Default::default();
    let pipes: [Box<dyn Read + Send>; 2] =
        [Box::new(child.stdout.take().unwrap()), Box::new(child.stderr.take().unwrap())];
    let collect = |(mut pipe, output): (Box<dyn Read + Send>, Arc<Mutex<Vec<u8>>>)| {
        std::thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(length @ 1..) = pipe.read(&mut buffer) {
                output.lock().unwrap().extend_from_slice(&buffer[..length]);
            }
        })
    };
    let readers = pipes.into_iter().zip(outputs.clone()).map(collect).collect();
    Running { child, outputs, readers }
}

impl Running {
    pub(super) fn stdin(&mut self) -> &mut ChildStdin {
        self.child.stdin.as_mut().unwrap()
    }

    /// Both outputs so far.
    pub(super) fn text(&self) -> String {
        self.outputs.iter().map(|output| String::from_utf8_lossy(&output.lock().unwrap()).into_owned()).collect()
    }

    #[track_caller]
    pub(super) fn wait_for(&self, text: &str) {
        wait_until(text, || {
            let has_ended = self.readers.iter().all(JoinHandle::is_finished);
            let is_there = self.text().contains(text);
            assert!(is_there || !has_ended, "no {text:?} in {:?}", self.text());
            is_there
        });
    }

    /// Closes the input, and waits for the end.
    pub(super) fn finish(mut self) -> Finished {
        self.child.stdin = None;
        let code = wait_for("the process ends", TIMEOUT, || self.child.try_wait().unwrap()).code();
        self.readers.drain(..).for_each(|reader| reader.join().unwrap());
        let [stdout, stderr] = self.outputs.each_ref().map(|output| output.lock().unwrap().clone());
        Finished { code, stdout, stderr: String::from_utf8_lossy(&stderr).into_owned() }
    }

    /// Returns standard output.
    #[track_caller]
    pub(super) fn expect(self, code: i32) -> String {
        let finished = self.finish();
        let stdout = String::from_utf8_lossy(&finished.stdout).into_owned();
        assert_eq!(finished.code, Some(code), "{stdout}{}", finished.stderr);
        stdout
    }

    #[track_caller]
    pub(super) fn expect_error(self, code: i32, words: &str) {
        let Finished { code: found, stderr, .. } = self.finish();
        assert!(found == Some(code) && stderr.contains(words), "{found:?}: {stderr}");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- output of a process ---\n{}", self.text().chars().take(2_000).collect::<String>());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Bytes of every value that do not repeat soon.
pub(super) fn noise(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

/// Long enough for a process that is not blocked to make progress.
pub(super) const A_WHILE: Duration = Duration::from_millis(500);
