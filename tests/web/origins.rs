//! Requests from the scripts of other origins. `tests/gate/browser/origins.mjs` makes them in a real browser.

use serde_json::json;
use support::accounts::ADMINISTRATOR;
use support::{Client, Reply, Server, Setup};

const APP: &str = "https://app.example.com";
const DOCUMENT: &str = "/api/documents/things/a";
const LOGIN: &[u8] = br#"{"email": "ann", "password": "correct horse battery"}"#;

fn start(origins: &str) -> Server {
    let mut setup = Setup::new("n1", "au");
    setup.variables.push(("KNOT_CORS_ORIGINS", origins.to_owned()));
    let server = Server::start(setup);
    let ann = json!({"username": "ann", "email": "ann@example.org", "password": "correct horse battery", "roles": [ADMINISTRATOR]});
    server.client().post("/api/users", &ann).expect(201);
    server
}

fn from(
    origin: &str,
    client: &Client,
    (method, path): (&str, &str),
    body: Option<&[u8]>,
    more: &[(&str, &str)],
) -> Reply {
    client.request(method, path, &[&[("Origin", origin), ("Sec-Fetch-Site", "cross-site")], more].concat(), body)
}

fn allowed(reply: &Reply) -> Option<&str> {
    assert_eq!(reply.header("access-control-allow-credentials"), None);
    reply.header("access-control-allow-origin")
}

#[test]
fn only_a_listed_origin_may_read_answers_of_the_api() {
    let server = start("http://localhost:5173,HTTPS://App.example.com:443/");
    let (client, nobody) = (server.client(), server.client().with_token(None));
    let asks = [("Access-Control-Request-Method", "PUT"), ("Access-Control-Request-Headers", "authorization")];
    for (origin, expected) in [(APP, Some(APP)), ("https://app.example.com.test", None), ("null", None)] {
        assert_eq!(allowed(&from(origin, &nobody, ("OPTIONS", DOCUMENT), None, &asks)), expected);
        assert_eq!(allowed(&from(origin, &client, ("PUT", DOCUMENT), Some(b"{}"), &[])), expected);
        assert_eq!(allowed(&from(origin, &nobody, ("GET", DOCUMENT), None, &[]).expect(401)), expected);
        assert_eq!(allowed(&from(origin, &nobody, ("GET", "/login"), None, &[])), None);
        from(origin, &nobody, ("POST", "/api/auth"), Some(LOGIN), &[]).expect(if expected.is_some() {
            200
        } else {
            403
        });
    }
}

#[test]
fn a_listed_origin_neither_uses_nor_sets_the_cookie() {
    let server = start("*");
    let nobody = server.client().with_token(None);
    let own = [("Origin", &*server.setup.url()), ("Sec-Fetch-Site", "same-origin")];
    let login = nobody.request("POST", "/api/auth", &own, Some(LOGIN)).expect(200);
    let cookie = [("Cookie", login.header("set-cookie").unwrap().split(';').next().unwrap())];
    nobody.request("PUT", DOCUMENT, &[&own[..], &cookie].concat(), Some(b"{}")).expect(201);
    from(APP, &nobody, ("GET", DOCUMENT), None, &cookie).expect(401);
    from(APP, &nobody, ("DELETE", DOCUMENT), None, &cookie).expect(401);
    assert_eq!(from(APP, &nobody, ("POST", "/api/auth"), Some(LOGIN), &cookie).expect(200).header("set-cookie"), None);
    nobody.request("GET", DOCUMENT, &cookie, None).expect(200);
}

#[test]
fn a_reload_says_that_other_origins_need_a_restart() {
    let server = Server::start(Setup::new("n1", "au"));
    assert_eq!(allowed(&from(APP, &server.client(), ("GET", DOCUMENT), None, &[])), None);
    let config = std::fs::read_to_string(server.config()).unwrap();
    std::fs::write(server.config(), config.replace("[server]\n", "[server]\ncors_origins = [\"*\"]\n")).unwrap();
    server.signal("HUP");
    support::wait_for("the warning", support::START_TIMEOUT, || server.log().contains("need a restart").then_some(()));
}
