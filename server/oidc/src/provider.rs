//! The two halves of a login at the provider.
//!
//! [`Provider::begin`] builds the URL at which the user logs in. The provider then sends the user to the *callback*
//! with a *code*, which [`Provider::finish`] exchanges for the user's claims.

use std::error::Error;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use knot_netcheck::BoxFuture;
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreErrorResponseType, CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm, CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::url::Url;
use openidconnect::{
    AdditionalClaims, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret, CsrfToken,
    EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce, OAuth2TokenResponse, PkceCodeChallenge,
    PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope, SubjectIdentifier, TokenResponse, UserInfoClaims,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::claims::Claims;
use crate::transport::Transport;

/// How long the provider's endpoints and keys are reused. A signature that fails fetches them at once.
const DISCOVERY_AGE_MAX: Duration = Duration::from_secs(300);
/// How far the provider's clock may be ahead.
const CLOCK_SKEW_MAX_S: i64 = 300;
/// The lengths that RFC 7636 allows for a verifier.
const VERIFIER_BYTES: std::ops::RangeInclusive<usize> = 43..=128;

type Client =
    CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointMaybeSet, EndpointMaybeSet>;
type IdToken =
    openidconnect::IdToken<OtherClaims, CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm>;

/// How knot is registered at the provider.
#[derive(Clone, PartialEq, Eq)]
pub struct Registration {
    /// The provider's URL, exactly as the provider writes it.
    pub issuer: String,
    /// The provider's name for knot.
    pub client_id: String,
    /// `None` for a public client.
    pub client_secret: Option<String>,
    /// The scopes to request in addition to `openid`.
    pub scopes: Vec<String>,
    /// The claim that decides about roles and groups.
    pub claim: String,
}

/// What both halves of one login must agree on.
#[derive(Debug)]
pub struct Attempt {
    verifier: PkceCodeVerifier,
    callback: RedirectUrl,
}

/// Why the provider has not confirmed a login.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    /// The code is used or expired, or belongs to another attempt.
    #[error("the provider has refused the code")]
    InvalidCode,
    /// The provider is unreachable, refuses the registration, or has sent something invalid.
    #[error("{0}")]
    Failed(String),
}

/// One provider. Its futures are boxed, so that the library's generic code compiles only here.
#[derive(Debug)]
pub struct Provider {
    registration: Registration,
    transport: Transport,
    discovered: Mutex<Option<Discovered>>,
}

/// A client with the provider's endpoints and keys, and when those were fetched.
#[derive(Clone, Debug)]
struct Discovered {
    at: Instant,
    client: Client,
}

/// The claims for which the library has no field, such as groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct OtherClaims {
    #[serde(flatten)]
    claims: Map<String, Value>,
}

impl AdditionalClaims for OtherClaims {}

impl Attempt {
    /// `None` unless the verifier has 43 to 128 bytes, and the callback is a URL.
    #[must_use]
    pub fn new(verifier: &str, callback: &str) -> Option<Self> {
        if !VERIFIER_BYTES.contains(&verifier.len()) {
            return None;
        }
        let callback = RedirectUrl::new(callback.to_owned()).ok()?;
        Some(Self { verifier: PkceCodeVerifier::new(verifier.to_owned()), callback })
    }

    fn challenge(&self) -> PkceCodeChallenge {
        PkceCodeChallenge::from_code_verifier_sha256(&self.verifier)
    }

    /// The nonce binds the code to the verifier even if the provider ignores PKCE.
    fn nonce(&self) -> Nonce {
        Nonce::new(self.challenge().as_str().to_owned())
    }
}

impl Provider {
    /// Makes no request, so a server starts while its provider is down.
    #[must_use]
    pub fn new(registration: Registration, transport: Transport) -> Self {
        Self { registration, transport, discovered: Mutex::default() }
    }

