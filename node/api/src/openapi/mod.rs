//! `GET /v1/openapi.json`: the OpenAPI description of the route table.
//!
//! The daemon serves the committed file `docs/openapi.json`. A test in `document` generates that file, which keeps the
//! schemas' code out of the program. `signature` derives each operation from the types of its handler, and `schemas`
//! tidies the generated JSON schemas.
#![cfg_attr(not(test), allow(dead_code, reason = "only a test runs the generator"))]

mod document;
mod schemas;
pub mod signature;

use std::sync::LazyLock;

use axum::Json;
use serde_json::Value;

use super::Shared;
use super::http::error::Problem;
pub use document::Operation;

const COMMITTED: &str = include_str!("../../../../docs/openapi.json");

pub async fn serve(_: Shared) -> Result<Json<&'static Value>, Problem> {
    static DOCUMENT: LazyLock<Value> = LazyLock::new(openapi);
    Ok(Json(&*DOCUMENT))
}

/// Returns the OpenAPI 3.1 description of the HTTP API.
pub fn openapi() -> Value {
    serde_json::from_str(COMMITTED).expect("a test compares the file with the generated JSON")
}
