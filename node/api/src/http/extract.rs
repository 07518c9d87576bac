//! Request extractors for bodies, path segments and queries. They bound the input and report the position of an error.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use futures::StreamExt;
use rialto_node_base::json::check_size;
use rialto_node_base::pool::Pool;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::ChangeId;
use schemars::JsonSchema;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use super::caller::Caller;
use super::error::Problem;
use crate::Shared;
use crate::audit::Trail;
use crate::pools::exhausted;

/// Maximum size of a request body. Image archives are streamed and exempt.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Timeout for receiving a whole body.
const BODY_TIME_MAX: Duration = Duration::from_secs(30);

/// A JSON body. The content type is ignored.
pub struct Json<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Shared> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, api: &Shared) -> Result<Self, Problem> {
        let (namespace, trail) = (namespace_of(&request, api), Trail::of(request.extensions()));
        Self::receive(request.into_body(), &api.pools.body_bytes, &namespace, trail).await
    }
}

/// The namespace of a request. An extractor gets the router's state, which does not know the caller.
pub(crate) fn namespace_of(request: &Request, state: &Shared) -> String {
    request.extensions().get::<Arc<Caller>>().unwrap_or(&state.caller).scope.namespace.clone()
}

impl<T: DeserializeOwned> Json<T> {
    /// Reads a body once `pool` has room for it.
    async fn receive(body: Body, pool: &Pool, namespace: &str, trail: Trail) -> Result<Self, Problem> {
        let length = check_length(&body, BODY_BYTES_MAX)?;
        let permit = tokio::time::timeout(BODY_TIME_MAX, pool.take_many(namespace, length)).await;
        let _permit = permit.map_err(|_| exhausted(namespace, "request bodies"))?;
        let bytes = read_body(body, BODY_BYTES_MAX).await?;
        read_json(&bytes).map(Json).inspect(|_| trail.body(&bytes))
    }
}

/// Parses JSON. An unknown field at any depth is an error that names the first such field.
pub fn read_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    check_size(bytes).map_err(|error| Problem::invalid(format!("invalid JSON body: {error}")).at("body"))?;
    let mut unknown = None;
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let value = serde_ignored::deserialize(&mut json, keep_first(&mut unknown));
    let value = value.and_then(|value| json.end().map(|()| value)).map_err(|error| {
        let place = format!("body:{}:{}", error.line(), error.column());
        Problem::invalid(format!("invalid JSON body: {error}")).at(place)
    })?;
    match unknown {
        Some(path) => Err(Problem::invalid(format!("unknown field `{path}`")).at(path)),
        None => Ok(value),
    }
}

/// A closure inside [`read_json`] would have another type for each `T`, and all nested parsers would be compiled again.
fn keep_first(first: &mut Option<String>) -> impl FnMut(serde_ignored::Path<'_>) {
    |path| _ = first.get_or_insert_with(|| path.to_string())
}

/// Rejects a body that announces more than `bytes_max` bytes. Returns the most that it can have.
pub fn check_length(body: &Body, bytes_max: usize) -> Result<usize, Problem> {
    match body.size_hint().exact() {
        Some(length) if length > bytes_max as u64 => Err(too_large(bytes_max)),
        length => Ok(length.map_or(bytes_max, |length| length as usize)),
    }
}

pub(crate) fn too_large(bytes_max: usize) -> Problem {
    let message = format!("the request body exceeds the limit of {bytes_max} bytes");
    Problem::invalid(message).at("body").with_status(StatusCode::PAYLOAD_TOO_LARGE)
}