    /// Fetches the provider's endpoints and keys.
    pub fn check(&self) -> BoxFuture<'_, Result<(), ProviderError>> {
        Box::pin(async { self.discover().await.map(drop) })
    }

    /// The URL at which the user logs in. The provider passes `state` on to the callback.
    pub fn begin(&self, attempt: Attempt, state: String) -> BoxFuture<'_, Result<Url, ProviderError>> {
        Box::pin(async move {
            let nonce = attempt.nonce();
            let challenge = attempt.challenge();
            let client = self.client().await?.set_redirect_uri(attempt.callback);

            // The library adds `openid` itself.
            let scopes = self.registration.scopes.iter().filter(|scope| *scope != "openid").cloned().map(Scope::new);
            let flow = CoreAuthenticationFlow::AuthorizationCode;
            let request = client.authorize_url(flow, || CsrfToken::new(state), || nonce);
            Ok(request.add_scopes(scopes).set_pkce_challenge(challenge).url().0)
        })
    }

    /// Redeems the code that the callback has received. `now_ms` is Unix time.
    pub fn finish(&self, attempt: Attempt, code: String, now_ms: i64) -> BoxFuture<'_, Result<Claims, ProviderError>> {
        Box::pin(async move {
            let nonce = attempt.nonce();
            let client = self.client().await?.set_redirect_uri(attempt.callback);
            let tokens = self.exchange_code(&client, code, attempt.verifier).await?;
            let (subject, mut claims) = self.read_id_token(&client, &tokens, &nonce, now_ms).await?;

            // The userinfo endpoint, if the provider has one, may know what the ID token omits.
            let claim = &self.registration.claim;
            let is_incomplete = claims.get(claim).is_none() || claims.get("email").is_none();
            if is_incomplete && let Ok(request) = client.user_info(tokens.access_token().clone(), Some(subject)) {
                let more: UserInfoClaims<OtherClaims, CoreGenderClaim> =
                    request.request_async(&self.transport).await.map_err(failed("its userinfo endpoint"))?;
                claims = claims.or(Claims::new(json!(more)));
            }

            // `_claim_names` lists claims whose values are elsewhere. Such a claim is unknown, not empty.
            if claims.get(claim).is_none() && claims.texts("_claim_names").contains(&claim.as_str()) {
                return Err(ProviderError::Failed(format!("it has sent only a reference to the claim `{claim}`")));
            }
            Ok(claims)
        })
    }

    async fn exchange_code(
        &self,
        client: &Client,
        code: String,
        verifier: PkceCodeVerifier,
    ) -> Result<CoreTokenResponse, ProviderError> {
        let request = client.exchange_code(AuthorizationCode::new(code)).map_err(failed("its settings"))?;
        match request.set_pkce_verifier(verifier).request_async(&self.transport).await {
            Err(RequestTokenError::ServerResponse(reply)) if *reply.error() == CoreErrorResponseType::InvalidGrant => {
                Err(ProviderError::InvalidCode)
            }
            tokens => tokens.map_err(failed("its token endpoint")),
        }
    }

    /// Returns the verified subject and claims of the ID token among `tokens`.
    async fn read_id_token(
        &self,
        client: &Client,
        tokens: &CoreTokenResponse,
        nonce: &Nonce,
        now_ms: i64,
    ) -> Result<(SubjectIdentifier, Claims), ProviderError> {
        let token = tokens.id_token().ok_or_else(|| ProviderError::Failed("it has sent no ID token".to_owned()))?;
        // Parse it again, into a type that keeps the other claims.
        let token: IdToken = token.to_string().parse().map_err(failed("its ID token"))?;

        let verified = match self.verify(client, &token, nonce, now_ms) {
            Err(ClaimsVerificationError::InvalidNonce(_)) => return Err(ProviderError::InvalidCode),
            // The provider may have a new key.
            Err(ClaimsVerificationError::SignatureVerification(_)) => {
                self.verify(&self.discover().await?, &token, nonce, now_ms)
            }
            verified => verified,
        };
        verified.map_err(failed("its ID token"))
    }

    /// Runs the library's checks of an ID token, then checks its audience and the start of its validity.
    fn verify(
        &self,
        client: &Client,
        token: &IdToken,
        nonce: &Nonce,
        now_ms: i64,
    ) -> Result<(SubjectIdentifier, Claims), ClaimsVerificationError> {
        let now = UNIX_EPOCH + Duration::from_millis(now_ms.try_into().unwrap_or_default());
        let verifier = client.id_token_verifier().set_time_fn(move || now.into());
        let claims = token.claims(&verifier.set_other_audience_verifier_fn(|_| true), nonce)?;

        // Some providers add audiences. `azp` must then say that they have issued the token to knot.
        let may_be_for_another_client = match claims.authorized_party() {
            Some(party) => **party != self.registration.client_id,
            None => claims.audiences().len() > 1,
        };
        if may_be_for_another_client {
            return Err(ClaimsVerificationError::InvalidAudience("`azp` does not name this client".to_owned()));
        }

        let not_before_s = claims.additional_claims().claims.get("nbf").and_then(Value::as_i64);
        let valid_from_s = not_before_s.unwrap_or_default().max(claims.issue_time().timestamp());
        if valid_from_s > now_ms / 1_000 + CLOCK_SKEW_MAX_S {
            return Err(ClaimsVerificationError::Other("it is not valid yet: check the clocks".to_owned()));
        }

        Ok((claims.subject().clone(), Claims::new(json!(claims))))
    }

    /// Returns the cached client, or a new one if that is too old.
    async fn client(&self) -> Result<Client, ProviderError> {
        let cached = self.discovered().clone();
        match cached {
            Some(Discovered { at, client }) if at.elapsed() < DISCOVERY_AGE_MAX => Ok(client),
            Some(_) | None => self.discover().await,
        }
    }

    /// Fetches the provider's endpoints and keys, and caches a client with them.
    async fn discover(&self) -> Result<Client, ProviderError> {
        let Registration { issuer, client_id, client_secret, .. } = self.registration.clone();
        let issuer = IssuerUrl::new(issuer).map_err(failed("its issuer"))?;
        let metadata =
            CoreProviderMetadata::discover_async(issuer, &self.transport).await.map_err(failed("its settings"))?;

        let methods = metadata.token_endpoint_auth_methods_supported();
        let takes_basic = methods.is_none_or(|methods| methods.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let client = CoreClient::from_provider_metadata(
            metadata,
            ClientId::new(client_id),
            client_secret.map(ClientSecret::new),
        )
        .set_auth_type(if takes_basic { AuthType::BasicAuth } else { AuthType::RequestBody });

        *self.discovered() = Some(Discovered { at: Instant::now(), client: client.clone() });
        Ok(client)
    }

    fn discovered(&self) -> MutexGuard<'_, Option<Discovered>> {
        self.discovered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registration").field("issuer", &self.issuer).finish_non_exhaustive()
    }
}

/// Joins the whole chain of causes, because the library's outer errors say little.
fn failed<E: Error>(what: &str) -> impl Fn(E) -> ProviderError {
    move |error| {
        let causes = std::iter::successors(error.source(), |cause| (*cause).source());
        let text = causes.fold(format!("{what}: {error}"), |text, cause| format!("{text}: {cause}"));
        ProviderError::Failed(format!("{text:.500}"))
    }
}
