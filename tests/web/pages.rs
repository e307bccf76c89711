//! Tests the pages over HTTP, without a browser.

use serde_json::json;
use support::accounts::ADMINISTRATOR;
use support::{Client, Reply, START_TIMEOUT, Server, Setup, cluster, wait_for};

const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");
const SAME: (&str, &str) = ("sec-fetch-site", "same-origin");

fn start() -> (Server, Client) {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client().with_token(None);
    (server, client)
}

fn post_form(client: &Client, path: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    client.request("POST", path, &[&[FORM], headers].concat(), Some(body.as_bytes()))
}

/// Creates the admin and returns the session cookie.
fn set_up(server: &Server, client: &Client) -> String {
    let code = server.setup_code().replace('=', "%3D");
    let body = format!("code={code}&username=ann&email=&password=correct+horse&again=correct+horse");
    let reply = post_form(client, "/setup", &[SAME], &body).expect(303);
    assert_eq!(reply.header("location"), Some("/?done=welcome"));
    let cookie = reply.header("set-cookie").unwrap();
    assert!(cookie.contains("HttpOnly") && cookie.contains("Secure") && cookie.contains("SameSite=Lax"), "{cookie}");
    cookie.split(';').next().unwrap().to_owned()
}

#[test]
fn login_redirects_back_to_the_requested_page() {
    let (server, client) = start();
    set_up(&server, &client);
    for path in ["/", "/users", "/documents", "/api-tokens", "/audit", "/api-docs", "/live"] {
        let reply = client.get(path).expect(303);
        assert!(reply.header("location").unwrap().starts_with("/login"), "{path}: {reply:?}");
    }
    for (next, to) in [("/users", "/users"), ("//evil.example", "/"), ("https://evil.example", "/"), ("", "/")] {
        let body = format!("email=ann&password=correct+horse&next={next}");
        assert_eq!(post_form(&client, "/login", &[SAME], &body).expect(303).header("location"), Some(to), "{next}");
    }
}

#[test]
fn forms_of_other_sites_change_nothing() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    let login = "email=ann&password=correct+horse";
    for headers in [&[][..], &[("sec-fetch-site", "cross-site")], &[("origin", "https://evil.example")]] {
        post_form(&client, "/login", headers, login).expect(403);
        post_form(&client, "/groups", &[headers, &[("cookie", &cookie)]].concat(), "name=theirs").expect(403);
    }
    post_form(&client, "/groups", &[SAME, ("cookie", &cookie)], "name=ours").expect(303);
    let groups = client.request("GET", "/groups", &[("cookie", &cookie)], None).expect(200).text();
    assert!(groups.contains("ours") && !groups.contains("theirs"));
}

#[test]
fn links_of_the_api_reference_are_percent_encoded() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    let page = |path: &str| client.request("GET", path, &[("cookie", &cookie)], None).expect(200).text();
    assert!(page("/api-docs").contains("href=\"/api-docs/Second%20factor\""));
    assert!(page("/api-docs/Second%20factor").contains("<h1>Second factor</h1>"));
}

#[test]
fn sets_security_and_cache_headers() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    for path in ["/login", "/setup?code=x", "/", "/documents", "/users/nobody", "/no/such/page"] {
        let headers = [("cookie", cookie.as_str()), ("accept", "text/html")];
        let reply = client.request("GET", path, &headers, None);
        let policy = reply.header("content-security-policy").unwrap_or_else(|| panic!("{path}: {reply:?}"));
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        assert_eq!(reply.header("cache-control"), Some("no-store"), "{path}");
        assert_eq!(reply.header("x-content-type-options"), Some("nosniff"), "{path}");
        let text = reply.text();
        for banned in ["<style", " style=", " onclick=", "javascript:", "<script>"] {
            assert!(!text.contains(banned), "{path} holds {banned}");
        }
    }
    let page = client.get("/login").text();
    let (_, rest) = page.split_once("href=\"/static/knot.css").unwrap();
    let version = rest.split('"').next().unwrap();
    let style = client.get(&format!("/static/knot.css{version}")).expect(200);
    assert!(style.header("cache-control").unwrap().contains("immutable"));
    assert_eq!(client.get("/static/knot.css?v=old").expect(200).header("cache-control"), Some("no-cache"));
    client.get("/static/admin.token").expect(404);
}

