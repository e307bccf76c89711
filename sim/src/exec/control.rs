//! The HTTP interface through which the program orders faults. docs/simulate/exec.md describes it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{self, Request, State};
use axum::http::StatusCode;
use axum::http::header::AUTHORIZATION;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::TICK;
use super::cluster::{SharedCluster, supports};
use super::site::{LoopbackSite, loopback};
use crate::harness::agreement::Agreement;
use crate::harness::site::Site as _;
use crate::harness::{self, Answer};
use crate::machine::unready::{IoContext, Unready};
use crate::scenario::FaultKind;

/// How long a request waits for the servers.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const ACTIVE_FAULTS_MAX: usize = 1_000;

/// Serves until it is dropped.
pub(super) struct Control {
    url: String,
    state: Arc<ControlState>,
    _server: JoinSet<std::io::Result<()>>,
}

struct ControlState {
    cluster: SharedCluster,
    agreement: Agreement,
    site: Arc<LoopbackSite>,
    folder: PathBuf,
}

/// A response with the field `error`.
struct Refusal(StatusCode, String);

impl Control {
    pub(super) async fn start(
        cluster: &SharedCluster,
        agreement: &Agreement,
        site: &Arc<LoopbackSite>,
        folder: &Path,
    ) -> Result<Self, Unready> {
        let listener = TcpListener::bind(loopback(0)).await.at("the control port")?;
        let url = format!("http://{}", listener.local_addr().at("the control port")?);
        let state = Arc::new(ControlState {
            cluster: cluster.clone(),
            agreement: agreement.clone(),
            site: site.clone(),
            folder: folder.to_owned(),
        });

        let routes = Router::new()
            .route("/", get(describe))
            .route("/faults", post(begin).delete(end_all))
            .route("/faults/{id}", delete(end))
            .route("/sync", post(sync))
            .fallback(async || Refusal(StatusCode::NOT_FOUND, "there are /, /faults, /faults/ID and /sync".to_owned()))
            .layer(from_fn_with_state(state.clone(), authenticate))
            .with_state(state.clone());
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, routes).into_future());
        Ok(Self { url, state, _server: server })
    }

    /// What the program finds in its environment.
    pub(super) fn variables(&self) -> [(&'static str, String); 4] {
        let urls: Vec<String> = self.state.agreement.nodes.iter().map(|node| self.state.url(*node)).collect();
        [
            ("KNOT_SERVER", urls.join(",")),
            ("KNOT_TOKEN", self.state.site.token().to_owned()),
            ("KNOT_SIM_URL", self.url.clone()),
            ("KNOT_SIM_SERVERS", self.state.servers().to_string()),
        ]
    }
}

impl ControlState {
    fn url(&self, node: usize) -> String {
        format!("http://{}", self.site.http_address(node))
    }

    fn servers(&self) -> Value {
        let nodes = self.agreement.scenario.nodes.iter().enumerate();
        nodes.map(|(node, spec)| json!({"name": spec.name, "zone": spec.zone, "url": self.url(node)})).collect()
    }

    /// Waits until each server answers, unless a fault keeps it from that.
    async fn wait_for_restarts(&self) -> Result<StatusCode, Refusal> {
        for &node in &self.agreement.nodes {
            let answering = async {
                while self.cluster.lock().await.should_answer(node) && !self.answers(node).await {
                    sleep(TICK).await;
                }
            };
            let name = &self.agreement.scenario.nodes[node].name;
            timeout(WAIT_TIMEOUT, answering).await.map_err(|_| timed_out(&format!("{name} does not answer")))?;
        }
        Ok(StatusCode::NO_CONTENT)
    }

    async fn answers(&self, node: usize) -> bool {
        let answer = harness::Request::get("/livez").ask(&self.agreement.site, node).await;
        matches!(answer, Ok(Answer { status: 200, .. }))
    }

    /// A stop takes a moment, whereas all other faults are in effect at once.
    async fn wait_for_exit(&self, node: usize, id: u64) {
        loop {
            let cluster = self.cluster.lock().await;
            if !cluster.is_running(node) || cluster.active_faults().all(|(active, _)| active != id) {
                return;
            }
            drop(cluster);
            sleep(TICK).await;
        }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, Json(json!({"error": self.1}))).into_response()
    }
}

impl From<Unready> for Refusal {
    fn from(error: Unready) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

async fn authenticate(State(state): State<Arc<ControlState>>, request: Request, next: Next) -> Response {
    let given = request.headers().get(AUTHORIZATION).map(|value| blake3::hash(value.as_bytes()));
    // These hashes compare in constant time.
    if given == Some(blake3::hash(format!("Bearer {}", state.site.token()).as_bytes())) {
        return next.run(request).await;
    }
    Refusal(StatusCode::UNAUTHORIZED, "send the header `Authorization: Bearer $KNOT_TOKEN`".to_owned()).into_response()
}

async fn describe(State(state): State<Arc<ControlState>>) -> Json<Value> {
    let with_id = |(id, kind): (u64, &FaultKind)| {
        let mut fault = json!(kind);
        fault["id"] = id.into();
        fault
    };
    let faults: Value = state.cluster.lock().await.active_faults().map(with_id).collect();
    Json(json!({"servers": state.servers(), "faults": faults, "folder": state.folder.to_string_lossy()}))
}

async fn begin(State(state): State<Arc<ControlState>>, body: Bytes) -> Result<(StatusCode, Json<Value>), Refusal> {
    let invalid = |why: String| Refusal(StatusCode::BAD_REQUEST, why);
    let entry =
        serde_json::from_slice(&body).map_err(|error| invalid(format!("the body is no fault in JSON: {error}")))?;
    let fault = state.agreement.scenario.ordered_fault(entry).map_err(invalid)?;
    let kind = fault.kind.clone();
    if !supports(&kind) {
        return Err(invalid(format!("real servers do not support this fault of the kind {}", kind.name())));
    }
    if state.cluster.lock().await.active_faults().len() >= ACTIVE_FAULTS_MAX {
        return Err(invalid(format!("{ACTIVE_FAULTS_MAX} faults are active: end some first")));
    }

    // In a task of its own, a client that hangs up cannot interrupt a kill.
    let cluster = state.cluster.clone();
    let id = harness::joined(tokio::spawn(async move { cluster.lock().await.order(fault).await }).await)?;
    if let FaultKind::Stop { node, .. } = kind {
        state.wait_for_exit(node, id).await;
    }
    Ok((StatusCode::CREATED, Json(json!({"id": id}))))
}

async fn end(
    State(state): State<Arc<ControlState>>,
    extract::Path(id): extract::Path<String>,
) -> Result<StatusCode, Refusal> {
    let unknown = || Refusal(StatusCode::NOT_FOUND, format!("no active fault has the id {id}"));
    if !state.cluster.lock().await.end(id.parse().map_err(|_| unknown())?).await? {
        return Err(unknown());
    }
    state.wait_for_restarts().await
}

async fn end_all(State(state): State<Arc<ControlState>>) -> Result<StatusCode, Refusal> {
    state.cluster.lock().await.end_all().await?;
    state.wait_for_restarts().await
}

async fn sync(State(state): State<Arc<ControlState>>) -> Result<StatusCode, Refusal> {
    state.agreement.wait(WAIT_TIMEOUT).await.map_err(|difference| timed_out(&difference.detail))?;
    Ok(StatusCode::NO_CONTENT)
}

fn timed_out(why: &str) -> Refusal {
    Refusal(StatusCode::GATEWAY_TIMEOUT, format!("after {WAIT_TIMEOUT:?}, {why}"))
}
