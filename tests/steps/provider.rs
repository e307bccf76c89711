//! An OpenID Connect provider whose responses a test can change.
//!
//! It takes the nonce of a login as its code, and so needs no state.

use std::time::UNIX_EPOCH;

use aws_lc_rs::hmac;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use data_encoding::BASE64URL_NOPAD;
use serde_json::{Value, json};
use support::{Client, Reply, START_TIMEOUT, wait_for};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

const CLIENT_SECRET: &str = "a-secret-that-only-the-fixtures-use";

/// It listens only during a login. Concurrent tests with one address take turns.
#[derive(Clone, Debug)]
pub struct Provider {
    address: String,
    pub metadata: Value,
    pub keys: Value,
    /// The response of the token endpoint, without the ID token.
    pub tokens: Value,
    /// The header of the ID token.
    pub header: Value,
    pub signing_key: &'static str,
    /// With `None`, that endpoint refuses every request.
    pub userinfo: Option<String>,
}

impl Provider {
    pub fn new(address: &str) -> Self {
        let metadata = json!({
            "issuer": format!("http://{address}"),
            "authorization_endpoint": format!("http://{address}/authorize"),
            "token_endpoint": format!("http://{address}/token"),
            "jwks_uri": format!("http://{address}/keys"),
            "response_types_supported": ["code"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["HS256"],
        });
        Self {
            address: address.to_owned(),
            metadata,
            keys: json!({"keys": []}),
            tokens: json!({"access_token": "access", "token_type": "Bearer"}),
            header: json!({"alg": "HS256"}),
            signing_key: CLIENT_SECRET,
            userinfo: None,
        }
    }

    pub fn issuer(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The section of `knot.toml` for this provider. `roles` are the entries of that table.
    pub fn settings(&self, roles: &str) -> String {
        let issuer = self.issuer();
        format!(
            "\n[server.oidc]\nissuer = '{issuer}'\nclient_id = 'knot'\nclient_secret = '{CLIENT_SECRET}'\n\
             applications = ['{issuer}/application']\nroles = {{ {roles} }}\n"
        )
    }

    /// Logs in as the user with these claims, and returns a client with the session.
    #[track_caller]
    pub fn sign_on(&self, client: &Client, claims: &Value) -> Client {
        client.with_token(self.try_sign_on(client, claims).expect(200).json()["token"].as_str())
    }

    /// Returns the response to the second half of the login.
    pub fn try_sign_on(&self, client: &Client, claims: &Value) -> Reply {
        self.try_link(client, claims, None, str::to_owned)
    }

    /// Like [`Provider::try_sign_on`], with the password of an account to link. `between` runs after the first half,
    /// and returns the secret to use.
    pub fn try_link(
        &self,
        client: &Client,
        claims: &Value,
        link: Option<Value>,
        between: impl FnOnce(&str) -> String,
    ) -> Reply {
        let _serving = self.clone().serve(claims.clone());
        let client = client.with_token(None);

        let mut application = json!({"return_to": format!("{}/application", self.issuer())});
        if let Some(link) = link {
            application["link"] = link;
        }
        let attempt = client.post("/api/auth/sso", &application).expect(200).json();

        let secret = between(attempt["secret"].as_str().unwrap());
        let proof = json!({"secret": secret, "code": parameter(attempt["url"].as_str().unwrap(), "nonce")});
        client.post("/api/auth/sso/finish", &proof)
    }

    /// Returns a JSON Web Token with exactly these claims.
    pub fn sign(&self, claims: &Value) -> String {
        let text = [&self.header, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.signing_key.as_bytes()), text.as_bytes());
        format!("{text}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
    }

    /// Serves until the runtime is dropped.
    fn serve(self, claims: Value) -> Runtime {
        let runtime = Runtime::new().unwrap();
        let listener = wait_for("the provider's address is free", START_TIMEOUT, || {
            runtime.block_on(TcpListener::bind(&self.address)).ok()
        });

        let routes = Router::new()
            .route("/.well-known/openid-configuration", get(Json(self.metadata.clone())))
            .route("/keys", get(Json(self.keys.clone())))
            .route("/userinfo", get(self.userinfo.clone().ok_or(StatusCode::UNAUTHORIZED)))
            .route("/token", post(|form: String| async move { Json(self.issue(&claims, parameter(&form, "code"))) }));
        runtime.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        runtime
    }

    fn issue(&self, given: &Value, nonce: &str) -> Value {
        let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs();
        let mut claims =
            json!({"iss": self.issuer(), "aud": "knot", "iat": now_s, "exp": now_s + 3_600, "nonce": nonce});
        claims.as_object_mut().unwrap().extend(given.as_object().unwrap().clone());

        let mut tokens = self.tokens.clone();
        tokens["id_token"] = self.sign(&claims).into();
        tokens
    }
}

/// Finds a parameter in a URL or a form. A nonce needs no decoding.
fn parameter<'a>(text: &'a str, name: &str) -> &'a str {
    text.split(['?', '&']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap()
}