#[test]
fn collections_count_live_documents() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    let machine = server.client();
    for path in ["documents/plans/a", "documents/plans/b", "documents/plans/c", "zones/au/documents/notes/x"] {
        machine.put(&format!("/api/{path}"), &json!({"n": 1})).expect(201);
    }
    machine.put("/api/documents/gone/a", &json!({})).expect(201);
    for path in ["documents/plans/b", "documents/gone/a"] {
        machine.delete(&format!("/api/{path}")).expect(200);
    }
    let page = client.request("GET", "/documents", &[("cookie", &cookie)], None).expect(200).text();
    for (href, count) in [("/documents/global/plans", 2), ("/documents/zone/notes", 1)] {
        let (_, row) = page.split_once(&format!("<a href=\"{href}\">")).unwrap_or_else(|| panic!("{href}: {page}"));
        assert!(row.split("</tr>").next().unwrap().contains(&format!(">{count}<")), "{row}");
    }
    assert!(!page.contains("/documents/global/gone"), "a collection without documents is none");
    let list =
        client.request("GET", "/documents/global/plans?prefix=c", &[("cookie", &cookie)], None).expect(200).text();
    assert!(list.contains("plans/c\"") && !list.contains("plans/a\""));
}

#[test]
fn standalone_server_has_no_cluster_page() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    let headers = [("cookie", cookie.as_str()), ("accept", "text/html")];
    assert!(!client.request("GET", "/", &headers, None).expect(200).text().contains("Cluster Info"));
    client.request("GET", "/cluster-info", &headers, None).expect(404);
}

const TEMPLATE: &str = "name=php&platform=container&max_uptime_unit=disabled&health_check_type=none";

fn get(client: &Client, cookie: &str, path: &str) -> Reply {
    client.request("GET", path, &[("cookie", cookie), ("accept", "text/html")], None)
}

