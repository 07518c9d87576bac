//! Serves the dashboard's files. They hold no data of the cluster, so they need no credentials.

use std::io::Write;
use std::sync::{LazyLock, OnceLock};

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::ndjson::accepts_gzip;

/// The files of `node/ui` by their relative paths, from `build.rs`.
static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/ui_files.rs"));
/// The files in gzip, in the same order. Each is compressed at its first request.
static COMPRESSED: LazyLock<Vec<OnceLock<Option<Vec<u8>>>>> =
    LazyLock::new(|| FILES.iter().map(|_| OnceLock::new()).collect());

/// Allows only this origin's files and API. Inline code, framing and the parsing of strings as markup are forbidden.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Whether a path belongs to the dashboard.
pub fn serves(path: &str) -> bool {
    path == "/" || path == "/ui" || path.starts_with("/ui/")
}

pub fn add_routes(router: Router<Shared>) -> Router<Shared> {
    let router = router.route("/", get(redirect)).route("/ui", get(redirect));
    router.route("/ui/", get(file)).route("/ui/{*path}", get(file))
}

async fn redirect() -> Redirect {
    Redirect::temporary("/ui/")
}

/// Responds with a file. Every path outside `/ui/assets/` is a view, which the browser renders in the same page.
async fn file(uri: Uri, request: HeaderMap) -> Result<Response, Problem> {
    let name = uri.path().strip_prefix("/ui/assets/").unwrap_or("index.html");
    let found = FILES.iter().position(|(known, _)| *known == name);
    let index = found.ok_or_else(|| Problem::not_found(uri.path()).at("path"))?;
    let (_, content) = FILES[index];
    let tag = format!("W/\"{}\"", &blake3::hash(content).to_hex()[..16]);
    let known = request.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok());
    let mut response = if known.is_some_and(|known| known.contains(&tag)) {
        StatusCode::NOT_MODIFIED.into_response()
    } else if accepts_gzip(&request)
        && let Some(compressed) = COMPRESSED[index].get_or_init(|| compress(content).ok())
    {
        ([(header::CONTENT_ENCODING, "gzip")], compressed.as_slice()).into_response()
    } else {
        content.into_response()
    };
    let headers = response.headers_mut();
    for (field, value) in [
        (header::CONTENT_TYPE, media_type(name)),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        // An upgrade changes the files but not their names.
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept-encoding"),
    ] {
        headers.insert(field, HeaderValue::from_static(value));
    }
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        headers.insert(header::ETAG, tag);
    }
    Ok(response)
}

fn compress(content: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content)?;
    encoder.finish()
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    }
}
