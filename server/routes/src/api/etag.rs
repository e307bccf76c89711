//! `ETag`, `If-Match` and `If-None-Match` (RFC 9110), and `Knot-Base`.
//!
//! Parsing tolerates weak prefixes, missing quotes and proxy suffixes. In a condition, an unrecognized tag matches
//! nothing and is not an error.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use knot_api::documents::{BASE_HEADER, NO_BASE};
use knot_engine::{BaseVersion, Etag, EtagMatch, Precondition};

use super::error::{ApiError, RequestError};

pub(super) const ETAGS_MAX: usize = 64;

/// The number of hexadecimal digits in an ETag of knot.
const TAG_LENGTH: usize = 32;

const INVALID_BASE: RequestError = RequestError::BadHeader {
    name: "Knot-Base",
    why: "send one ETag of this document, or `none` if you had no such document",
};

pub(super) fn header(etag: Etag) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{etag}\"")).unwrap_or_else(|_| HeaderValue::from_static("\"\""))
}

pub(super) fn precondition(headers: &HeaderMap) -> Result<Precondition, ApiError> {
    Ok(Precondition {
        if_match: parse_header(headers, &header::IF_MATCH, "If-Match")?,
        if_none_match: parse_header(headers, &header::IF_NONE_MATCH, "If-None-Match")?,
    })
}

/// The version that the client has edited, if it names one.
pub(super) fn base(headers: &HeaderMap, is_required: bool) -> Result<Option<BaseVersion>, RequestError> {
    let mut values = headers.get_all(BASE_HEADER).iter();
    let Some(value) = values.next() else {
        return if is_required { Err(INVALID_BASE) } else { Ok(None) };
    };
    if values.next().is_some() {
        return Err(INVALID_BASE);
    }
    parse_base(value.to_str().map_err(|_| INVALID_BASE)?).map(Some)
}

/// Parses one value of `Knot-Base`.
pub(super) fn parse_base(text: &str) -> Result<BaseVersion, RequestError> {
    match next_tag(text.trim()) {
        Ok((NO_BASE, "")) => Ok(BaseVersion::Absent),
        Ok((tag, "")) => strip_proxy_suffix(tag).parse().map(BaseVersion::Etag).map_err(|_| INVALID_BASE),
        _ => Err(INVALID_BASE),
    }
}

/// Joins the tags of all lines of one header. Returns `None` if the request lacks it. Errors call the header `name`.
fn parse_header(headers: &HeaderMap, header: &HeaderName, name: &'static str) -> Result<Option<EtagMatch>, ApiError> {
    let mut found = None;
    for value in headers.get_all(header) {
        let bad = |why| ApiError::from(RequestError::BadHeader { name, why });
        let text = value.to_str().map_err(|_| bad("tags must be printable ASCII"))?;
        let tags = found.get_or_insert_with(|| EtagMatch::OneOf(Vec::new()));
        add_tags(tags, text).map_err(bad)?;
    }
    Ok(found)
}

/// Adds the tags of one header line. An error is the hint for the client.
fn add_tags(tags: &mut EtagMatch, text: &str) -> Result<(), &'static str> {
    let mut rest = text.trim();
    if rest == "*" {
        *tags = EtagMatch::Any;
        return Ok(());
    }

    let mut seen = 0_usize;
    while !rest.is_empty() {
        let (tag, after) = next_tag(rest)?;
        seen += 1;
        if seen > ETAGS_MAX {
            return Err("send at most 64 tags");
        }
        if let EtagMatch::OneOf(list) = &mut *tags
            && let Ok(etag) = strip_proxy_suffix(tag).parse()
        {
            list.push(etag);
        }
        rest = after;
    }
    if seen == 0 { Err("send \"*\" or a list of quoted tags") } else { Ok(()) }
}

/// Strips a compressing proxy's suffix, such as `-gzip` or `;br`.
fn strip_proxy_suffix(tag: &str) -> &str {
    match tag.split_at_checked(TAG_LENGTH) {
        Some((own, suffix)) if suffix.starts_with(['-', ';', ':']) => own,
        _ => tag,
    }
}

/// Returns the first tag, unquoted, and the rest of the list.
fn next_tag(text: &str) -> Result<(&str, &str), &'static str> {
    const MALFORMED: &str = "tags must be double-quoted and separated by commas";
    let text = text.strip_prefix("W/").unwrap_or(text);
    let (tag, after) = match text.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"').ok_or(MALFORMED)?,
        None => text.find(',').map_or((text, ""), |comma| text.split_at(comma)),
    };

    let after = after.trim_start();
    if after.is_empty() {
        return Ok((tag.trim_end(), after));
    }
    let after = after.strip_prefix(',').ok_or(MALFORMED)?;
    Ok((tag.trim_end(), after.trim_start_matches([',', ' ', '\t'])))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "00112233445566778899aabbccddeeff";
    const B: &str = "ffeeddccbbaa99887766554433221100";

    fn parse(values: &[&str]) -> Result<Option<EtagMatch>, ApiError> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(header::IF_MATCH, HeaderValue::from_str(value).unwrap());
        }
        Ok(precondition(&headers)?.if_match)
    }

    fn tags(tags: &[&str]) -> Option<EtagMatch> {
        Some(EtagMatch::OneOf(tags.iter().map(|tag| tag.parse().unwrap()).collect()))
    }

    #[test]
    fn a_header_is_quoted_and_reads_back() {
        let etag: Etag = A.parse().unwrap();
        let text = header(etag);
        assert_eq!(text.to_str().unwrap(), format!("\"{A}\""));
        assert_eq!(parse(&[text.to_str().unwrap()]).unwrap(), tags(&[A]));
    }

    #[test]
    fn lists_stars_and_weak_tags_are_read() {
        assert_eq!(parse(&[]).unwrap(), None);
        assert_eq!(parse(&["*"]).unwrap(), Some(EtagMatch::Any));
        assert_eq!(parse(&[&format!("\"{A}\" , W/\"{B}\"")]).unwrap(), tags(&[A, B]));
        assert_eq!(parse(&[&format!("{A},{B}")]).unwrap(), tags(&[A, B]));
        assert_eq!(parse(&[&format!("\"{A}\""), &format!("\"{B}\"")]).unwrap(), tags(&[A, B]));
        assert_eq!(parse(&[&format!(r#""{A}",, "{B}","#)]).unwrap(), tags(&[A, B]));
    }

    #[test]
    fn proxy_suffixes_are_ignored() {
        for mark in ["-gzip", "-br", "--gzip", ";gzip", "-zstd", ":0"] {
            assert_eq!(parse(&[&format!("\"{A}{mark}\"")]).unwrap(), tags(&[A]), "{mark}");
            assert_eq!(parse(&[&format!("W/\"{A}{mark}\", \"{B}\"")]).unwrap(), tags(&[A, B]), "{mark}");
        }
        assert_eq!(parse(&[&format!("\"{A}00\"")]).unwrap(), tags(&[]), "another tag, not a mark");
    }

    #[test]
    fn foreign_tags_match_nothing() {
        assert_eq!(parse(&["\"a, comma\""]).unwrap(), tags(&[]));
        assert_eq!(parse(&[&format!("\"xyz\", \"{A}\"")]).unwrap(), tags(&[A]));
    }

    #[test]
    fn malformed_lists_are_refused() {
        for text in ["", "\"open", &format!("\"{A}\" \"{B}\""), &"\"a\",".repeat(ETAGS_MAX + 1)] {
            assert!(parse(&[text]).is_err(), "{text}");
        }
    }
}