/// Extracts the form's encoded baseline.
pub(crate) fn marks(page: &str) -> String {
    let (_, rest) = page.split_once("name=\"was\" value=\"").unwrap_or_else(|| panic!("no marks: {page}"));
    let text = rest.split('"').next().unwrap().replace("&#34;", "\"").replace("&quot;", "\"");
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

fn log_in_with(server: &Server, client: &Client, name: &str, permissions: &[u16]) -> String {
    let machine = server.client();
    let made = |path: &str, body: serde_json::Value| machine.post(path, &body).expect(201).json();
    let role = made("/api/roles", json!({"name": name, "permissions": permissions}))["role_id"].clone();
    made("/api/users", json!({"username": name, "password": "correct horse", "roles": [role]}));
    let reply = post_form(client, "/login", &[SAME], &format!("email={name}&password=correct+horse")).expect(303);
    reply.header("set-cookie").unwrap().split(';').next().unwrap().to_owned()
}

#[test]
fn editing_templates_requires_permission() {
    let (server, client) = start();
    let ann = set_up(&server, &client);
    let (user, nobody) = (log_in_with(&server, &client, "eve", &[7]), log_in_with(&server, &client, "bob", &[]));
    let job = "image:+alpine%0D%0Aports:%0D%0A++-+web%0D%0A";
    let form = |job: &str, more: &str| format!("{TEMPLATE}&active=on&job={job}{more}");
    let send = |path: &str, cookie: &str, body: &str| post_form(&client, path, &[SAME, ("cookie", cookie)], body);

    let checked = send("/templates", &ann, &form(job, "&action=check")).expect(200).text();
    assert!(checked.contains("Line 3, ports[0]: is not a valid port."), "{checked}");
    assert!(send("/templates", &ann, &form(job, "")).expect(400).text().contains("Line 3, ports[0]"));
    let rows = send("/templates", &ann, &form(job, "&ports.name=&ports.port=&ports.protocol=tcp&action=more-ports"));
    assert_eq!(rows.expect(200).text().matches("name=\"ports.port\"").count(), 2);
    assert_eq!(server.client().get("/api/templates").json()["count"], 1, "only the example is stored");
    for (cookie, status) in [(&user, 403), (&nobody, 403)] {
        send("/templates", cookie, &form("image:+alpine", "")).expect(status);
    }
    post_form(&client, "/templates", &[("cookie", &ann)], &form("image:+alpine", "")).expect(403);

    send(
        "/templates",
        &ann,
        &form("image:+alpine", "&description=one%0D%0Atwo&ports.name=Web&ports.port=80&ports.protocol=http"),
    )
    .expect(303);
    let list = get(&client, &user, "/templates").expect(200).text();
    let (_, rest) = list.rsplit_once("<a href=\"/templates/").unwrap();
    let path = format!("/templates/{}", rest.split('"').next().unwrap());
    assert!(!list.contains("New template") && get(&client, &ann, "/templates").text().contains("New template"));
    let view = get(&client, &user, &path).expect(200).text();
    assert!(view.contains("image: alpine") && !view.contains("<textarea") && !view.contains("danger"), "{view}");
    send(&path, &user, "name=mine").expect(403);
    send(&format!("{path}/delete"), &user, "").expect(403);
    get(&client, &user, "/templates/new").expect(403);
    for path in ["/templates", path.as_str(), "/templates/new", "/variables", "/zones"] {
        let refused = get(&client, &nobody, path).expect(403).text();
        assert!(!refused.contains("alpine") && !refused.contains("href=\"/templates\""), "{refused}");
    }
    get(&client, &user, "/variables").expect(403);
}

#[test]
fn forms_preserve_concurrent_changes() {
    let (server, client) = start();
    let ann = set_up(&server, &client);
    let machine = server.client();
    let made = |path: &str, body: serde_json::Value, id: &str| {
        let reply = machine.post(path, &body).expect(201).json();
        reply[id].as_str().unwrap().to_owned()
    };
    let group = made("/api/groups", json!({"name": "web"}), "group_id");
    let role = made("/api/roles", json!({"name": "Ops", "permissions": [0, 1]}), "role_id");
    let template = json!({"name": "php", "job": "image: alpine\n", "zones": ["au"]});
    let template = made("/api/templates", template, "template_id");
    let send = |path: &str, body: &str| post_form(&client, path, &[SAME, ("cookie", &ann)], body);
    let page = |path: &str| get(&client, &ann, path).expect(200).text();

    let (path, api) = (format!("/groups/{group}"), format!("/api/groups/{group}"));
    let was = marks(&page(&path));
    machine.put(&api, &json!({"max_spaces": 5})).expect(200);
    send(&path, &format!("was={was}&name=web&max_spaces=0&compute_units=7&storage_units=0")).expect(303);
    let now = machine.get(&api).json();
    assert_eq!((&now["max_spaces"], &now["compute_units"]), (&json!(5), &json!(7)));
    // A conflict prompts once. Resubmitting overwrites.
    let asked =
        send(&path, &format!("was={was}&name=web&max_spaces=9&compute_units=7&storage_units=0")).expect(412).text();
    assert!(asked.contains("Somebody else has changed max_spaces") && asked.contains("<pre>5</pre>"), "{asked}");
    assert_eq!(machine.get(&api).json()["max_spaces"], 5);
    let told = marks(&asked);
    send(&path, &format!("was={told}&name=web&max_spaces=9&compute_units=7&storage_units=0")).expect(303);
    assert_eq!(machine.get(&api).json()["max_spaces"], 9);
    send(&path, "name=web").expect(400);

    let (path, api) = (format!("/roles/{role}"), format!("/api/roles/{role}"));
    let was = marks(&page(&path));
    machine.put(&api, &json!({"permissions": [0, 1, 4]})).expect(200);
    send(&path, &format!("was={was}&name=Ops&permission=1&permission=5")).expect(303);
    let mut held: Vec<u64> = machine.get(&api).json()["permissions"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(serde_json::Value::as_u64)
        .collect();
    held.sort_unstable();
    assert_eq!(held, [1, 4, 5]);

    let (path, api) = (format!("/templates/{template}"), format!("/api/templates/{template}"));
    let was = marks(&page(&path));
    machine.put(&api, &json!({"description": "theirs", "zones": ["au", "!gb"]})).expect(200);
    let mine = format!("{TEMPLATE}&active=on&zones=au,us&job=image:+alpine%0D%0A&description=&with_ssh=on");
    send(&path, &format!("was={was}&{mine}")).expect(303);
    let now = machine.get(&api).json();
    assert_eq!(
        (&now["description"], &now["with_ssh"], &now["zones"]),
        (&json!("theirs"), &json!(true), &json!(["au", "!gb", "us"]))
    );
    let asked =
        send(&path, &format!("was={was}&{}", mine.replace("description=", "description=mine"))).expect(412).text();
    assert!(asked.contains("<pre>theirs</pre>") && asked.contains("mine</textarea>"), "{asked}");
}

#[test]
fn a_protected_value_is_on_no_page() {
    let (server, client) = start();
    let ann = set_up(&server, &client);
    let manager = log_in_with(&server, &client, "eve", &[1]);
    let send = |path: &str, cookie: &str, body: &str| post_form(&client, path, &[SAME, ("cookie", cookie)], body);
    send("/variables", &ann, "name=secret&value=s3cret&protected=on").expect(303);
    send("/variables", &ann, "name=registry&value=r.example&zones=").expect(303);
    send("/variables", &ann, "name=a+b&value=x").expect(400);
    let list = get(&client, &ann, "/variables").expect(200).text();
    assert!(list.contains("secret") && !list.contains("s3cret") && !list.contains("r.example"), "{list}");
    let (before, _) = list.split_once("\">secret</a>").unwrap();
    let path = before.rsplit_once("<a href=\"").unwrap().1.to_owned();
    let page = get(&client, &ann, &path).expect(200).text();
    assert!(page.contains("This value is protected") && !page.contains("s3cret"), "{page}");
    // A blank keeps the value and its protection.
    let was = marks(&page);
    let asked = send(&path, &ann, &format!("was={was}&name=secret&value=")).expect(400).text();
    assert!(asked.contains("to remove protection") && !asked.contains("s3cret"), "{asked}");
    send(&path, &ann, &format!("was={was}&name=secret2&value=&protected=on")).expect(303);

    let job = "image:+$%7B%7B+.var.registry+%7D%7D/php%0Aenvironment:%0A++-+S%3D$%7B%7B+.var.secret2+%7D%7D%0A++-+U%3D$%7B%7B+.user.username+%7D%7D%0A";
    let form = format!("{TEMPLATE}&job={job}&action=preview");
    let preview = send("/templates", &ann, &form).expect(200).text();
    assert!(
        preview.contains("r.example/php") && preview.contains("S=hidden") && preview.contains("U=ann"),
        "{preview}"
    );
    assert!(!preview.contains("s3cret"));
    let preview = send("/templates", &manager, &form).expect(200).text();
    assert!(preview.contains("hidden/php") && !preview.contains("r.example"), "{preview}");
}

#[test]
fn servers_in_sync_show_current_document_counts() {
    let servers = cluster::start(Setup::cluster(&["au", "au", "gb"]));
    let (machine, client) = (servers[0].client(), servers[0].client().with_token(None));
    let viewer = log_in_with(&servers[0], &client, "eve", &[12]);
    let rows: String = (0..50).map(|id| format!("{{\"id\":{id}}}\n")).collect();
    for path in ["/api/documents/things", "/api/zones/au/documents/things"] {
        machine.request("POST", path, &[], Some(rows.as_bytes())).expect(200);
    }
    wait_for("the counts are current", START_TIMEOUT, || {
        let scopes = cluster::scopes(&machine)?;
        let global = scopes["global"]["documents"].as_u64()?;
        let all = global + scopes["zone:au"]["documents"].as_u64()?;
        let page = get(&client, &viewer, "/cluster-info").text();
        let row = |name: &str| page.split("<tr").find(|row| row.contains(&format!("data-server=\"{name}\"")));
        let other_zone = format!(">{global} <span class=\"faint\">(global)</span></td>");
        (row("n1")?.contains(&format!(">{all}</td>")) && row("n2")?.contains(&other_zone)).then_some(())
    });
}

#[test]
fn readmission_requires_cluster_management() {
    let server = Server::start(Setup::cluster(&["au"]).remove(0));
    let client = server.client().with_token(None);
    let ann = set_up(&server, &client);
    let viewer = log_in_with(&server, &client, "eve", &[12]);
    let send = |path: &str, cookie: &str, body: &str| post_form(&client, path, &[SAME, ("cookie", cookie)], body);
    // An unknown server is named by its id.
    let id = "5a".repeat(16);
    let evict = json!({"id": id, "reason": "stolen"}).to_string();
    server.client().request("POST", "/api/cluster/evict", &[], Some(evict.as_bytes())).expect(200);
    let path = format!("/cluster-info/{id}");
    let overview = get(&client, &ann, "/cluster-info").expect(200).text();
    assert!(overview.contains("stolen") && overview.contains(&format!("{path}#h-readmit")), "{overview}");
    assert!(get(&client, &viewer, "/cluster-info").expect(200).text().contains("stolen"));
    assert!(get(&client, &ann, &path).expect(200).text().contains("/readmit\""));
    assert!(!get(&client, &viewer, &path).expect(200).text().contains("<form method=\"post\" action=\"/cluster-info"));
    send(&format!("{path}/readmit"), &viewer, &format!("name={id}")).expect(403);
    post_form(&client, &format!("{path}/readmit"), &[("cookie", &ann)], &format!("name={id}")).expect(403);
    assert!(send(&format!("{path}/readmit"), &ann, "name=other").expect(400).text().contains("name does not match"));
    send(&format!("{path}/explode"), &ann, &format!("name={id}")).expect(404);
    send(&format!("{path}/readmit"), &ann, &format!("name={id}")).expect(303);
    get(&client, &ann, &path).expect(404);
    let me = server.client().get("/api/cluster/status").json();
    let own = format!("/cluster-info/{}/evict", me["id"].as_str().unwrap());
    send(&own, &ann, &format!("name={}", me["name"].as_str().unwrap())).expect(409);
}

#[test]
fn stored_tokens_can_be_revealed() {
    let mut setup = Setup::new("n1", "au");
    setup.extra += "\n[server.accounts]\nreveal_tokens = true\n";
    let server = Server::start(setup);
    let client = server.client().with_token(None);
    let cookie = set_up(&server, &client);
    let headers = [SAME, ("cookie", cookie.as_str())];
    let form = client.request("GET", "/api-tokens/new", &headers, None).expect(200).text();
    assert!(form.contains("autocomplete=\"current-password\""), "{form}");
    let secret = |page: &str| {
        let (_, rest) = page.split_once("<code id=\"token\" data-copy=\"token\">").unwrap_or_else(|| panic!("{page}"));
        rest.split('<').next().unwrap().to_owned()
    };
    let made = post_form(&client, "/api-tokens", &headers, "name=kept&password=correct+horse").expect(201).text();
    assert!(made.contains("data-copy=\"token\"") && made.contains("stored encrypted"));
    let (_, rest) = made.split_once("action=\"/api-tokens/").unwrap();
    let (id, _) = rest.split_once("/reveal\"").unwrap();
    let path = format!("/api-tokens/{id}/reveal");
    let shown = post_form(&client, &path, &headers, "password=correct+horse").expect(200).text();
    assert_eq!(secret(&shown), secret(&made));
    let wrong = post_form(&client, &path, &headers, "password=wrong+horse").expect(401).text();
    assert!(wrong.contains("Wrong name or password") && !wrong.contains(&secret(&made)));
    let once = post_form(&client, "/api-tokens", &headers, "name=once&password=").expect(201).text();
    assert!(once.contains("will not be shown again"));
}

#[test]
fn history_links_to_diffs() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    let machine = server.client();
    machine.put("/api/documents/plans/a", &json!({"name": "Ann", "old": 1})).expect(201);
    machine.put("/api/documents/plans/a", &json!({"name": "<b>Anne</b>", "new": 2})).expect(200);
    let page = |path: &str| client.request("GET", path, &[("cookie", &cookie)], None);
    let document = page("/documents/global/plans/a").expect(200).text();
    let (_, rest) = document.split_once("href=\"/documents/global/plans/a?from=").unwrap();
    let link = rest.split('"').next().unwrap().replace("&amp;", "&").replace("&#38;", "&");
    let shown = page(&format!("/documents/global/plans/a?from={link}")).expect(200).text();
    for (member, word) in [("/name", "changed"), ("/old", "removed"), ("/new", "added")] {
        let (_, row) = shown.split_once(&format!("<code>{member}</code>")).unwrap_or_else(|| panic!("{shown}"));
        assert!(row.split("</tr>").next().unwrap().contains(&format!(">{word}<")), "{member}: {shown}");
    }
    assert!(!shown.contains("<b>Anne"));
    let (_, first) = link.split_once("to=").unwrap();
    let made = page(&format!("/documents/global/plans/a?from=start&to={first}")).expect(200).text();
    assert!(made.contains("The document did not exist yet."), "{made}");
    page("/documents/global/plans/a?from=start&to=ffffffff").expect(404);
    page("/documents/global/knot.passwords/a?from=start&to=ffff").expect(403);
}

#[test]
fn reloading_an_action_redirects_to_its_page() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    for (path, page) in [
        ("/spaces/0a/start", "/spaces/0a"),
        ("/users/0a/delete", "/users/0a"),
        ("/api-tokens/0a/revoke", "/api-tokens"),
        ("/profile/password", "/profile"),
        ("/logout", "/"),
    ] {
        assert_eq!(get(&client, &cookie, path).expect(303).header("location"), Some(page), "{path}");
    }
    let long = format!("/users?text={}", "a".repeat(9_000));
    for (path, status) in [(long.as_str(), 414), ("/documents/global/plans/%zz", 400), ("/none", 404)] {
        let page = get(&client, &cookie, path).expect(status).text();
        assert!(page.starts_with("<!doctype html>"), "{path}: {page}");
    }
}

