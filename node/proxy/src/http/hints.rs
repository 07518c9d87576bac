//! Carries Early Hints (status 103) from a task that speaks HTTP/1 to a client that speaks HTTP/2.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use hyper::{HeaderMap, Request, Response, StatusCode};

use super::headers;
use crate::lock;

/// The most hints for one request.
const MAX_HINTS: usize = 4;

/// hyper calls back while the request's own task reads from the backend, so the queue wakes nobody.
#[derive(Clone, Default)]
pub(super) struct Hints(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    unsent: VecDeque<HeaderMap>,
    received: usize,
}

impl Hints {
    /// Collects the hints that a task sends for this request.
    pub fn listen<B>(&self, request: &mut Request<B>) {
        let queue = self.0.clone();
        hyper::ext::on_informational(request, move |response| {
            let mut queue = lock(&queue);
            if response.status() == StatusCode::EARLY_HINTS && queue.received < MAX_HINTS {
                queue.received += 1;
                queue.unsent.push_back(response.headers().clone());
            }
        });
    }

    pub fn take(&self) -> Option<Response<()>> {
        let mut headers = lock(&self.0).unsent.pop_front()?;
        headers::remove_hop_by_hop(&mut headers, |name| name == "content-length");
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::EARLY_HINTS;
        *response.headers_mut() = headers;
        Some(response)
    }
}
