//! Sends one HTTP request and reads its response, within time limits. Each error names the server.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use reqwest::{RequestBuilder, Response, StatusCode};
use tokio::time::timeout;

use super::error::{Kind, RegistryError, retry_after_ms, transport};
use super::quote::quote;
use super::retries::Limits;
use crate::fetch::Bytes;

/// The size limit of a token response or an error response.
pub(super) const SMALL_BYTES_MAX: u64 = 256 << 10;
/// A value in a URL's query counts as a signature from this length.
const SIGNATURE_BYTES_MIN: usize = 16;

/// A response whose body has not been read.
pub(super) struct Reply {
    pub response: Response,
    /// The server's name for messages.
    server: String,
    limits: Limits,
}

impl Reply {
    pub async fn to(request: RequestBuilder, server: String, limits: Limits) -> Result<Self, RegistryError> {
        let wait = limits.wait();
        let sent = timeout(wait, request.send()).await.map_err(|_| silent(&server, wait))?;
        let response = sent.map_err(|error| transport(&server, &error))?;
        Ok(Self { response, server, limits })
    }

    pub fn server(&self) -> &str {
        &self.server
    }

    /// Converts an unsuccessful response to an error, which quotes the body without the `secrets`.
    pub async fn success(mut self, mut secrets: BTreeSet<String>) -> Result<Self, RegistryError> {
        let status = self.response.status();
        if status.is_success() {
            return Ok(self);
        }

        // A storage service may repeat the signature of the URL that it rejects.
        for (name, value) in self.response.url().query_pairs() {
            let is_public = matches!(&*name, "ns" | "scope" | "service");
            if !is_public && value.len() >= SIGNATURE_BYTES_MIN {
                secrets.insert(value.into_owned());
            }
        }
        let body = self.bytes(SMALL_BYTES_MAX).await.unwrap_or_default();
        let detail = quote(&body, &secrets);

        let retry_after_ms = retry_after_ms(self.response.headers());
        let kind = match status {
            StatusCode::NOT_FOUND => Kind::Missing,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Kind::Denied,
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => Kind::Local,
            StatusCode::REQUEST_TIMEOUT => Kind::Busy,
            StatusCode::TOO_MANY_REQUESTS => Kind::Limited,
            _ if status.is_server_error() && retry_after_ms.is_some() => Kind::Limited,
            _ if status.is_server_error() => Kind::Busy,
            _ => Kind::Refused,
        };
        let server = &self.server;
        Err(match kind {
            Kind::Missing => kind.because(format!("not found in {server}{detail}")),
            Kind::Denied => kind.because(format!("{server} denied access ({status}){detail}")),
            _ => RegistryError { kind, reason: format!("{server} returned {status}{detail}"), retry_after_ms },
        })
    }

    /// Reads the whole body.
    pub async fn bytes(&mut self, bytes_max: u64) -> Result<Vec<u8>, RegistryError> {
        let mut bytes = Vec::new();
        loop {
            let wait = self.limits.wait();
            let read = timeout(wait, self.response.chunk()).await.map_err(|_| silent(&self.server, wait))?;
            let Some(chunk) = read.map_err(|error| transport(&self.server, &error))? else { return Ok(bytes) };

            bytes.extend_from_slice(&chunk);
            if bytes.len() as u64 > bytes_max {
                let reason = format!("the response of {} is larger than {bytes_max} bytes", self.server);
                return Err(Kind::Refused.because(reason));
            }
        }
    }

    /// Streams the body. Only the connection's idle timeout applies.
    pub fn stream(self) -> Bytes {
        let Self { response, server, .. } = self;
        let chunks = response.bytes_stream();
        chunks.map(move |chunk| chunk.map_err(|error| std::io::Error::other(transport(&server, &error)))).boxed()
    }
}

fn silent(server: &str, wait: Duration) -> RegistryError {
    Kind::Interrupted.because(format!("{server} did not answer within {:.0} s", wait.as_secs_f64()))
}