#[test]
fn lists_sort_and_paginate() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    let machine = server.client();
    for at in 0..250 {
        let body = json!({"name": format!("group {at:03}"), "max_spaces": 1_000 - at});
        machine.post("/api/groups", &body).expect(201);
    }
    let names = |path: &str| {
        let page = get(&client, &cookie, path).expect(200).text();
        let rows = page.split("<a href=\"/groups/").skip(1).filter_map(|row| row.split_once('>'));
        rows.map(|(_, row)| row.split('<').next().unwrap().to_owned())
            .filter(|name| name.starts_with("group"))
            .collect()
    };
    let pages: Vec<Vec<String>> = ["/groups", "/groups?page=2", "/groups?page=3"].into_iter().map(names).collect();
    assert_eq!(pages.concat(), (0..250).map(|at| format!("group {at:03}")).collect::<Vec<_>>());
    assert_eq!(names("/groups?sort=spaces")[0], "group 249");
    assert_eq!(names("/groups?text=GROUP+01&sort=-name")[0], "group 019");
    assert!(get(&client, &cookie, "/groups?text=group+01").text().contains("value=\"group 01\""));
}

#[test]
fn login_page_explains_initial_setup() {
    let (server, client) = start();
    assert!(client.get("/login").expect(200).text().contains("setup link"));
    set_up(&server, &client);
    assert!(!client.get("/login").expect(200).text().contains("setup link"));
}

