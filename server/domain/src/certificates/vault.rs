//! Stores each bundle once per cluster key, in `knot.sealed`, which no release lets clients read.
//!
//! A record's key is `certificate.HASH.KEY_ID`. For certificate files, `.NODE_ID` follows, so that the server that
//! published them can withdraw them. The bundles from an ACME authority have another prefix than `certificate.`.
//!
//! A *bundle* is a TLS certificate chain with its private key. Each copy is encrypted under a secret that derives from
//! one cluster key.

use chacha20poly1305::aead::Aead;
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use data_encoding::BASE64;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditError, EditRequest, Instant, ReadError, Summary};
use knot_node::handle::{Handle, ServerEngine, Submission};
use knot_node::tls::Bundle;
use serde_json::{Value, json};

use crate::accounts::{AccountError, SEALED};
use crate::coordinator::schedule::may_write;

const RECORDS_MAX: usize = 256;
const NONCE_BYTES: usize = 24;

/// The records and keys at one moment.
#[derive(Default, PartialEq)]
pub(super) struct Vault {
    /// Begins the keys of the records that it writes, and ends with its only dot.
    prefix: String,
    node: String,
    /// Each secret with the id of its key.
    secrets: Vec<(String, [u8; 32])>,
    records: Vec<Summary>,
    is_writable: bool,
}

/// How the keys of a vault's records begin.
pub(super) struct Prefixes {
    /// The vault reads all records with this prefix.
    pub(super) listed: &'static str,
    /// The vault writes its records with this prefix, which begins with `listed` and ends with its only dot.
    pub(super) own: String,
}

/// Where this server has a bundle from.
#[derive(Clone, Copy)]
pub(super) enum Source {
    /// Its own certificate files, which it may withdraw later.
    OwnFiles,
    /// The self-signed authority, or the files of another server.
    Cluster,
}

impl Vault {
    /// Lists the records. Only a server without a cluster key calls `local_secret`, and uses that in its place.
    pub(super) fn from_engine(
        engine: &ServerEngine,
        prefixes: Prefixes,
        local_secret: impl FnOnce() -> Option<[u8; 32]>,
        now: Instant,
    ) -> Self {
        let derived = engine.derive_secrets("certificate");
        let mut secrets: Vec<_> = derived.into_iter().map(|(id, secret)| (id.to_string(), secret)).collect();
        if secrets.is_empty() {
            secrets.extend(local_secret().map(|secret| ("local".to_owned(), secret)));
        }

        Self {
            prefix: prefixes.own,
            node: engine.me().record.node.to_string(),
            secrets,
            records: engine.list(&Scope::Global, SEALED, prefixes.listed, None, RECORDS_MAX),
            is_writable: may_write(engine, now),
        }
    }

    /// Whether it has a record of the bundle under its own prefix, even one that no current key opens.
    pub(super) fn has_own(&self, bundle: &Bundle) -> bool {
        self.records.iter().any(|record| record.id.key().starts_with(&self.prefix) && is_copy_of(record, bundle))
    }

    /// Whether [`Vault::store`] would keep a bundle.
    pub(super) const fn can_store(&self) -> bool {
        self.is_writable && !self.secrets.is_empty()
    }

    /// Whether it has no record, not even one that no current key opens.
    pub(super) const fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Decrypts the stored bundles. Skips records that no current key opens.
    pub(super) async fn bundles(&self, handle: &Handle) -> Result<Vec<Bundle>, AccountError> {
        let mut bundles = Vec::new();
        for record in &self.records {
            let Some(value) = read_if_intact(handle, record.id.clone()).await? else { continue };
            bundles.extend(self.secrets.iter().find_map(|(_, secret)| open(secret, &value)));
        }
        bundles.dedup();
        Ok(bundles)
    }

    /// Writes a copy of the bundle for each cluster key that lacks one.
    pub(super) async fn store(&self, handle: &Handle, bundle: &Bundle, source: Source) -> Result<(), AccountError> {
        if !self.is_writable {
            return Ok(());
        }

        let publisher = match source {
            Source::OwnFiles => Some(self.node.as_str()),
            Source::Cluster => self.records.iter().filter(|record| is_copy_of(record, bundle)).find_map(publisher),
        };
        let suffix = publisher.map(|node| format!(".{node}")).unwrap_or_default();

        for (key_id, secret) in &self.secrets {
            let key = format!("{}{}.{key_id}{suffix}", self.prefix, hash(bundle));
            let id = DocumentId::new(Scope::Global, SEALED, &key).expect("a valid name");
            if self.records.iter().all(|record| record.id != id) {
                let request = EditRequest::new(id, Edit::Put(seal(secret, bundle)));
                handle.submit(request, Submission::InOrder(None)).await?.outcome?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, handle: &Handle, bundle: &Bundle) -> Result<(), AccountError> {
        self.delete_where(handle, |record| is_copy_of(record, bundle)).await
    }

    /// Deletes the files that this server has published, other than `kept`.
    pub(super) async fn withdraw(&self, handle: &Handle, kept: Option<&Bundle>) -> Result<(), AccountError> {
        let is_withdrawn = |record: &Summary| {
            publisher(record) == Some(&self.node) && !kept.is_some_and(|kept| is_copy_of(record, kept))
        };

        // Publish the replacement first, or peers would fall back to the self-signed certificate in between.
        if let Some(kept) = kept
            && self.records.iter().any(is_withdrawn)
        {
            self.store(handle, kept, Source::OwnFiles).await?;
        }
        self.delete_where(handle, is_withdrawn).await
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

/// Reads a record. Returns `None` if it is absent or damaged.
pub(super) async fn read_if_intact(handle: &Handle, id: DocumentId) -> Result<Option<Value>, AccountError> {
    match handle.read(id, false).await? {
        Err(ReadError::Unreadable | ReadError::NotFound | ReadError::Gone { .. }) => Ok(None),
        view => Ok(Some(view?.value)),
    }
}

/// The part of a record's key that all copies of this bundle share.
fn hash(bundle: &Bundle) -> String {
    format!("{:.32}", blake3::hash(bundle.chain.as_bytes()).to_hex().as_str())
}

fn is_copy_of(record: &Summary, bundle: &Bundle) -> bool {
    record.id.key().split('.').nth(1) == Some(&hash(bundle))
}

/// The id of the server whose files the record holds. `None` for a self-signed bundle.
fn publisher(record: &Summary) -> Option<&str> {
    record.id.key().split('.').nth(3)
}

/// The nonce is a hash of the secret plaintext, so concurrent writers agree.
fn seal(secret: &[u8; 32], bundle: &Bundle) -> Value {
    let plain = json!(bundle).to_string();
    let mut nonce = [0; NONCE_BYTES];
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
