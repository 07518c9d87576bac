//! The middleware that gives each request a tracing span, which connects its lines in the peer's log.
//!
//! # Invariants
//!
//! - A span holds the route's pattern, and never the path, the query or a header, because those can contain a secret.
//! - The middleware runs before authentication, so the only text that a client chooses is an app's valid name.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{MatchedPath, RawPathParams, Request};
use axum::middleware::Next;
use axum::response::Response;
use rialto_protocol::model::app::is_dns_label;
use tracing::{Instrument, Span, field};

/// The methods that a span names. A client can invent others.
const METHODS: [&str; 6] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"];

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Handles a request within its span, which ends when the response begins.
pub async fn trace(
    parameters: Result<RawPathParams, RawPathParamsRejection>,
    request: Request,
    next: Next,
) -> Response {
    let span = request_span(&request, parameters.ok());
    let response = next.run(request).instrument(span.clone()).await;

    span.in_scope(|| tracing::debug!(status = response.status().as_u16(), "responded"));
    response
}

fn request_span(request: &Request, parameters: Option<RawPathParams>) -> Span {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let method = METHODS.into_iter().find(|method| *method == request.method().as_str()).unwrap_or("other");
    let route = request.extensions().get::<MatchedPath>().map_or("unknown", MatchedPath::as_str);
    let app = parameters.as_ref().and_then(|parameters| app_name(parameters.iter()));

    tracing::info_span!(parent: None, "request", id, %method, %route, app = app.map(field::display))
}

/// The app among the parameters of a path, if its name is valid.
fn app_name<'a>(mut parameters: impl Iterator<Item = (&'a str, &'a str)>) -> Option<&'a str> {
    let (_, app) = parameters.find(|(name, _)| *name == "app")?;
    is_dns_label(app).then_some(app)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::Router;
    use axum::body::Body;
    use axum::middleware::from_fn;
    use axum::routing::put;
    use tower::ServiceExt;

    use super::*;

    #[tokio::test]
    async fn a_line_of_a_handler_names_its_route_and_app_but_not_the_query() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::new(file.reopen().unwrap()));
        let _default = tracing::subscriber::set_default(log.finish());

        async fn handler() {
            tracing::info!("handled");
        }
        let router: Router = Router::new().route("/v1/apps/{app}", put(handler)).layer(from_fn(trace));
        let request = axum::http::Request::put("/v1/apps/shop?token=secret").body(Body::empty()).unwrap();
        assert!(router.oneshot(request).await.unwrap().status().is_success());

        let text = std::fs::read_to_string(file.path()).unwrap();
        let line = text.lines().find(|line| line.ends_with("handled")).unwrap();
        assert!(line.contains(" request{id="), "{line}");
        assert!(line.contains(" method=PUT route=/v1/apps/{app} app=shop}"), "{line}");
        assert!(!text.contains("secret"), "{text}");
    }

    #[test]
    fn a_span_takes_only_a_valid_app_name_from_the_path() {
        assert_eq!(app_name([("revision", "3"), ("app", "shop")].into_iter()), Some("shop"));
        assert_eq!(app_name([("token", "secret")].into_iter()), None);
        assert_eq!(app_name([("app", "shop}: forged")].into_iter()), None);
    }
}