/// Safari drops `Secure` cookies over plain HTTP, even on loopback.
#[test]
fn loopback_login_works_without_secure_cookies() {
    let (server, client) = start();
    set_up(&server, &client);
    let login = "email=ann&password=correct+horse";
    let origin = server.setup.url();
    let reply = post_form(&client, "/login", &[SAME, ("origin", &origin)], login).expect(303);
    let cookies = reply.headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case("set-cookie"));
    let kept: Vec<&str> =
        cookies.map(|(_, cookie)| cookie.as_str()).filter(|cookie| !cookie.contains("Secure")).collect();
    assert!(kept.len() == 1 && kept[0].contains("HttpOnly"), "{reply:?}");
    let cookie = kept[0].split(';').next().unwrap();
    get(&client, cookie, "/profile").expect(200);
    // The fallback cookie is never set over TLS or for remote hosts.
    let reply = post_form(&client, "/login", &[SAME, ("origin", "https://knot.example")], login).expect(303);
    assert!(reply.headers.iter().all(|(_, value)| !value.starts_with("knot-loopback")), "{reply:?}");
}

#[test]
fn failed_start_still_reports_space_creation() {
    let (server, client) = start();
    let cookie = set_up(&server, &client);
    let template =
        json!({"name": "php", "platform": "docker", "job": "image: alpine", "active": true, "zones": ["au"]});
    let made = server.client().post("/api/templates", &template).expect(201);
    let id = made.json()["template_id"].as_str().unwrap().to_owned();
    let body = format!("template={id}&name=web&zone=au&start=on");
    let reply = post_form(&client, "/spaces", &[SAME, ("cookie", &cookie)], &body);
    // The space starts if this machine has a runtime.
    if reply.status != 303 {
        let page = reply.text();
        assert!(page.contains("The space was created.") && !page.contains("Nothing was changed"), "{page}");
    }
    assert!(get(&client, &cookie, "/spaces").text().contains(">web</a>"));
}