/// Reads a whole body of at most `bytes_max` bytes.
pub async fn read_body(body: Body, bytes_max: usize) -> Result<Bytes, Problem> {
    // Each chunk is copied at once, because a chunk of one byte can hold a whole buffer.
    let read = async {
        let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
        while let Some(chunk) = chunks.next().await {
            let chunk =
                chunk.map_err(|error| Problem::invalid(format!("cannot read the request body: {error}")).at("body"))?;
            if bytes.len() + chunk.len() > bytes_max {
                return Err(too_large(bytes_max));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(Bytes::from(bytes))
    };
    tokio::time::timeout(BODY_TIME_MAX, read).await.unwrap_or_else(|_| {
        let problem = Problem::new(ErrorCode::TimedOut, "timed out reading the request body");
        Err(problem.at("body").with_status(StatusCode::REQUEST_TIMEOUT))
    })
}

/// The single variable segment of a route.
pub struct Segment(pub String);

impl<S: Send + Sync> FromRequestParts<S> for Segment {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        match Path::<String>::from_request_parts(parts, state).await {
            Ok(Path(segment)) => Ok(Self(segment)),
            Err(error) => Err(Problem::invalid(error.body_text()).at("path")),
        }
    }
}

/// The two variable segments of a route.
pub struct Segments(pub String, pub String);

impl<S: Send + Sync> FromRequestParts<S> for Segments {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        match Path::<(String, String)>::from_request_parts(parts, state).await {
            Ok(Path((first, second))) => Ok(Self(first, second)),
            Err(error) => Err(Problem::invalid(error.body_text()).at("path")),
        }
    }
}

/// The query parameters. Unknown keys are rejected.
pub struct Options<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Options<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        match Query::<T>::from_request_parts(parts, state).await {
            Ok(Query(options)) => Ok(Self(options)),
            Err(error) => Err(Problem::invalid(error.body_text()).at("query")),
        }
    }
}

/// The query of an endpoint without parameters. It rejects parameters that were meant for another endpoint.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NoOptions {}

/// Parses a boolean query parameter: `?all`, `?all=true` or `?all=1`, and `false` or `0`.
pub fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.as_str() {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        other => Err(D::Error::custom(format!("expected true or false, found `{other}`"))),
    }
}

/// Parses a client-chosen change id.
pub fn change_id(text: &str) -> Result<ChangeId, Problem> {
    ChangeId::from_hex(text).ok_or_else(|| Problem::invalid("`change` must be 32 hexadecimal digits").at("change"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Scale {
        #[allow(dead_code)]
        replicas: u32,
    }

    async fn refusal(body: Body) -> Problem {
        Json::<Scale>::receive(body, &Pool::new(BODY_BYTES_MAX), "a", Trail::default())
            .await
            .err()
            .expect("it is refused")
    }

    #[tokio::test]
    async fn invalid_body_is_rejected_with_its_position() {
        let cases: [(&[u8], Option<&str>); 6] = [
            (b"", Some("body:1:0")),
            (b"{\n  \"replicas\": x}", Some("body:2:15")),
            (b"{\"replicas\": -1}", Some("body:1:15")),
            (b"{}", Some("body:1:2")),
            (b"\xff\xfe", Some("body:1:1")),
            (b"{\"replicas\": 4294967296}", Some("body:1:23")),
        ];
        for (bytes, place) in cases {
            let problem = refusal(Body::from(bytes)).await;
            assert_eq!(problem.body().place.as_deref(), place, "{}", String::from_utf8_lossy(bytes));
            assert_eq!(problem.status(), 400);
        }
    }

    #[tokio::test]
    async fn body_over_one_mebibyte_is_rejected() {
        let bytes = vec![b' '; BODY_BYTES_MAX + 1];
        let announced = Body::from(bytes.clone());
        assert_eq!(check_length(&announced, BODY_BYTES_MAX).unwrap_err().status(), 413, "before it is read");
        for body in [announced, Body::from_stream(Body::from(bytes).into_data_stream())] {
            assert_eq!(refusal(body).await.status(), 413);
        }
    }

    #[test]
    fn change_id_is_32_hex_digits() {
        assert!(change_id("00112233445566778899aabbccddeeff").is_ok());
        for bad in ["", "0", "00112233445566778899aabbccddeef", "g0112233445566778899aabbccddeeff", "é"] {
            assert!(change_id(bad).is_err(), "{bad:?}");
        }
    }
}
