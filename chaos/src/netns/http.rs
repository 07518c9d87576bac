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

/// Sends `GET path`.
pub(crate) fn get(stream: impl Read + Write, host: &str, path: &str) -> io::Result<Response> {
    send(stream, host, "GET", path, "")
}

/// Sends a request in one write. HTTP/1.0 avoids chunked encoding.
pub(crate) fn send(
    mut stream: impl Read + Write,
    host: &str,
    method: &str,
    path: &str,
    body: &str,
) -> io::Result<Response> {
    let length = if method == "GET" { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    stream.write_all(format!("{method} {path} HTTP/1.0\r\nHost: {host}\r\n{length}\r\n{body}").as_bytes())?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let parts = response.split_once("\r\n\r\n").and_then(|(head, body)| {
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Response { status, body: body.to_owned() })
    });
    parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("not an HTTP response: {response}")))
}
