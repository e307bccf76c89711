//! Forms preserve input across logins and concurrent edits, without JavaScript.

use serde_json::{Value, json};
use support::accounts::PASSWORD;
use support::{Client, Reply, Server, Setup};

struct Browser {
    server: Server,
    client: Client,
    cookie: String,
}

type Form = Vec<(String, String)>;

impl Browser {
    /// Starts a server and logs in as the admin, ann.
    fn start() -> Self {
        let server = Server::start(Setup::new("n1", "au"));
        let client = server.client().with_token(None);
        let mut browser = Self { server, client, cookie: String::new() };
        let code = browser.server.setup_code();
        let fields = [("code", code.as_str()), ("username", "ann"), ("password", PASSWORD), ("again", PASSWORD)];
        browser.send("/setup", &fields.map(|(name, value)| (name.to_owned(), value.to_owned()))).expect(303);
        browser
    }

    fn get(&self, path: &str) -> Reply {
        self.client.request("GET", path, &[("cookie", &self.cookie), ("accept", "text/html")], None)
    }

    fn send(&mut self, path: &str, form: &[(String, String)]) -> Reply {
        let encoded = |text: &str| text.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>();
        let pairs = form.iter().map(|(name, value)| (name, value.replace('\n', "\r\n")));
        let body = pairs.map(|(name, value)| format!("{}={}", encoded(name), encoded(&value))).collect::<Vec<_>>();
        let headers = [
            ("content-type", "application/x-www-form-urlencoded"),
            ("sec-fetch-site", "same-origin"),
            ("accept", "text/html"),
            ("cookie", &self.cookie),
        ];
        let reply = self.client.request("POST", path, &headers, Some(body.join("&").as_bytes()));
        if let Some(cookie) = reply.header("set-cookie") {
            self.cookie = cookie.split(';').next().unwrap().to_owned();
        }
        reply
    }

    fn open(&self, path: &str, action: &str) -> Form {
        form(&self.get(path).expect(200).text(), action)
    }

    fn document(&self, path: &str) -> Value {
        self.server.client().get(&format!("/api/documents/{path}")).json()
    }
}

fn plain(text: &str) -> String {
    let named = [("&#60;", "<"), ("&#62;", ">"), ("&#34;", "\""), ("&#39;", "'"), ("&#38;", "&")];
    named.iter().fold(text.to_owned(), |text, (entity, character)| text.replace(entity, character))
}

/// Extracts the fields that a browser would submit to `action`.
fn form(page: &str, action: &str) -> Form {
    let (_, rest) = page.split_once(&format!("action=\"{action}\"")).unwrap_or_else(|| panic!("{action}: {page}"));
    let form = rest.split("</form>").next().unwrap();
    let attribute = |tag: &str, name: &str| {
        let (_, rest) = tag.split_once(&format!(" {name}=\""))?;
        Some(plain(rest.split('"').next().unwrap()))
    };
    let mut fields = Form::new();
    for part in form.split('<').skip(1) {
        let (tag, text) = part.split_once('>').unwrap();
        let Some(name) = attribute(tag, "name") else { continue };
        let is_box = tag.contains("type=\"checkbox\"") || tag.contains("type=\"radio\"");
        if tag.starts_with("textarea") {
            fields.push((name, plain(text.strip_prefix('\n').unwrap_or(text))));
        } else if tag.starts_with("input") && (!is_box || tag.contains(" checked")) {
            let usual = if is_box { "on" } else { "" };
            fields.push((name, attribute(tag, "value").unwrap_or_else(|| usual.to_owned())));
        }
    }
    fields
}

fn value<'a>(form: &'a Form, name: &str) -> &'a str {
    &form.iter().find(|(known, _)| known == name).unwrap_or_else(|| panic!("{name}: {form:?}")).1
}

fn set(form: &mut Form, name: &str, value: &str) {
    form.retain(|(known, _)| known != name);
    form.push((name.to_owned(), value.to_owned()));
}

const PLAN: &str = "/documents/global/plans/trip";

