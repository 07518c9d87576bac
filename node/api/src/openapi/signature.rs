//! Derives the description of an operation from the signature of its handler.

use std::marker::PhantomData;

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::{Extension, Json};
use rialto_protocol::api::session::UPGRADE;
use schemars::JsonSchema;
use serde_json::{Value, json};

use super::Operation;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, Options, Segment, Segments};
use crate::http::ndjson;
use crate::http::principal::Identity;

const JSON: &str = "application/json";
const BINARY: &str = "application/octet-stream";

/// A handler, whose arguments `A` describe the request.
pub trait Signature<A> {
    /// What the handler returns if it succeeds.
    type Success;

    fn describe(operation: &mut Operation<'_>);
}

macro_rules! signatures {
    ($(($($argument:ident),+))+) => {$(
        impl<H, F, R, $($argument: Input),+> Signature<($($argument,)+)> for H
        where
            H: Fn($($argument),+) -> F,
            F: Future<Output = Result<R, Problem>>,
        {
            type Success = R;

            fn describe(operation: &mut Operation<'_>) {
                $($argument::describe(operation);)+
            }
        }
    )+};
}
signatures!((A1)(A1, A2)(A1, A2, A3)(A1, A2, A3, A4)(A1, A2, A3, A4, A5)(A1, A2, A3, A4, A5, A6));

/// An argument of a handler. The default is for those that read neither the query nor the body.
pub trait Input {
    fn describe(_: &mut Operation<'_>) {}
}

impl Input for Shared {}
impl Input for Identity {}
impl Input for Segment {}
impl Input for Segments {}
impl Input for HeaderMap {}
impl Input for Request {}
impl<T> Input for Option<Extension<T>> {}

impl<T: JsonSchema> Input for Options<T> {
    fn describe(operation: &mut Operation<'_>) {
        operation.query(T::json_schema);
    }
}

impl<T: JsonSchema> Input for extract::Json<T> {
    fn describe(operation: &mut Operation<'_>) {
        operation.body(JSON, |generator| generator.subschema_for::<T>());
    }
}

impl Input for Body {
    fn describe(operation: &mut Operation<'_>) {
        operation.body(BINARY, |_| schemars::json_schema!({ "type": "string", "format": "binary" }));
    }
}

/// A successful response. The types below stand for those that a handler builds as an untyped `Response`.
pub trait Output {
    fn describe(operation: &mut Operation<'_>);
}

impl<T: JsonSchema> Output for Json<T> {
    fn describe(operation: &mut Operation<'_>) {
        let schema = operation.generator.subschema_for::<T>();
        operation.content(JSON, json!({ "schema": schema }));
    }
}

/// Either of two responses, depending on the request.
impl<A: Output, B: Output> Output for (A, B) {
    fn describe(operation: &mut Operation<'_>) {
        A::describe(operation);
        B::describe(operation);
    }
}

/// A stream with one `T` per line.
pub struct Ndjson<T>(PhantomData<T>);

impl<T: JsonSchema> Output for Ndjson<T> {
    fn describe(operation: &mut Operation<'_>) {
        let schema = operation.generator.subschema_for::<T>();

        // oapi-codegen omits a type that only an extension refers to. A schema of the lines themselves would make
        // other generators parse the whole stream as one line.
        let lines = json!({ "type": "array", "items": schema });
        let text = json!({ "type": "string", "contentMediaType": ndjson::MEDIA_TYPE, "contentSchema": lines });

        // OpenAPI 3.1 cannot describe the items of a stream. This extension is `itemSchema` of 3.2.
        operation.content(ndjson::MEDIA_TYPE, json!({ "schema": text, "x-itemSchema": schema }));
    }
}

/// An upgrade of the connection to the session protocol.
pub enum Session {}

impl Output for Session {
    fn describe(operation: &mut Operation<'_>) {
        let description =
            format!("With `Upgrade: {UPGRADE}`, the connection becomes a [session](programs/api.md#sessions).");
        operation.fields["responses"]["101"] = json!({ "description": description });
    }
}

/// The schema of a response that is not JSON. Without one, a generated client discards the response.
fn opaque_schema(media_type: &str) -> Value {
    if media_type.contains("text") {
        json!({ "type": "string" })
    } else {
        json!({ "type": "string", "format": "binary" })
    }
}

macro_rules! opaque {
    ($($name:ty => $media_type:expr,)+) => {$(
        impl Output for $name {
            fn describe(operation: &mut Operation<'_>) {
                operation.content($media_type, json!({ "schema": opaque_schema($media_type) }));
            }
        }
    )+};
}

pub enum Cbor {}
pub enum OpenMetrics {}
pub enum PrometheusText {}
pub enum ServerSentEvents {}
/// A stored document, with the media type that it was stored with.
pub enum AnyMedia {}

opaque! {
    Vec<u8> => BINARY,
    Cbor => "application/cbor",
    OpenMetrics => "application/openmetrics-text",
    PrometheusText => "text/plain",
    ServerSentEvents => "text/event-stream",
    AnyMedia => "*/*",
}
