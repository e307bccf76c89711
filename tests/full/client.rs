//! `knot-client` after more writes than its token holds.

use knot_client::ErrorKind;
use serde_json::json;
use steps::client::{client, failure, run, start, value};
use support::cluster::wait_until_equal;
use support::{START_TIMEOUT, wait_for};

#[test]
fn rewriting_old_documents_keeps_the_latest_writes_in_the_short_token() {
    let [mut a, mut b] = start(["au", "au"]);
    let (writer, empty) = (client(&[&a]), json!({}));
    let documents = writer.collection("c");
    run(async {
        for n in 0..300 {
            documents.put(&n.to_string(), &empty).await.unwrap();
        }
        wait_until_equal([&a, &b], START_TIMEOUT);
        b.kill();
        documents.put("missed", &empty).await.unwrap();
        // These change nothing, so `b` lacks only the write above.
        for n in 1..10 {
            documents.put(&(n * 30).to_string(), &empty).await.unwrap();
        }
        a.kill();
        b.spawn();
        wait_for("b answers", START_TIMEOUT, || b.client().try_request("GET", "/healthz", &[], None).ok());
        let reader = client(&[&b]).with_causal_token(&writer.short_causal_token());
        assert_eq!(failure(value(&reader, "missed")).await, ErrorKind::Behind);
    });
}
