//! What the dashboard leads with, and which documents it counts.

use serde_json::json;
use steps::grants::{User, fill};
use support::{Client, Server, Setup, cluster};

const USE_SPACES: u16 = 7;
const READ_DOCUMENTS: u16 = 1001;

fn dashboard(client: &Client) -> String {
    client.get("/").expect(200).text()
}

/// The headings of the page's cards, from the top.
fn headings(page: &str) -> Vec<&str> {
    let starts = page.split("<h2 ").skip(1);
    starts.map(|start| start.split(['>', '<']).nth(1).unwrap()).collect()
}

#[test]
fn the_documents_lead_while_the_cluster_has_no_spaces() {
    let server = Server::start(Setup::new("n0", "au"));
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[USE_SPACES, READ_DOCUMENTS], &[]);
    let bob = User::new(&admin, "bob", &[READ_DOCUMENTS], &[]);
    let eve = User::new(&admin, "eve", &[USE_SPACES], &[]);
    let documents_first = ["Documents", "This server", "Your account", "Your spaces"];
    let spaces_first = ["Your spaces", "This server", "Your account"];
    assert_eq!(headings(&dashboard(&ann.client)), documents_first);
    assert_eq!(headings(&dashboard(&eve.client)), spaces_first, "eve may read no documents");

    let template = json!({"name": "php", "platform": "docker", "job": "image: alpine", "active": true});
    let template_id = admin.post("/api/templates", &template).expect(201).json()["template_id"].take();
    let space = json!({"name": "web", "template_id": template_id, "user_id": eve.id});
    let space_id = admin.post("/api/spaces", &space).expect(201).json()["space_id"].take();
    assert_eq!(headings(&dashboard(&ann.client)), spaces_first);
    assert_eq!(headings(&dashboard(&bob.client))[0], "Documents", "bob cannot have spaces");

    admin.request("DELETE", &format!("/api/spaces/{}", space_id.as_str().unwrap()), &[], None).expect(200);
    assert_eq!(headings(&dashboard(&ann.client)), documents_first);
}

#[test]
fn the_counts_leave_out_the_documents_of_the_system() {
    let server = Server::start(Setup::new("n0", "au"));
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[READ_DOCUMENTS], &[]);
    let page = dashboard(&ann.client);
    assert!(page.contains("No documents yet.") && page.contains("<dt>Documents</dt><dd>0</dd>"), "{page}");

    fill(&admin, &["plans/a", "todos/a", "todos/b"]);
    admin.put("/api/zones/au/documents/sensors/a", &json!({})).expect(201);
    for page in [dashboard(&ann.client), dashboard(&admin)] {
        assert!(page.contains("4 documents in 3 collections"), "{page}");
        assert!(page.contains("<dt>Documents</dt><dd>4</dd>"), "{page}");
        assert!(!page.contains("href=\"/documents/global/knot."), "{page}");

        let links = ["global/todos", "global/plans", "zone/sensors"];
        let positions = links.map(|link| page.find(&format!("href=\"/documents/{link}\"")).unwrap());
        assert!(positions.is_sorted(), "the largest collection comes first: {page}");
    }

    // The API still counts the records of ann and of her role.
    let scopes = cluster::scopes(&admin).unwrap();
    assert!(scopes["global"]["documents"].as_u64().unwrap() > 3, "{scopes:?}");
}

#[test]
fn a_user_with_grants_sees_only_the_granted_documents() {
    let server = Server::start(Setup::new("n0", "au"));
    let admin = server.client();
    fill(&admin, &["salaries/a", "todos/ann:1", "todos/bob:1"]);
    let ann = User::new(&admin, "ann", &[], &["read todos ann:"]);

    let page = dashboard(&ann.client);
    assert!(page.contains("1 document in 1 collection") && page.contains("/documents/global/todos"), "{page}");
    assert!(!page.contains("salaries") && !page.contains("New document"), "{page}");
}
