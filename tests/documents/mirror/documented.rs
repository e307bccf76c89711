//! The examples of `docs/develop/client.md`.

use knot_client::{Collection, Error, Field, KeyedDocument, Mirror, Query};
use serde_json::json;
use steps::mirror::PATIENCE;
use support::{Server, Setup};

use super::{client, run};

async fn next_todos(todos: &Collection, owner: &str) -> Result<Vec<KeyedDocument>, Error> {
    let open = Query::new().matching(Field::new("owner").eq(owner)).matching(!Field::new("done").eq(true));
    println!("{} are open", todos.count(&open).await?);
    todos.find(&open).order_by(Field::new("due").ascending()).fields([Field::new("title")]).first(10).await
}

async fn follow_flags(flags: &Collection) -> Result<(), Box<dyn std::error::Error>> {
    let mut enabled: Mirror = flags.mirror(&Query::new().matching(Field::new("on").eq(true))).await?;
    while enabled.view()?.get("beta").is_none() {
        enabled.changed().await?;
    }
    Ok(())
}

#[test]
fn the_examples_of_queries_and_mirrors_run() {
    for section in ["## Queries", "## Mirrors"] {
        let text = include_str!("../../../docs/develop/client.md").split_once(section).unwrap().1;
        let example = text.split("```").nth(1).unwrap().strip_prefix("rust").unwrap();
        assert!(include_str!("documented.rs").contains(example), "{example}");
    }
    let server = Server::start(Setup::alone());
    let documents = client(&[&server]).collection("c");
    run(async {
        documents.put("1", &json!({"owner": "ann", "title": "Pay", "due": 1})).await.unwrap();
        assert_eq!(next_todos(&documents, "ann").await.unwrap()[0].value, json!({"title": "Pay"}));
        let followed = tokio::time::timeout(PATIENCE, follow_flags(&documents));
        let (followed, written) = tokio::join!(followed, documents.put("beta", &json!({"on": true})));
        assert!(followed.unwrap().is_ok() && written.is_ok());
    });
}
