//! The button that restores a version on the document page.

use serde_json::json;
use steps::grants::User;
use steps::revert::{path, user};
use support::accounts::standalone;
use support::{Client, Reply};

const PAGE: &str = "/documents/global/c/a";

/// The bodies that the page's Restore buttons send, newest version first.
fn buttons(client: &Client) -> Vec<String> {
    let page = client.get(PAGE).expect(200).text();
    let form = page.split("<form id=\"restore\"").nth(1).unwrap_or_default().split("</form>").next().unwrap();
    let field = |input: &str| input.split('"').step_by(2).take(2).collect::<Vec<_>>().join("=");
    let hidden = form.split(" name=\"").skip(1).map(field).collect::<Vec<_>>().join("&");
    page.split("<button form=\"restore\" name=\"").skip(1).map(|button| format!("{hidden}&{}", field(button))).collect()
}

/// As a browser on a page of `site` does.
fn press(client: &Client, site: &str, body: &str) -> Reply {
    let cookie = format!("__Host-knot={}", client.token().unwrap());
    let headers =
        [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", site), ("cookie", &cookie)];
    client.with_token(None).request("POST", PAGE, &headers, Some(body.as_bytes()))
}

#[test]
fn the_page_restores_a_version_as_it_would_save_it() {
    let server = standalone();
    let (admin, ann) = (server.client(), user(&server, "ann"));
    let reader = User::new(&admin, "reader", &[], &["read c"]).client;
    let value = || admin.get(&path("a")).json();
    admin.put(&path("a"), &json!({"n": 1})).expect(201);
    admin.put(&path("a"), &json!({"n": 2})).expect(200);
    let stale = buttons(&ann).remove(0);
    admin.put(&path("a?ttl=1h"), &json!({"n": 3})).expect(200);
    let [_, first] = buttons(&ann).try_into().unwrap();
    assert!(buttons(&reader).is_empty());

    assert!(press(&ann, "same-origin", &stale).expect(412).text().contains("changed since you opened"));
    press(&ann, "cross-site", &first).expect(403);
    press(&reader, "same-origin", &first).expect(403);
    press(&ann, "same-origin", &format!("action=restore&version={}", "0".repeat(64))).expect(404);
    press(&ann, "same-origin", "action=restore").expect(400);
    assert_eq!(value(), json!({"n": 3}));

    press(&ann, "same-origin", &first).expect(303);
    assert_eq!(value(), json!({"n": 1}));
    assert!(admin.get(&path("a")).header("knot-expires-in").is_some());
    assert_eq!(admin.get(&path("a/history?limit=1")).json()["data"][0]["editor_name"], "ann");
    assert_eq!(admin.get("/api/audit-logs").text().matches("changed the document c/a").count(), 1);

    let stale = buttons(&ann).remove(0);
    admin.delete(&path("a")).expect(200);
    press(&ann, "same-origin", &stale).expect(412);
    let [_, third, _, _] = buttons(&ann).try_into().unwrap();
    press(&ann, "same-origin", &third).expect(303);
    assert_eq!(value(), json!({"n": 3}));
}