#[test]
fn a_stopped_space_is_on_its_owners_dashboard_and_has_no_notice_of_a_start() {
    let (server, client) = start();
    let ann = set_up(&server, &client);
    let eve = log_in_with(&server, &client, "eve", &[7]);
    let example = server.client().get("/api/templates").json()["templates"][0]["template_id"].take();
    let form = format!("template={}&name=web&zone=au", example.as_str().unwrap());
    let created = post_form(&client, "/spaces", &[SAME, ("cookie", &eve)], &form).expect(303);
    let path = created.header("location").unwrap().strip_suffix("?done=space-created").unwrap();
    assert!(get(&client, &eve, "/").text().contains("aria-label=\"Start web\""));
    assert!(!get(&client, &ann, "/").text().contains("data-space="), "a manager's dashboard lists only their spaces");
    for done in ["space-started", "space-stopped"] {
        assert!(!get(&client, &eve, &format!("{path}?done={done}")).expect(200).text().contains("The space is"));
    }
    for (back, to) in [("dashboard", "/"), ("list", "/spaces"), ("//other", &format!("{path}?done=space-stopped"))] {
        let reply = post_form(&client, &format!("{path}/stop?back={back}"), &[SAME, ("cookie", &eve)], "").expect(303);
        assert_eq!(reply.header("location"), Some(to));
    }
    let [terminal, other] = [&format!("{path}/terminal"), path].map(|page| get(&client, &eve, page).expect(200));
    assert_eq!(terminal.header("content-security-policy"), other.header("content-security-policy"));
}

