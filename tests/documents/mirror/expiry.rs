//! Writes with a time to live.

use std::time::Duration;

use knot_client::{ErrorKind, Query};
use serde_json::json;
use support::{Server, Setup};

use super::{client, keys, run, until};

#[test]
fn a_document_written_with_a_ttl_leaves_the_mirror() {
    let server = Server::start(Setup::alone());
    let (documents, empty) = (client(&[&server]).collection("c"), json!({}));
    run(async {
        for key in ["a", "b", "c"] {
            documents.put(key, &empty).await.unwrap();
        }
        documents.put("c", &empty).ttl(Duration::from_secs(3_600)).await.unwrap();
        let mut mirror = documents.mirror(&Query::new()).await.unwrap();
        assert_eq!(keys(&mirror), "abc");
        documents.put("a", &empty).ttl(Duration::from_secs(1)).await.unwrap();
        documents.merge("b", &json!({"n": 1})).ttl(Duration::from_millis(1_500)).await.unwrap();
        until(&mut mirror, "two have expired", |mirror| keys(mirror) == "c").await;
        assert_eq!(documents.put("c", &empty).ttl(Duration::ZERO).await.unwrap_err().kind(), ErrorKind::Invalid);
    });
}
