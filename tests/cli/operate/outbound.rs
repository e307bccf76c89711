//! Proxy variables, in every kind of command.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, channel};

use steps::operate::Shell;
use support::between::Between;
use support::{Server, Setup};

/// One command for each piece of code that connects. `URL` stands for the server.
const COMMANDS: [&str; 3] = [
    "knot doc get a/b --token x --server URL",
    "knot leaf connect URL --token x --config leaf.toml",
    "knot netcheck URL --config member.toml",
];
const REFUSAL: &str = "HTTP/1.1 407 Proxy Authentication Required\r\ncontent-length: 0\r\n\r\n";
const CONNECTIONS_MAX: usize = 200;

/// Records connections, and refuses them as a proxy would.
struct Recorder {
    address: SocketAddr,
    heads: Receiver<String>,
}

impl Recorder {
    fn start() -> Self {
        let (listener, (sender, heads)) = (TcpListener::bind("127.0.0.1:0").unwrap(), channel());
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().take(CONNECTIONS_MAX).flatten() {
                let mut reader = BufReader::new(&stream);
                let is_http = reader.fill_buf().is_ok_and(|bytes| bytes.first().is_some_and(u8::is_ascii_uppercase));
                let mut head = String::new();
                while is_http && reader.read_line(&mut head).is_ok_and(|bytes| bytes > 2) {}
                let _ = sender.send(head);
                let _ = stream.write_all(REFUSAL.as_bytes());
            }
        });
        Self { address, heads }
    }

    /// The first request head since the last call. It is empty for TLS.
    fn take(&self) -> Option<String> {
        self.heads.try_iter().collect::<Vec<_>>().into_iter().next()
    }
}

struct Lab {
    shell: Shell,
    proxy: Recorder,
    origin: Recorder,
}

struct Outcome {
    output: String,
    proxied: Option<String>,
    is_direct: bool,
}

impl Lab {
    fn new() -> Self {
        let shell = Shell::new();
        shell.write_member_config();
        Self { shell, proxy: Recorder::start(), origin: Recorder::start() }
    }

    /// `$P` stands for the proxy's address.
    fn run(&self, variables: &str, command: &str, site: &str) -> Outcome {
        let command = command.replace("URL", &format!("{site}:{}", self.origin.address.port()));
        let output = self.shell.run(&format!("P={}; ! {variables} {command} 2>&1", self.proxy.address));
        Outcome { output, proxied: self.proxy.take(), is_direct: self.origin.take().is_some() }
    }
}

#[test]
fn every_command_sends_the_proxy_its_credentials() {
    let lab = Lab::new();
    for command in COMMANDS {
        for (credentials, encoded) in [
            (r"CORP\ann:pw", "Q09SUFxhbm46cHc="),
            ("ann:pä", "YW5uOnDDpA=="),
            ("ann:p%40ss", "YW5uOnBAc3M="),
            ("ann", "YW5uOg=="),
        ] {
            let outcome = lab.run(&format!("HTTPS_PROXY='http://{credentials}'@$P/"), command, "https://127.0.0.1");
            let head = outcome.proxied.expect(&outcome.output);
            assert!(head.starts_with(&format!("CONNECT {} ", lab.origin.address)), "{command}: {head}");
            assert!(head.contains(&format!("proxy-authorization: Basic {encoded}\r")), "{command}: {head}");
            assert!(!outcome.is_direct && outcome.output.contains("407"), "{command}: {}", outcome.output);
        }
    }
}

#[test]
fn the_variables_select_the_proxy_as_in_curl() {
    let lab = Lab::new();
    for (variables, site, is_proxied) in [
        ("HTTPS_PROXY=$P", "https://127.0.0.1", true),
        ("HTTPS_PROXY= https_proxy=$P", "https://127.0.0.1", true),
        ("https_proxy= ALL_PROXY=HTTP://$P", "https://127.0.0.1", true),
        ("https_proxy=$P HTTPS_PROXY=socks5://$P", "https://127.0.0.1", true),
        ("http_proxy=$P", "https://127.0.0.1", false),
        ("HTTPS_PROXY=$P NO_PROXY='*'", "https://127.0.0.1", false),
        ("HTTPS_PROXY=$P NO_PROXY='x,*'", "https://127.0.0.1", false),
        ("HTTPS_PROXY=$P NO_PROXY='a, 127.0.0.0/8'", "https://127.0.0.1", false),
        ("HTTPS_PROXY=$P no_proxy= NO_PROXY=127.0.0.1", "https://127.0.0.1", false),
        ("HTTPS_PROXY=$P NO_PROXY=0.0.1,127.0.0.2/32,,", "https://127.0.0.1", true),
        ("HTTPS_PROXY=$P NO_PROXY=.LocalHost.", "https://localhost", false),
        ("HTTPS_PROXY=$P NO_PROXY=host", "https://localhost", true),
        ("HTTPS_PROXY=: NO_PROXY=localhost", "https://localhost", false),
        ("http_proxy=$P", "http://knot.invalid", true),
        ("http_proxy=$P ALL_PROXY=$P", "http://127.0.0.1", false),
    ] {
        let outcome = lab.run(variables, COMMANDS[0], site);
        let route = (outcome.proxied.is_some(), outcome.is_direct);
        assert_eq!(route, (is_proxied, !is_proxied), "{variables} {site}: {}", outcome.output);
    }
}

#[test]
fn plain_http_is_forwarded_with_an_absolute_url() {
    let lab = Lab::new();
    let outcome = lab.run("http_proxy=ann:pw@$P", COMMANDS[0], "http://knot.invalid");
    let (head, port) = (outcome.proxied.unwrap(), lab.origin.address.port());
    assert!(head.starts_with(&format!("GET http://knot.invalid:{port}/api/documents/a/b")), "{head}");
    assert!(head.contains("proxy-authorization: Basic YW5uOnB3\r"), "{head}");
    assert!(outcome.output.contains("that http_proxy names refused"), "{}", outcome.output);
}

#[test]
fn an_unusable_value_is_reported_and_nothing_connects() {
    let lab = Lab::new();
    for command in COMMANDS {
        for (value, words) in [
            ("socks5://ann:secret@$P", "ALL_PROXY names a socks5 proxy"),
            ("http://ann:secret@127.0.0.1:99999", "ALL_PROXY is not a proxy's URL"),
            ("http//$P", "ALL_PROXY is not a proxy's URL"),
            ("$'\\xff'", "ALL_PROXY is not a proxy's URL"),
        ] {
            let Outcome { output, proxied, is_direct } =
                lab.run(&format!("ALL_PROXY={value}"), command, "https://127.0.0.1");
            let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(output.contains(words) && !output.contains("secret"), "{command} with {value}: {output}");
            assert!(proxied.is_none() && !is_direct, "{command} with {value}");
        }
    }
}

#[test]
fn a_command_works_through_a_tunnel_and_reaches_the_local_server_directly() {
    let mut server = Server::prepare(Setup { tls: Some("use_tls = true".to_owned()), ..Setup::new("n1", "au") });
    server.spawn();
    let (shell, proxy) = (Shell::on(&server), Between::connecting());
    let knot = format!("HTTPS_PROXY={} knot", proxy.address);
    shell.run(&format!("{knot} wait --timeout 60s && {knot} doc put a/b '{{\"n\": 7}}'"));
    assert!(proxy.seen.lock().unwrap().is_empty());
    shell.expect(&format!("{knot} doc get a/b --server {}", server.setup.url()), 0, "7");
    assert!(!proxy.seen.lock().unwrap().is_empty());
}
