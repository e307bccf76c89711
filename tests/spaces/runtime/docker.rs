//! A mock Docker API that records requests.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use knot_server::spaces::runtime::{Owner, Runtime};
use serde_json::{Value, json};
use tokio::net::UnixListener;

const REQUEST_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// `POST /v1.41/containers/0a/stop?t=10`.
    pub(crate) line: String,
    /// `X-Registry-Auth`.
    pub(crate) login: Option<String>,
    pub(crate) body: Value,
}

impl Call {
    /// Ignores version and query.
    pub(crate) fn is(&self, wanted: &str) -> bool {
        let (method, path) = self.line.split_once(' ').unwrap();
        let path = path.split('?').next().unwrap().trim_start_matches("/v1.41");
        format!("{method} {path}") == wanted
    }
}

/// A string body is sent verbatim.
pub(crate) type Answer = (u16, Value);

#[derive(Debug)]
pub(crate) struct Docker {
    folder: tempfile::TempDir,
    asked: Arc<Mutex<Vec<Call>>>,
    service: tokio::task::JoinHandle<()>,
}

impl Docker {
    /// `answer` overrides the default: all images exist, and nothing else.
    pub(crate) fn start(answer: impl Fn(&Call, &[Call]) -> Option<Answer> + Send + Sync + 'static) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(folder.path().join("docker.sock")).unwrap();
        let asked: Arc<Mutex<Vec<Call>>> = Arc::default();
        let (answer, noted) = (Arc::new(answer), asked.clone());
        let app = Router::new().fallback(move |request: Request| {
            let (answer, noted) = (answer.clone(), noted.clone());
            async move {
                let request = read(request).await;
                let (status, body) = {
                    let mut noted = noted.lock().unwrap();
                    let said = answer(&request, &noted).unwrap_or_else(|| usual(&request));
                    noted.push(request);
                    said
                };
                let text = body.as_str().map_or_else(|| body.to_string(), str::to_owned);
                (StatusCode::from_u16(status).unwrap(), [(header::CONTENT_TYPE, "application/json")], text)
                    .into_response()
            }
        });
        let service = tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        Self { folder, asked, service }
    }

    pub(crate) async fn runtime(&self) -> Runtime {
        let socket: PathBuf = self.folder.path().join("docker.sock");
        let owner = Owner { cluster: "test".to_owned(), node_id: "n1".to_owned() };
        Runtime::find(&[socket], owner).await.unwrap()
    }

    pub(crate) fn asked(&self) -> Vec<Call> {
        self.asked.lock().unwrap().clone()
    }

    pub(crate) fn calls_to(&self, wanted: &str) -> Vec<Call> {
        self.asked().into_iter().filter(|asked| asked.is(wanted)).collect()
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        self.service.abort();
    }
}

async fn read(request: Request) -> Call {
    let line = format!("{} {}", request.method(), request.uri());
    let login = request.headers().get("x-registry-auth").map(|login| login.to_str().unwrap().to_owned());
    let body = to_bytes(request.into_body(), REQUEST_BYTES_MAX).await.unwrap();
    Call { line, login, body: serde_json::from_slice(&body).unwrap_or_default() }
}

fn usual(asked: &Call) -> Answer {
    match asked.line.split('?').next().unwrap() {
        "GET /version" => (200, json!({"Version": "27.1", "ApiVersion": "1.41", "MinAPIVersion": "1.24"})),
        "GET /v1.41/containers/json" => (200, json!([])),
        "GET /v1.41/volumes" => (200, json!({"Volumes": null, "Warnings": null})),
        "POST /v1.41/containers/create" => (201, json!({"Id": "0a", "Warnings": []})),
        line if line.starts_with("GET /v1.41/images/") => (200, json!({"Id": "sha256:0a"})),
        line if line.starts_with("GET ") => (404, json!({"message": "no such thing"})),
        _ => (204, json!("")),
    }
}

pub(crate) fn container(id: &str, generation: u64, state: &str) -> Value {
    let labels = json!({"knot.cluster": "test", "knot.node": "n1", "knot.space": "s1", "knot.generation": generation.to_string()});
    json!({"Id": id, "State": state, "Created": 7, "Labels": labels})
}