#[test]
fn a_long_document_is_saved_on_its_page() {
    let mut browser = Browser::start();
    // Near the API limit. Form encoding triples the size.
    let long = "привет ".repeat(75_000);
    browser.server.client().put("/api/documents/plans/trip", &json!({"n": 1, "text": long})).expect(201);
    let mut form = browser.open(PLAN, PLAN);
    let text = value(&form, "text").replace("\"n\": 1", "\"n\": 2");
    assert!(text.len() > 900_000);
    set(&mut form, "text", &text);
    browser.send(PLAN, &form).expect(303);
    assert_eq!(browser.document("plans/trip"), json!({"n": 2, "text": long}));
    set(&mut form, "text", &format!("{text}}}"));
    assert!(browser.send(PLAN, &form).expect(400).text().contains("привет"), "what is no JSON is still there");
}

#[test]
fn input_survives_a_login() {
    let mut browser = Browser::start();
    browser.server.client().put("/api/documents/plans/trip", &json!({"to": "Rome", "days": 3})).expect(201);
    let typed = "{\"to\": \"Bari\",\n \"days\": 3}";
    let mut editor = browser.open(PLAN, PLAN);
    set(&mut editor, "text", typed);
    let mut user = browser.open("/users/new", "/users");
    for (name, value) in [("username", "bob"), ("email", "bob@example.org"), ("password", "staple staple")] {
        set(&mut user, name, value);
    }
    let session = browser.cookie.clone();
    browser.send("/logout", &[]).expect(303);

    for (path, form, shown) in [(PLAN, &editor, "Bari"), ("/users", &user, "bob@example.org")] {
        browser.cookie.clone_from(&session);
        let page = browser.send(path, form).expect(401).text();
        assert!(page.contains(shown) && !page.contains("staple"), "{page}");
        let mut login = self::form(&page, "/login");
        set(&mut login, "email", "ann");
        set(&mut login, "password", "a wrong password");
        let mut login = self::form(&browser.send("/login", &login).expect(401).text(), "/login");
        set(&mut login, "password", PASSWORD);
        let reply = browser.send("/login", &login).expect(307);
        assert_eq!(reply.header("location"), Some(path));
        // Follow the 307 as a browser would.
        let page = browser.send(path, &login).expect(200).text();
        assert!(page.contains("logged in again") && page.contains(shown), "{page}");
        if path == PLAN {
            assert_eq!(browser.document("plans/trip"), json!({"to": "Rome", "days": 3}), "nothing is saved unasked");
            let again = self::form(&page, PLAN);
            assert_eq!(value(&again, "text"), typed);
            browser.server.client().put("/api/documents/plans/trip", &json!({"to": "Rome", "days": 4})).expect(200);
            browser.send(PLAN, &again).expect(303);
            assert_eq!(browser.document("plans/trip"), json!({"to": "Bari", "days": 4}));
        }
    }
    assert!(!browser.get("/users").text().contains("bob"), "no user is created without being asked");
}

