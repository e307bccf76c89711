//! Several URLs in `--server`, and one login for all.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::json;
use steps::operate::Shell;
use support::accounts::ADMINISTRATOR;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_equal};
use support::{Server, Setup};

#[test]
fn one_login_works_on_all_servers_and_survives_failures() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au", "gb"]));
    let ann = json!({"username": "ann", "password": "correct horse battery", "roles": [ADMINISTRATOR]});
    servers[0].client().post("/api/users", &ann).expect(201);
    let urls: Vec<String> = servers.iter().map(|server| server.setup.url()).collect();
    let (shell, knot) = (Shell::new(), format!("KNOT_SERVER='{}' knot", urls.join(", ")));
    shell.run(&format!("echo correct horse battery | knot login ann --server {}", urls[0]));
    wait_until_equal(&servers, SPREAD_TIMEOUT);
    shell.run(&format!("knot status --server {}", urls[1]));
    shell.run(&format!("{knot} doc put c/zoned {{}} --zone gb"));
    shell.expect(&format!("{knot} cluster leave"), 2, "single URL");

    servers[0].kill();
    servers[1].signal("STOP");
    shell.expect(&format!("{knot} doc put c/k {{}}"), 0, "skipping");
    servers[2].client().get("/api/documents/c/k").expect(200);
    servers[1].kill();
    shell.run(&format!("{knot} logout"));
    assert_eq!(shell.run("cat .config/knot/sessions.json"), "{}");
    servers[2].kill();
    shell.expect(&format!("{knot} ping"), 3, "cannot reach");
}

/// A server that is ready, and gives `response` to the next request.
fn failing(response: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for response in ["HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", response] {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    url
}

#[test]
fn reads_are_repeated_and_writes_that_were_sent_are_not() {
    let server = Server::start(Setup::new("n1", "au"));
    server.client().put("/api/documents/c/k", &json!({"city": "Perth"})).expect(201);
    let shell = Shell::on(&server);
    let unavailable = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";
    for (response, code, words) in [("", 3, "may have been applied"), (unavailable, 1, "503")] {
        let command = |verb| format!("knot doc {verb} c/k --server {},{}", failing(response), server.setup.url());
        shell.expect(&command("delete"), code, words);
        shell.expect(&command("get"), 0, "Perth");
    }
}
