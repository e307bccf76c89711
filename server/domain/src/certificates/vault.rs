//! Stores each bundle once per cluster key, in `knot.sealed`, which no release lets clients read.
//!
//! A record's key is `certificate.HASH.KEY_ID`. For certificate files, `.NODE_ID` follows, so that the server that
//! published them can withdraw them.

use chacha20poly1305::aead::Aead;
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use data_encoding::BASE64;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::seal::KeyId;
use knot_engine::{EditError, EditRequest, ReadError, Summary};
use knot_node::handle::{Handle, ServerEngine, Submission};
use knot_node::tls::Bundle;
use serde_json::{Value, json};

use crate::accounts::{AccountError, SEALED};

const PREFIX: &str = "certificate.";
const RECORDS_MAX: usize = 256;
const NONCE_BYTES: usize = 24;

/// The records and keys at one moment.
#[derive(Default, PartialEq)]
pub(super) struct Vault {
    node: String,
    secrets: Vec<(KeyId, [u8; 32])>,
    records: Vec<Summary>,
    /// A new server can adopt its cluster's identity only while it is empty.
    is_writable: bool,
}

impl Vault {
    pub(super) fn of(engine: &ServerEngine) -> Self {
        Self {
            node: engine.me().record.node.to_string(),
            secrets: engine.derive_secrets("certificate"),
            records: engine.list(&Scope::Global, SEALED, PREFIX, None, RECORDS_MAX),
            is_writable: engine.sequence() > 0,
        }
    }

    /// Skips records that no current key opens.
    pub(super) async fn bundles(&self, handle: &Handle) -> Result<Vec<Bundle>, AccountError> {
        let mut bundles = Vec::new();
        for record in &self.records {
            let value = match handle.read(record.id.clone(), false).await? {
                Err(ReadError::Unreadable | ReadError::NotFound | ReadError::Gone { .. }) => continue,
                view => view?.value,
            };
            bundles.extend(self.secrets.iter().find_map(|(_, secret)| open(secret, &value)));
        }
        bundles.dedup();
        Ok(bundles)
    }

    /// Writes the missing copies. `is_own` marks this server's files.
    pub(super) async fn store(&self, handle: &Handle, bundle: &Bundle, is_own: bool) -> Result<(), AccountError> {
        let stored = self.records.iter().filter(|record| record.id.key().starts_with(&prefix(bundle)));
        let publisher = if is_own { Some(self.node.as_str()) } else { stored.filter_map(publisher).next() };
        let suffix = publisher.map(|node| format!(".{node}")).unwrap_or_default();
        for (key, secret) in self.secrets.iter().filter(|_| self.is_writable) {
            let key = format!("{}{key}{suffix}", prefix(bundle));
            let id = DocumentId::new(Scope::Global, SEALED, &key).expect("a valid name");
            if self.records.iter().all(|record| record.id != id) {
                let request = EditRequest::new(id, Edit::Put(seal(secret, bundle)));
                handle.submit(request, Submission::InOrder(None)).await?.outcome?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, handle: &Handle, bundle: &Bundle) -> Result<(), AccountError> {
        self.delete_where(handle, |record| record.id.key().starts_with(&prefix(bundle))).await
    }

    /// Deletes the files that this server has published, other than `kept`.
    pub(super) async fn withdraw(&self, handle: &Handle, kept: Option<&Bundle>) -> Result<(), AccountError> {
        let is_kept = |record: &Summary| kept.is_some_and(|kept| record.id.key().starts_with(&prefix(kept)));
        let is_due = |record: &Summary| publisher(record) == Some(&self.node) && !is_kept(record);
        // Peers would fall back to the self-signed certificate in between.
        if let Some(kept) = kept.filter(|_| self.records.iter().any(is_due)) {
            self.store(handle, kept, true).await?;
        }
        self.delete_where(handle, is_due).await
    }

    async fn delete_where(&self, handle: &Handle, is_due: impl Fn(&Summary) -> bool) -> Result<(), AccountError> {
        let due: Vec<&Summary> = self.records.iter().filter(|record| is_due(record)).collect();
        for record in due {
            let request = EditRequest::new(record.id.clone(), Edit::Delete);
            match handle.submit(request, Submission::InOrder(None)).await?.outcome {
                Ok(_) | Err(EditError::Gone) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn prefix(bundle: &Bundle) -> String {
    format!("{PREFIX}{:.32}.", blake3::hash(bundle.chain.as_bytes()).to_hex().as_str())
}

fn publisher(record: &Summary) -> Option<&str> {
    record.id.key().split('.').nth(3)
}

/// The nonce is a hash of the secret plaintext, so concurrent writers agree.
fn seal(secret: &[u8; 32], bundle: &Bundle) -> Value {
    let (plain, mut nonce) = (json!(bundle).to_string(), [0; NONCE_BYTES]);
    blake3::Hasher::new().update(plain.as_bytes()).finalize_xof().fill(&mut nonce);
    let text = XChaCha20Poly1305::new(&(*secret).into()).encrypt(&nonce.into(), plain.as_bytes());
    json!({"bundle": BASE64.encode(&[&nonce[..], &text.expect("a bundle is short")].concat())})
}

fn open(secret: &[u8; 32], record: &Value) -> Option<Bundle> {
    let sealed = BASE64.decode(record["bundle"].as_str()?.as_bytes()).ok()?;
    let (nonce, text) = sealed.split_first_chunk::<NONCE_BYTES>()?;
    let plain = XChaCha20Poly1305::new(&(*secret).into()).decrypt(&(*nonce).into(), text).ok()?;
    serde_json::from_slice(&plain).ok()
}
