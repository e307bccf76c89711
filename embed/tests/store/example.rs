use knot_embed::{Error, Store};
use serde_json::{Value, json};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let replica = |folder| Store::builder(folder).address("127.0.0.1:0").key("an-example-key-that-is-no-secret");
    let a = replica("data-a").open().await?.with_replicas(1);
    let b = replica("data-b").peers([a.address()]).open().await?.with_replicas(1);

    tokio::try_join!(a.patch("users/ann", json!({"city": "Leeds"})), b.patch("users/ann", json!({"plan": "pro"})))?;
    let ann: Option<Value> = b.get("users/ann").await?;
    assert_eq!(ann, Some(json!({"city": "Leeds", "plan": "pro"})));
    Ok(())
}

/// The rest of this file is the example of both READMEs.
#[test]
fn the_example_is_that_of_the_readmes_and_runs_twice() {
    let (program, _) = include_str!("example.rs").split_once("\n///").unwrap();
    for readme in [include_str!("../../README.md"), include_str!("../../../README.md")] {
        assert!(readme.contains(program));
    }

    // The other tests name their folders by absolute paths.
    let folder = tempfile::tempdir().unwrap();
    std::env::set_current_dir(folder.path()).unwrap();
    main().unwrap();
    main().unwrap();
    std::env::set_current_dir(env!("CARGO_MANIFEST_DIR")).unwrap();
}
