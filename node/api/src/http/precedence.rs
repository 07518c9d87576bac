//! Middleware that keeps a crowd of readers from delaying the requests that change something.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use rialto_node_driver::handle::Handle;

pub async fn favour_changes(request: Request, next: Next) -> Response {
    let is_reader = request.method().is_safe();
    let response = next.run(request);
    if is_reader { response.await } else { Handle::preparing_change(response).await }
}
