//! Spaces on a leaf.

use serde_json::json;
use steps::laptop::{TIMEOUT, create, leaf_of, login, synced, user, wait_until};
use support::output::assert_has;
use support::podman::{BUSYBOX, IMAGE, Podman};
use support::{Server, Setup, wait_for};

#[test]
fn spaces_from_cluster_templates_run_on_the_leaf() {
    let mut origin = Server::start(Setup::new("origin", "au"));
    let admin = origin.client();
    admin.post("/api/templatevars", &json!({"name": "word", "value": "hello"})).expect(201);
    let script = format!("trap 'exit 0' TERM; while true; do {BUSYBOX} sleep 0.1; done");
    let job = format!("image: {IMAGE}\nnetwork: none\ncommand: [{BUSYBOX}, sh, -c, {script:?}]\n")
        + "environment:\n  - WORD=${{ .var.word }}\n";
    let [local, _, _] = [("local", "leaf"), ("remote", "!leaf"), ("sydney", "au")].map(|(name, zone)| {
        let body = json!({"name": name, "platform": "container", "job": job, "zones": [zone]});
        create(&admin, "/api/templates", &body, "template_id")
    });
    let podman = Podman::start();
    let mut setup = leaf_of(&origin.setup.url(), &user(&origin, "ann").1, "");
    setup.variables.extend(podman.iter().map(|podman| ("KNOT_SPACES_RUNTIME", podman.socket().display().to_string())));
    let leaf = synced(Server::start(setup));
    wait_until(&leaf.client(), "/api/templates", "/count", 1);
    let (ann, web) = (login(&leaf, "ann"), json!({"name": "web", "template_id": local}));
    login(&origin, "ann").post("/api/spaces", &web).expect_error(409, "not allowed in zone au");
    let space = format!("/api/spaces/{}", create(&ann, "/api/spaces", &web, "space_id"));
    wait_until(&admin, "/api/leaves", "/data/0/spaces/0/name", "web");
    assert_eq!(admin.get("/api/spaces").json()["spaces"], json!([]));

    let Some(podman) = &podman else { return };
    origin.kill();
    wait_for("a start", TIMEOUT, || (ann.post(&format!("{space}/start"), &json!({})).status < 300).then_some(()));
    wait_until(&ann, &space, "/state", "running");
    assert_has(&podman.run(&["exec", &podman.run(&["ps", "--quiet"]), BUSYBOX, "env"]), "WORD=hello");
    origin.restart();
    ann.post("/api/leaf/retry", &json!({})).expect(200);
    wait_until(&admin, "/api/leaves", "/data/0/spaces/0/state", "running");
}
