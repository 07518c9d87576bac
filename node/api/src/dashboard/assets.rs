//! Serves the dashboard's files. They hold no data of the cluster, so they need no credentials.

use std::borrow::Cow;
use std::io::Write;
use std::path::{Component, Path};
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
/// The directory `node/ui` that a development build was made from. An edit there shows after a reload of the page.
const CHECKOUT: Option<&str> = option_env!("RIALTO_UI_CHECKOUT");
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
    let found = find(name, CHECKOUT.map(Path::new));
    let Asset { content, index } = found.ok_or_else(|| Problem::not_found(uri.path()).at("path"))?;

    let tag = format!("W/\"{}\"", &blake3::hash(&content).to_hex()[..16]);
    let known = request.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok());
    let mut response = if known.is_some_and(|known| known.contains(&tag)) {
        StatusCode::NOT_MODIFIED.into_response()
    } else if accepts_gzip(&request)
        && let Some(index) = index
        && let Some(compressed) = COMPRESSED[index].get_or_init(|| compress(&content).ok())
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

struct Asset {
    content: Cow<'static, [u8]>,
    /// Its place in [`FILES`]. An edited file has none.
    index: Option<usize>,
}

/// Finds an embedded file, or its edited version if the checkout is on this machine.
fn find(name: &str, checkout: Option<&Path>) -> Option<Asset> {
    let index = FILES.iter().position(|(known, _)| *known == name);
    let embedded = index.map(|index| Asset { content: FILES[index].1.into(), index: Some(index) });
    let Some(checkout) = checkout.filter(|checkout| checkout.is_dir()) else { return embedded };

    // The request chooses the name, so it must not lead out of the directory.
    if !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
        return None;
    }
    let content = std::fs::read(checkout.join(name)).ok()?;
    match embedded {
        Some(asset) if asset.content == content => Some(asset),
        _ => Some(Asset { content: content.into(), index: None }),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkout_overrides_the_embedded_files_and_exposes_nothing_else() {
        let parent = tempfile::tempdir().unwrap();
        let checkout = parent.path().join("ui");
        let read = |name: &str| find(name, Some(&checkout)).map(|asset| asset.content.into_owned());
        assert_eq!(read("main.js").unwrap(), &*find("main.js", None).unwrap().content);

        std::fs::create_dir(&checkout).unwrap();
        for path in ["ui/main.js", "ui/new.js", "secret.js"] {
            std::fs::write(parent.path().join(path), path).unwrap();
        }
        assert_eq!(read("main.js").unwrap(), b"ui/main.js");
        assert_eq!(read("new.js").unwrap(), b"ui/new.js");
        for name in ["index.html", "../secret.js", &parent.path().join("secret.js").to_string_lossy()] {
            assert_eq!(read(name), None, "{name}");
        }
    }
}
