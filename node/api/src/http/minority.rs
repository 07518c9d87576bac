//! Middleware that marks the reads of a peer that reaches no majority of the machines.
//!
//! Such a peer may be the one that is cut off, and its ledger then lacks the changes of the others.

use std::cell::Cell;

use axum::extract::Request;
use axum::http::{HeaderValue, Method};
use axum::middleware::Next;
use axum::response::Response;

tokio::task_local! {
    /// The machines that are alive and known, from the handler's own read. A second read here would make every route
    /// wait for the brain.
    static MACHINES: Cell<Option<(u32, u32)>>;
}

/// Records the numbers of machines for the current request. The daemon's own calls of a handler have none.
pub fn note(alive: u32, known: u32) {
    let _ = MACHINES.try_with(|machines| machines.set(Some((alive, known))));
}

/// Adds the header `Rialto-Minority: ALIVE/KNOWN`.
pub async fn mark(request: Request, next: Next) -> Response {
    if request.method() != Method::GET {
        return next.run(request).await;
    }

    let handled = MACHINES.scope(Cell::new(None), async move {
        let response = next.run(request).await;
        (response, MACHINES.with(Cell::get))
    });
    let (mut response, machines) = handled.await;
    if let Some(value) = machines.and_then(|(alive, known)| header(alive, known)) {
        response.headers_mut().insert("rialto-minority", value);
    }
    response
}

fn header(alive: u32, known: u32) -> Option<HeaderValue> {
    if alive > known / 2 {
        return None;
    }
    HeaderValue::try_from(format!("{alive}/{known}")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_machines_are_no_majority() {
        assert_eq!([header(1, 1), header(2, 3), header(3, 4)], [None, None, None]);
        assert_eq!(header(1, 3).unwrap(), "1/3");
        assert_eq!(header(2, 4).unwrap(), "2/4");
    }
}
