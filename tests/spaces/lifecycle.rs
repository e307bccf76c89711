//! Failures, volumes, ports and auto-stop, seen through a server that does not host the spaces.

use serde_json::json;
use steps::spaces::{servers, template, text, user};
use support::accounts::PASSWORD;

#[test]
fn a_template_admits_a_group_by_id_and_hides_its_password() {
    let server = &servers(&[("au", "none")])[0];
    let admin = server.client();
    let group = text(&admin.post("/api/groups", &json!({"name": "team"})).expect(201).json()["group_id"]);
    let (_, ann) = user(&admin, "ann", &json!({"groups": [group]}));
    let (_, bob) = user(&admin, "bob", &json!({}));
    let job = "image: php\nauth: {username: deploy, password: s3cret}\n";
    let id = template(&admin, "php", &json!({"job": job, "volumes": "", "groups": [group]}));
    let path = format!("/api/templates/{id}");
    bob.get(&path).expect_error(404, "no such template");
    for path in ["/api/templates".to_owned(), format!("{path}/export"), format!("{path}/export?format=yaml"), path] {
        let shown = ann.get(&path).expect(200).text();
        assert!(shown.contains("deploy") && !shown.contains("s3cret"), "{path}: {shown}");
        assert!(admin.get(&path).expect(200).text().contains("s3cret"), "{path}");
    }
    let browser = ann.with_token(None);
    let headers = [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", "same-origin")];
    let form = format!("email=ann&password={}", PASSWORD.replace(' ', "+"));
    let login = browser.request("POST", "/login", &headers, Some(form.as_bytes())).expect(303);
    let cookie = login.header("set-cookie").unwrap().split(';').next().unwrap();
    let page = browser.request("GET", &format!("/templates/{id}"), &[("cookie", cookie)], None);
    let page = page.expect(200).text();
    assert!(page.contains("deploy") && !page.contains("s3cret"), "{page}");
}
