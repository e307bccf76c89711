//! Causal tokens under load, and while a server waits in vain.

use serde_json::json;
use steps::causal::{FORM, create_and_log_in, get, missed_by, send, start, token};
use steps::operate::Shell;
use support::{START_TIMEOUT, Server, Setup, wait_for};

#[test]
fn no_read_is_stale_behind_a_round_robin_balancer() {
    let servers = start(["au"; 3], "1h");
    let login = create_and_log_in(&servers[0].client());
    let session = login.json()["token"].as_str().unwrap().to_owned();
    let mut balancer = servers.iter().map(|server| server.client().with_token(Some(&session))).cycle().skip(1);
    let created = send(&balancer.next().unwrap(), "POST", "/api/tokens", &token(&login), &json!({"name": "app"}));
    let (mut causal, api_token) = (token(&created), created.json()["token"].as_str().unwrap().to_owned());
    let mut next = || balancer.next().unwrap().with_token(Some(&api_token));
    for round in 0..300 {
        let (path, value) = (format!("/api/documents/c/{}", round % 40), json!({"round": round}));
        causal = token(&send(&next(), "PUT", &path, &causal, &value));
        assert_eq!(get(&next(), &path, &causal).expect(200).json(), value);
    }
}

#[test]
fn pages_keep_the_token_in_a_cookie_until_they_wait_in_vain() {
    let [mut a, mut b] = start(["au"; 2], "1h");
    let saved = missed_by(&mut b, &mut a, |a| a.client().request("POST", "/groups", &FORM, Some(b"name=ours")));
    let cookie = saved.header("set-cookie").unwrap().split(';').next().unwrap();
    let open =
        |more: &[(&str, &str)]| b.client().request("GET", "/groups", &[more, &[("cookie", cookie)]].concat(), None);
    assert_eq!(open(&[("hx-request", "true")]).expect(503).header("set-cookie"), None);
    let page = open(&[]).expect(503);
    assert!(page.text().contains("Reload to continue"), "{}", page.text());
    assert!(page.header("set-cookie").unwrap().starts_with("knot-causal=;"), "{:?}", page.headers);

    a.restart();
    let page = wait_for("the write arrives", START_TIMEOUT, || Some(open(&[])).filter(|page| page.status != 503));
    assert!(page.text().contains("ours"), "{}", page.text());
}

#[test]
fn the_cli_keeps_its_token_between_commands() {
    let [mut a, mut b] = start(["au"; 2], "1h");
    let (shell, admin) = (Shell::new(), a.setup.token.clone().unwrap());
    let knot = format!("KNOT_TOKEN={admin} KNOT_SERVER={},{} knot", b.setup.url(), a.setup.url());
    missed_by(&mut b, &mut a, |_| shell.run(&format!("{knot} doc put c/k {{}}")));
    shell.expect(&format!("{knot} doc get c/k"), 1, "run the command again");
    shell.expect(&format!("{knot} doc list c"), 0, "");

    // A server that the user names on its own is waited for too, and then used with a warning.
    let at = |server: &Server| format!("KNOT_TOKEN={admin} KNOT_SERVER={} knot", server.setup.url());
    let at_b = at(&b);
    a.restart();
    missed_by(&mut a, &mut b, |_| shell.run(&format!("{at_b} doc put c/alone {{}}")));
    shell.expect(&format!("{} doc list c", at(&a)), 0, "lacks your latest writes");
    b.restart();

    for home in ["HOME=", "HOME=/dev/null"] {
        shell.run(&format!("{home} {knot} doc put c/homeless {{}}"));
    }

    // Another installation takes over the URL.
    shell.run(&format!("{knot} doc put c/before {{}}"));
    b.kill();
    let _other = Server::start(Setup { cluster: None, ..b.setup.clone() });
    shell.expect(&format!("{knot} doc put c/before {{}}"), 0, "created");
}