#[test]
fn a_form_of_another_site_is_not_carried_through_a_login() {
    let browser = Browser::start();
    let headers = [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", "cross-site")];
    let reply = browser.client.request("POST", PLAN, &headers, Some(b"action=save&text=theirs"));
    assert!(!reply.expect(303).text().contains("theirs"));
}

#[test]
fn disjoint_edits_merge_and_clashes_become_conflicts() {
    let mut browser = Browser::start();
    let machine = browser.server.client();
    let path = "/api/documents/plans/trip";
    machine.put(path, &json!({"to": "Rome", "days": 3, "with": ["ann"]})).expect(201);
    let mut form = browser.open(PLAN, PLAN);
    set(&mut form, "text", r#"{"to": "Bari", "days": 3, "with": ["ann", "bob"]}"#);
    machine.put(path, &json!({"to": "Rome", "days": 5, "with": ["ann"]})).expect(200);
    assert!(browser.send(PLAN, &form).expect(303).header("location").unwrap().ends_with("done=document-merged"));
    assert_eq!(browser.document("plans/trip"), json!({"to": "Bari", "days": 5, "with": ["ann", "bob"]}));

    let mut form = browser.open(PLAN, PLAN);
    set(&mut form, "text", r#"{"to": "Pisa", "days": 6, "with": ["eve"]}"#);
    machine.put(path, &json!({"to": "Oslo", "days": 7, "with": ["ann", "bob"]})).expect(200);
    browser.send(PLAN, &form).expect(303);
    assert_eq!(browser.document("plans/trip"), json!({"to": "Pisa", "days": 6, "with": ["eve"]}));
    let page = browser.get(PLAN).text();
    for text in ["Oslo", "at <code>/to</code>", "at <code>/days</code>"] {
        assert!(page.contains(text), "{text}: {page}");
    }
    assert!(!page.contains("at <code>/with"), "only one side changed it");
}

#[test]
fn a_save_wins_against_a_delete_that_it_has_not_seen() {
    let mut browser = Browser::start();
    let machine = browser.server.client();
    machine.put("/api/documents/plans/trip", &json!({"to": "Rome", "days": 3})).expect(201);
    let mut form = browser.open(PLAN, PLAN);
    set(&mut form, "text", r#"{"to": "Bari", "days": 3}"#);
    machine.delete("/api/documents/plans/trip").expect(200);
    browser.send(PLAN, &form).expect(303);
    assert_eq!(browser.document("plans/trip"), json!({"to": "Bari", "days": 3}));
}

#[test]
fn saving_a_version_that_is_gone_needs_confirmation() {
    let mut browser = Browser::start();
    let machine = browser.server.client();
    machine.put("/api/documents/plans/trip", &json!({"to": "Rome"})).expect(201);
    let mut form = browser.open(PLAN, PLAN);
    set(&mut form, "text", r#"{"to": "Bari"}"#);
    machine.delete("/api/documents/plans/trip").expect(200);
    set(&mut form, "etag", &"0".repeat(32));
    let page = browser.send(PLAN, &form).expect(412).text();
    assert!(page.contains("cannot be merged") && page.contains("Bari"), "{page}");
    machine.get("/api/documents/plans/trip").expect(410);
    browser.send(PLAN, &self::form(&page, PLAN)).expect(303);
    assert_eq!(browser.document("plans/trip"), json!({"to": "Bari"}));
}

#[test]
fn conflicts_offer_both_values_in_every_form() {
    let mut browser = Browser::start();
    let machine = browser.server.client();
    let post = |path: &str, body: Value| machine.post(path, &body).expect(201).json();
    let group = post("/api/groups", json!({"name": "ops"}))["group_id"].clone();
    let user = post("/api/users", json!({"username": "bob", "password": PASSWORD}))["user_id"].clone();
    for (kind, id, field, theirs, mine) in [
        ("groups", group.as_str().unwrap(), "max_spaces", json!(3), "4"),
        ("users", user.as_str().unwrap(), "email", json!("theirs@example.org"), "mine@example.org"),
    ] {
        let path = format!("/{kind}/{id}");
        let mut form = browser.open(&path, &path);
        set(&mut form, field, mine);
        machine.put(&format!("/api/{kind}/{id}"), &json!({field: theirs})).expect(200);
        let page = browser.send(&path, &form).expect(412).text();
        assert!(page.contains(&format!("choice:{field}")) && page.contains(&format!("<pre>{mine}</pre>")), "{page}");
        let asked = self::form(&page, &path);
        let mut take = asked.clone();
        set(&mut take, &format!("choice:{field}"), "theirs");
        browser.send(&path, &take).expect(303);
        assert_eq!(machine.get(&format!("/api/{kind}/{id}")).json()[field], theirs);
        let mut keep = asked;
        set(&mut keep, &format!("choice:{field}"), "mine");
        browser.send(&path, &keep).expect(303);
        let held = machine.get(&format!("/api/{kind}/{id}")).json()[field].clone();
        assert_eq!(held.to_string().trim_matches('"'), mine);
    }
}

#[test]
fn input_for_a_deleted_record_is_shown() {
    let mut browser = Browser::start();
    let machine = browser.server.client();
    let made = machine.request("POST", "/api/groups", &[], Some(b"{\"name\": \"ops\"}")).expect(201).json();
    let id = made["group_id"].as_str().unwrap();
    let path = format!("/groups/{id}");
    let mut form = browser.open(&path, &path);
    set(&mut form, "name", "operators of the night");
    machine.delete(&format!("/api/groups/{id}")).expect(200);
    assert!(browser.send(&path, &form).expect(404).text().contains("operators of the night"));
}
