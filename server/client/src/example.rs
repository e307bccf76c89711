use knot_client::{Client, Error, ErrorKind};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
struct User {
    name: String,
    visits: i64,
}

async fn example(urls: &[String], token: &str) -> Result<(), Error> {
    let client = Client::builder().servers(urls).token(token).build()?;
    let users = client.collection("users");

    let created = users.put("ann", &User { name: "Ann".into(), visits: 0 }).await?;
    users.increment("ann", "/visits", 1).await?;

    // Whichever server answers, it first waits for the two writes above.
    let ann = users.get::<User>("ann").await?.expect("she exists");
    assert_eq!(ann.value.visits, 1);

    // The increment has changed the etag, so this conditional write fails.
    let refused = users.delete("ann").if_match(&created.etag).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::PreconditionFailed);
    Ok(())
}
