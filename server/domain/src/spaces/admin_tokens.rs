//! Recognizes the admin tokens of other servers, so that a web port can keep them from its application.
//!
//! An admin token is valid on one server, but behind a load balancer its holder reaches any. Three signs give it away:
//!
//! | Sign | Covers |
//! |---|---|
//! | [`ADMIN_TOKEN_PREFIX`] | the tokens that this release creates, also on leaves and in other clusters |
//! | a *digest* in a member's record in `knot.servers` | the members' older tokens, and those that an operator chose |
//! | the form of the tokens that earlier releases created | members without a digest |
//!
//! An application's own token can have that form too, so the form counts only while some member has no digest.
//!
//! A digest is `KEY_ID HASH`. The hash is keyed with a secret of the cluster key, so a user who reads the record cannot
//! test guesses against it.

use std::path::PathBuf;

use data_encoding::BASE64URL_NOPAD;
use knot_node::handle::{Handle, Stopped};
use knot_node::storage::{ADMIN_TOKEN_PREFIX, read_admin_token};

use super::index::space_index;
use crate::accounts::Secret;
use crate::accounts::store::IndexedStore;

const PURPOSE: &str = "admin token digests";
/// Earlier releases encoded this many random bytes.
const RANDOM_BYTES: usize = 32;

/// The digest of the token in this data directory. `None` without a readable token or a cluster key.
pub(super) async fn own_digest(handle: &Handle, data_dir: PathBuf) -> Result<Option<String>, Stopped> {
    let read = tokio::task::spawn_blocking(move || read_admin_token(&data_dir)).await;
    let Ok(Ok(Some(token))) = read else { return Ok(None) };

    let secrets = handle.query(|engine, _| engine.derive_secrets(PURPOSE)).await?;
    let Some((key_id, secret)) = secrets.first() else { return Ok(None) };
    Ok(Some(format!("{key_id} {}", blake3::keyed_hash(secret, token.as_bytes()))))
}

/// Whether `token` is, or may be, the admin token of a server other than `own_id`.
pub(super) async fn is_of_other_server(store: &IndexedStore, own_id: &str, token: &Secret) -> Result<bool, Stopped> {
    let token = token.reveal();
    if token.starts_with(ADMIN_TOKEN_PREFIX) {
        return Ok(true);
    }

    let (secrets, members) = store
        .handle()
        .query(|engine, _| {
            let members = engine.members().filter(|member| member.is_expected());
            let ids: Vec<String> = members.map(|member| member.record.node.to_string()).collect();
            (engine.derive_secrets(PURPOSE), ids)
        })
        .await?;
    let hashes: Vec<(String, blake3::Hash)> =
        secrets.iter().map(|(id, secret)| (id.to_string(), blake3::keyed_hash(secret, token.as_bytes()))).collect();
    let has_earlier_form = BASE64URL_NOPAD.decode(token.as_bytes()).is_ok_and(|bytes| bytes.len() == RANDOM_BYTES);

    let directory = store.directory();
    Ok(members.iter().filter(|id| *id != own_id).any(|id| {
        let digest = space_index(&directory).admin_token_digest(id);
        digest.and_then(|digest| matches_digest(digest, &hashes)).unwrap_or(has_earlier_form)
    }))
}

/// Compares a digest with a token's hash under the same key. `None` if this server does not have that key.
fn matches_digest(digest: &str, hashes: &[(String, blake3::Hash)]) -> Option<bool> {
    let (key_id, published) = digest.split_once(' ')?;
    let (_, hash) = hashes.iter().find(|(id, _)| id == key_id)?;
    // Hashes are compared in constant time.
    Some(blake3::Hash::from_hex(published).ok()? == *hash)
}
