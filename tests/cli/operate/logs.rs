//! What the server's log says about requests and logins.

use std::io::Write;
use std::time::{Duration, Instant};

use serde_json::json;
use support::accounts::{PASSWORD, create_user, log_in};
use support::{Server, Setup, wait_until};

fn server_with(settings: &str) -> Server {
    Server::start(Setup { extra: format!("\n{settings}\n"), ..Setup::alone() })
}

fn lines_with(server: &Server, words: &str) -> Vec<String> {
    server.log().lines().filter(|line| line.contains(words)).map(str::to_owned).collect()
}

#[test]
fn a_reload_turns_the_log_of_requests_on() {
    let mut server = server_with("");
    let admin = server.client();
    admin.get("/api/documents/orders/before").expect(404);

    server.configure(|setup| setup.extra = "\nlog_filter = 'info,knot_server::requests=debug'\n".to_owned());
    assert_eq!(admin.post("/api/reload", &json!({})).expect(200).json()["needs_restart"], false);
    admin.with_token(Some("expired")).get("/api/documents/orders/after").expect(401);

    let [line] = &lines_with(&server, "/api/documents/orders/")[..] else { panic!("{}", server.log()) };
    assert!(["after", "client=127.0.0.1", "method=GET", "status=401"].iter().all(|part| line.contains(part)), "{line}");

    server.configure(|setup| setup.extra = "\nlog_filter = 'a=b=c'\n".to_owned());
    admin.post("/api/reload", &json!({})).expect_error(422, "log_filter");
}

#[test]
fn a_slow_request_is_logged_by_default() {
    let server = server_with("slow_request = '200ms'");
    let client = server.client();
    let mut stream = client.connect().unwrap();
    let head = client.head("PUT", "/api/documents/orders/slow", &[("content-length", "2")]);
    stream.write_all(format!("{head}\r\n{{").as_bytes()).unwrap();

    let began = Instant::now();
    wait_until("the request is slow", || began.elapsed() > Duration::from_secs(1));
    stream.write_all(b"}").unwrap();
    wait_until("it is logged", || lines_with(&server, "orders/slow").iter().any(|line| line.contains("slow request")));
}

#[test]
fn the_log_names_failed_logins_and_holds_no_secret() {
    let server = server_with("log_filter = 'debug'");
    let admin = server.client();
    create_user(&admin, "ann", &[]);
    let session = log_in(&admin, "ann");
    let secret = session.token().unwrap();

    admin.post("/api/auth", &json!({"email": "ann", "password": "last year's password"})).expect(401);
    admin.post("/api/auth", &json!({"email": PASSWORD, "password": "ann"})).expect(401);
    session.get(&format!("/api/ping?token={secret}"));
    session.get(&format!("/no/such/{secret}")).expect(404);

    let failures = lines_with(&server, "a login has failed");
    assert!(failures.len() == 2 && failures.iter().all(|line| line.contains("client=127.0.0.1")), "{failures:?}");
    assert!(failures[0].contains("ann"), "{failures:?}");
    assert_eq!(lines_with(&server, "/no/such/...").len(), 1);
    for secret in [secret, PASSWORD, "last year", admin.token().unwrap()] {
        assert_eq!(lines_with(&server, secret), [""; 0]);
    }
}

#[test]
fn a_flood_of_one_message_is_cut_short_and_hides_no_other() {
    let server = server_with("log_filter = 'info,knot_server::requests=debug'\nlog_rate = 1");
    let client = server.client();
    let began = Instant::now();
    for _ in 0..300 {
        client.get("/api/ping").expect(200);
    }
    client.post("/api/auth", &json!({"email": "ann", "password": "wrong"})).expect(401);

    let logged = lines_with(&server, "/api/ping").len() as u64;
    assert!(logged <= 61 + began.elapsed().as_secs(), "{logged}");
    assert!(!lines_with(&server, "too many log lines").is_empty());
    assert_eq!(lines_with(&server, "a login has failed").len(), 1);
}