#[test]
fn conflicts_are_counted_and_listed_also_after_a_restart() {
    let mut servers = support::cluster::start(Setup::cluster(&["au", "gb"]));
    let path = "/api/documents/plans/trip";
    servers[0].client().put(path, &json!({"to": "Rome"})).expect(201);
    servers[0].client().put("/api/documents/plans/other", &json!({"to": "Rome"})).expect(201);
    support::cluster::wait_until_equal(&servers, std::time::Duration::from_secs(60));
    servers[1].stop();
    servers[0].client().put(path, &json!({"to": "Bari"})).expect(200);
    servers[0].stop();
    servers[1].restart();
    servers[1].client().put(path, &json!({"to": "Oslo"})).expect(200);
    servers[0].restart();
    support::cluster::wait_until_equal(&servers, std::time::Duration::from_secs(60));
    let machine = servers[0].client();
    let body = json!({"username": "ann", "password": "correct horse", "roles": [ADMINISTRATOR]}).to_string();
    machine.request("POST", "/api/users", &[], Some(body.as_bytes())).expect(201);
    let listed = |server: &Server| {
        let client = server.client().with_token(None);
        let login = post_form(&client, "/login", &[SAME], "email=ann&password=correct+horse").expect(303);
        let cookie = login.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
        support::wait_for("the conflict is listed", std::time::Duration::from_secs(60), || {
            let page = get(&client, &cookie, "/conflicts").expect(200).text();
            (page.contains(">trip</a>") && !page.contains("still scanning")).then_some(())
        });
        let list = get(&client, &cookie, "/documents/global/plans").expect(200).text();
        assert_eq!(list.matches(">conflict</span>").count(), 1, "{list}");
        assert!(list.contains("class=\"count\">1<"), "{list}");
        let metrics = server.client().get("/metrics").expect(200).text();
        assert!(metrics.contains("\nknot_conflicts 1\n"), "{metrics}");
        cookie
    };
    listed(&servers[0]);
    servers[0].stop();
    servers[0].restart();
    let cookie = listed(&servers[0]);
    servers[0].client().put(path, &json!({"to": "Rome"})).expect(200);
    support::wait_for("the conflict is over", std::time::Duration::from_secs(60), || {
        let page = get(&servers[0].client().with_token(None), &cookie, "/conflicts").expect(200).text();
        page.contains("No conflicts.").then_some(())
    });
}

