//! A minimal HTTP/1.0 client: one request per connection.

use std::io::{self, Read, Write};

/// The maximum response size.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// An HTTP response.
#[derive(Clone, Debug)]
pub(crate) struct Response {
    pub status: u16,
    pub body: String,
}

/// Sends `GET path`. HTTP/1.0 avoids chunked encoding.
pub(crate) fn get(mut stream: impl Read + Write, host: &str, path: &str) -> io::Result<Response> {
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n")?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let parts = response.split_once("\r\n\r\n").and_then(|(head, body)| {
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Response { status, body: body.to_owned() })
    });
    parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("not an HTTP response: {response}")))
}
