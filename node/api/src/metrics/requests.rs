//! The middleware that counts and times the API's requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use axum::extract::{MatchedPath, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use rialto_protocol::base::histogram::Histogram;

use super::catalog::{API_DURATION, API_RESPONSES};
use super::scrape::Scrape;

/// The methods that are timed. A client can invent others.
const METHODS: [&str; 6] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"];

/// The requests since the peer started. The labels come from fixed sets, so a client cannot make it grow without bound.
#[derive(Default)]
pub struct Requests(Mutex<Totals>);

#[derive(Clone, Default)]
struct Totals {
    responses: BTreeMap<StatusCode, u64>,
    /// By path pattern and method.
    durations: BTreeMap<(String, &'static str), Histogram>,
}

impl Requests {
    pub(super) fn collect(&self, scrape: &mut Scrape) {
        let totals = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for (status, count) in totals.responses {
            scrape.add(&API_RESPONSES, &[status.as_str()], count as f64);
        }
        for ((route, method), histogram) in totals.durations {
            scrape.add_histogram(&API_DURATION, &[method, &route], histogram);
        }
    }
}

/// Records the status of each response, and the time until it began.
pub async fn measure(State(requests): State<Arc<Requests>>, request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>().map(|path| path.as_str().to_owned());
    let method = METHODS.into_iter().find(|method| *method == request.method().as_str());
    let begun = Instant::now();
    let response = next.run(request).await;
    let (status, took) = (response.status(), begun.elapsed());
    let is_timed = !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::METHOD_NOT_ALLOWED);
    let mut totals = requests.0.lock().unwrap_or_else(PoisonError::into_inner);
    *totals.responses.entry(status).or_default() += 1;
    if let Some(key) = route.zip(method).filter(|_| is_timed) {
        totals.durations.entry(key).or_insert(Histogram::SHORT).record(took, 1);
    }
    response
}
