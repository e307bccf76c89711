//! Parses document and collection paths.
//!
//! Paths are split before percent-decoding, so `%2F` is never a separator. Within a key, `/` and `%2F` are equivalent,
//! except that a trailing literal `/history` selects the history.

use knot_engine::documents::{COLLECTION_BYTES_MAX, DocumentId, NameError, Scope, ZONE_BYTES_MAX, is_label};
use percent_encoding::percent_decode_str;

use super::error::{ApiError, RequestError};

/// What a path with a key names.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Document(DocumentId),
    History(DocumentId),
}

/// Parses the path of a document or its history.
pub(super) fn resource(path: &str) -> Result<Resource, ApiError> {
    let (scope, rest) = split_scope(path)?;
    let (collection, key) = rest.split_once('/').ok_or(ApiError::NoRoute)?;
    let collection = decode(collection)?;
    match key.strip_suffix("/history") {
        Some(key) if !key.is_empty() => Ok(Resource::History(DocumentId::new(scope, &collection, &decode(key)?)?)),
        _ => Ok(Resource::Document(DocumentId::new(scope, &collection, &decode(key)?)?)),
    }
}

/// Parses a path that ends with a collection.
pub(super) fn collection(path: &str) -> Result<(Scope, String), ApiError> {
    let (scope, rest) = split_scope(path)?;
    Ok((scope, collection_name(rest)?))
}

/// The collection in a path, which may go on with a key.
pub(super) fn collection_of(path: &str) -> Result<String, ApiError> {
    let (_, rest) = split_scope(path)?;
    collection_name(rest.split('/').next().unwrap_or_default())
}

/// Decodes and validates the name of a collection.
pub fn collection_name(text: &str) -> Result<String, ApiError> {
    let collection = decode(text)?;
    if is_label(&collection, COLLECTION_BYTES_MAX) { Ok(collection) } else { Err(NameError::Collection.into()) }
}

/// Returns the scope of a path, and the rest from its collection on.
fn split_scope(path: &str) -> Result<(Scope, &str), ApiError> {
    if let Some(rest) = path.strip_prefix("/api/").and_then(strip_format) {
        return Ok((Scope::Global, rest));
    }

    let rest = path.strip_prefix("/api/zones/").ok_or(ApiError::NoRoute)?;
    let (zone, rest) = rest.split_once('/').ok_or(ApiError::NoRoute)?;
    let rest = strip_format(rest).ok_or(ApiError::NoRoute)?;
    Ok((self::zone(decode(zone)?)?, rest))
}

/// Validates the name of a zone.
pub(super) fn zone(name: String) -> Result<Scope, ApiError> {
    if is_label(&name, ZONE_BYTES_MAX) { Ok(Scope::Zone(name.into())) } else { Err(NameError::Zone.into()) }
}

/// Removes the segment before the collection, which selects JSON, an Automerge file or a batch. All need the same rights.
fn strip_format(path: &str) -> Option<&str> {
    ["documents/", "automerge/", "batch/"].into_iter().find_map(|format| path.strip_prefix(format))
}

/// Undoes percent-encoding, and refuses malformed escapes and invalid UTF-8.
pub fn decode(text: &str) -> Result<String, ApiError> {
    // `percent_decode_str` would keep a malformed escape as it is.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return Err(RequestError::BadPath("a % in the path is not followed by two hexadecimal digits").into());
    }
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| RequestError::BadPath("the path is not UTF-8 when decoded"))?.into_owned())
}

/// Percent-encodes all but RFC 3986 unreserved characters.
pub fn encode(text: &str) -> String {
    knot_api::documents::percent_encode(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(scope: Scope, collection: &str, key: &str) -> Resource {
        Resource::Document(DocumentId::new(scope, collection, key).unwrap())
    }

    fn history(key: &str) -> Resource {
        Resource::History(DocumentId::new(Scope::Global, "users", key).unwrap())
    }

    #[test]
    fn keys_may_hold_slashes_plain_or_encoded() {
        for path in ["/api/documents/users/a/b", "/api/documents/users/a%2Fb", "/api/documents/users/a%2fb"] {
            assert_eq!(resource(path).unwrap(), document(Scope::Global, "users", "a/b"));
        }
        assert_eq!(resource("/api/documents/users/%C3%A9+x").unwrap(), document(Scope::Global, "users", "\u{e9}+x"));
        assert_eq!(
            resource("/api/zones/eu-1/documents/users/documents/x").unwrap(),
            document(Scope::Zone("eu-1".into()), "users", "documents/x")
        );
    }

    #[test]
    fn a_plain_history_suffix_is_the_history() {
        assert_eq!(resource("/api/documents/users/ann/history").unwrap(), history("ann"));
        assert_eq!(resource("/api/documents/users/a/b/history").unwrap(), history("a/b"));
        assert_eq!(resource("/api/documents/users/ann%2Fhistory/history").unwrap(), history("ann/history"));
        assert_eq!(
            resource("/api/documents/users/ann%2Fhistory").unwrap(),
            document(Scope::Global, "users", "ann/history")
        );
        assert_eq!(resource("/api/documents/users/history").unwrap(), document(Scope::Global, "users", "history"));
    }

    #[test]
    fn encoding_round_trips() {
        let text = "a/b c?d&e=\u{e9}%+";
        assert_eq!(decode(&encode(text)), Ok(text.to_owned()));
        assert_eq!(encode(text), "a%2Fb%20c%3Fd%26e%3D%C3%A9%25%2B");
        assert_eq!(encode("a/b c%\u{e9}.-_~"), "a%2Fb%20c%25%C3%A9.-_~");
    }

    #[test]
    fn malformed_paths_are_refused() {
        for path in [
            "/api/documents/users/%",
            "/api/documents/users/%2",
            "/api/documents/users/%zz",
            "/api/documents/users/%%41",
            "/api/documents/users/%4%41",
            "/api/documents/users/%FF",
        ] {
            assert!(matches!(resource(path), Err(ApiError::Request(RequestError::BadPath(_)))), "{path}");
        }
        let long = format!("/api/documents/users/{}", "k".repeat(513));
        for path in
            ["/api/documents/us%20ers/a", "/api/documents/users/%00", "/api/zones/a%2Fb/documents/users/a", &long]
        {
            assert!(matches!(resource(path), Err(ApiError::Name(_))), "{path}");
        }
        assert_eq!(collection("/api/documents/us%2Fers"), Err(NameError::Collection.into()));
        assert_eq!(collection("/api/zones/uk/documents/users"), Ok((Scope::Zone("uk".into()), "users".to_owned())));
    }
}