#[test]
fn the_page_resolves_each_conflict_of_a_removed_value_on_its_own() {
    let mut servers = support::cluster::start(Setup::cluster(&["au", "gb"]));
    let path = "/api/documents/plans/trip";
    let plan = |n: u8| json!({"car": {"n": n}, "stops": [{"id": 1, "n": n}, {"id": 2, "n": n}]});
    servers[0].client().put(path, &plan(0)).expect(201);
    support::cluster::wait_until_equal(&servers, std::time::Duration::from_secs(60));
    servers[1].stop();
    servers[0].client().put(path, &json!({"stops": []})).expect(200);
    servers[0].stop();
    servers[1].restart();
    servers[1].client().put(path, &plan(1)).expect(200);
    servers[0].restart();
    support::cluster::wait_until_equal(&servers, std::time::Duration::from_secs(60));
    let (machine, client) = (servers[0].client(), servers[0].client().with_token(None));
    let body = json!({"username": "ann", "password": "correct horse", "roles": [ADMINISTRATOR]}).to_string();
    machine.request("POST", "/api/users", &[], Some(body.as_bytes())).expect(201);
    let login = post_form(&client, "/login", &[SAME], "email=ann&password=correct+horse").expect(303);
    let cookie = login.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let page = "/documents/global/plans/trip";
    assert_eq!(get(&client, &cookie, page).expect(200).text().matches("Keep it removed").count(), 3);

    for (choice, left) in [("/stops/-&conflict=1&index=1", 2), ("/stops/-&conflict=0&index=0", 1), ("/car&index=1", 0)]
    {
        let etag = machine.get(path).header("etag").unwrap().trim_matches('"').to_owned();
        let form = format!("action=pick&etag={etag}&pointer={choice}");
        post_form(&client, page, &[SAME, ("cookie", &cookie)], &form).expect(303);
        assert_eq!(machine.get(&format!("{path}?conflicts=true")).json()["conflicts"].as_array().unwrap().len(), left);
    }
    assert_eq!(machine.get(path).json(), json!({"car": {"n": 1}, "stops": [{"id": 2, "n": 1}]}));
}
