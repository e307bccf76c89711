//! Static assets. URLs include a content hash, so browsers can cache them forever.

use std::sync::LazyLock;

use axum::extract::Path;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

/// A file that is compiled into the binary.
struct Asset {
    name: &'static str,
    media_type: &'static str,
    text: &'static str,
}

const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Every page loads these.
const SHARED: [Asset; 5] = [
    Asset { name: "knot.css", media_type: STYLE, text: include_str!("../static/knot.css") },
    Asset { name: "knot.js", media_type: SCRIPT, text: include_str!("../static/knot.js") },
    Asset { name: "drafts.js", media_type: SCRIPT, text: include_str!("../static/drafts.js") },
    Asset { name: "htmx.js", media_type: SCRIPT, text: include_str!("../static/htmx.js") },
    Asset { name: "icon.svg", media_type: "image/svg+xml", text: include_str!("../static/icon.svg") },
];

/// Only a space's page and its terminal load these.
const SPACE_ASSETS: [Asset; 6] = [
    Asset { name: "stream.js", media_type: SCRIPT, text: include_str!("../static/stream.js") },
    Asset { name: "log.js", media_type: SCRIPT, text: include_str!("../static/log.js") },
    Asset { name: "terminal.js", media_type: SCRIPT, text: include_str!("../static/terminal.js") },
    Asset { name: "xterm.js", media_type: SCRIPT, text: include_str!("../static/xterm.js") },
    Asset { name: "xterm-fit.js", media_type: SCRIPT, text: include_str!("../static/xterm-fit.js") },
    Asset { name: "xterm.css", media_type: STYLE, text: include_str!("../static/xterm.css") },
];

/// The URL of each asset, with its version.
#[derive(Debug)]
pub(crate) struct AssetUrls {
    pub(crate) style: String,
    pub(crate) script: String,
    pub(crate) drafts: String,
    pub(crate) htmx: String,
    pub(crate) icon: String,
    pub(crate) stream: String,
    pub(crate) log: String,
    pub(crate) terminal: String,
    pub(crate) xterm: String,
    pub(crate) xterm_fit: String,
    pub(crate) xterm_style: String,
}

pub(crate) static ASSET_URLS: LazyLock<AssetUrls> = LazyLock::new(|| {
    let [style, script, drafts, htmx, icon] = SHARED.each_ref().map(url);
    let [stream, log, terminal, xterm, xterm_fit, xterm_style] = SPACE_ASSETS.each_ref().map(url);
    AssetUrls { style, script, drafts, htmx, icon, stream, log, terminal, xterm, xterm_fit, xterm_style }
});

fn url(asset: &Asset) -> String {
    format!("/static/{}?v={}", asset.name, version(asset))
}

fn version(asset: &Asset) -> String {
    blake3::hash(asset.text.as_bytes()).to_hex().chars().take(16).collect()
}

pub(crate) async fn serve(Path(name): Path<String>, uri: Uri) -> Response {
    let Some(asset) = SHARED.iter().chain(&SPACE_ASSETS).find(|asset| asset.name == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };

    // During a rolling upgrade, a page may request another version. The browser must not keep ours under that URL.
    let is_current_version = uri.query().and_then(|query| query.strip_prefix("v=")) == Some(version(asset).as_str());
    let caching = if is_current_version { "public, max-age=31536000, immutable" } else { "no-cache" };
    ([(header::CONTENT_TYPE, asset.media_type), (header::CACHE_CONTROL, caching)], asset.text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asset budget in bytes.
    const WEIGHT_MAX: usize = 80 << 10;

    #[test]
    fn a_first_visit_loads_little() {
        let weight: usize = SHARED.iter().map(|asset| asset.text.len()).sum();
        assert!(weight < WEIGHT_MAX, "{weight} bytes");
    }

    #[test]
    fn assets_have_no_external_urls() {
        // Licences and XML namespaces contain URLs.
        let is_exempt = |name: &str| name.starts_with("xterm") || ["htmx.js", "icon.svg"].contains(&name);
        for asset in SHARED.iter().chain(&SPACE_ASSETS).filter(|asset| !is_exempt(asset.name)) {
            assert!(!asset.text.contains("://"), "{}", asset.name);
        }
    }
}
