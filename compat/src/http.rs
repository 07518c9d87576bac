//! A blocking HTTP client that shares no code or types with `rialto-client`, so that it sees responses as they are sent.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::Machine;
use serde_json::Value;

use crate::cluster::TIMEOUT;

/// A connection over a Unix socket or TCP.
trait Connection: Read + Write + Send {}

impl<T: Read + Write + Send> Connection for T {}

/// A request that has not been sent yet.
#[derive(Clone, Debug)]
pub struct Request {
    method: String,
    path: String,
    headers: BTreeMap<&'static str, String>,
    body: Vec<u8>,
    tcp: Option<SocketAddr>,
}

impl Request {
    /// Creates a request from a line such as `GET /v1/status`.
    pub fn new(line: &str) -> Self {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let headers = BTreeMap::from([("Host", "localhost".into())]);
        Self { method: method.into(), path: path.into(), headers, body: Vec::new(), tcp: None }
    }

    /// Sets a header.
    pub fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.insert(name, value.into());
        self
    }

    /// Sets the bearer token.
    pub fn bearer(self, token: &str) -> Self {
        self.header("Authorization", &format!("Bearer {token}"))
    }

    /// Sets the body.
    pub fn body(self, body: Vec<u8>) -> Self {
        Self { body, ..self }
    }

    /// Sets a JSON body.
    pub fn json(self, body: Value) -> Self {
        self.header("Content-Type", "application/json").body(body.to_string().into_bytes())
    }

    /// Uses a TCP address in the machine's network namespace in place of the peer's Unix socket.
    pub fn over_tcp(self, address: &str) -> Self {
        Self { tcp: Some(address.parse().expect("a socket address")), ..self }
    }

    /// Sends the request and reads the head of the response.
    pub fn send(&self, machine: &Machine) -> Result<Response> {
        let mut connection: Box<dyn Connection> = match self.tcp {
            Some(address) => {
                let stream = machine.within(|| TcpStream::connect(address))??;
                stream.set_read_timeout(Some(TIMEOUT))?;
                Box::new(stream)
            }
            None => {
                let stream = UnixStream::connect(machine.socket())?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                Box::new(stream)
            }
        };
        // HTTP/1.0 avoids chunked bodies. An upgrade needs HTTP/1.1.
        let version = if self.headers.contains_key("Upgrade") { "1.1" } else { "1.0" };
        let mut head = format!("{} {} HTTP/{version}\r\n", self.method, self.path);
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += &format!("Content-Length: {}\r\n\r\n", self.body.len());
        connection.write_all(&[head.as_bytes(), &self.body].concat())?;
        Response::read(connection).with_context(|| format!("no response to {} {}", self.method, self.path))
    }

    /// Sends the request and returns the JSON body of its response, which must have the status 200.
    pub fn fetch(&self, machine: &Machine) -> Result<Value> {
        let mut response = self.send(machine)?;
        let body = String::from_utf8(response.bytes()?)?;
        ensure!(response.status == 200, "{} {} returned {}: {body}", self.method, self.path, response.status);
        Ok(serde_json::from_str(&body)?)
    }
}

/// A response whose body has not been read yet.
pub struct Response {
    pub status: u16,
    /// Headers by lower-case name.
    pub headers: BTreeMap<String, String>,
    reader: BufReader<Box<dyn Connection>>,
}

impl Response {
    fn read(connection: Box<dyn Connection>) -> Result<Self> {
        let mut response = Self { status: 0, headers: BTreeMap::new(), reader: BufReader::new(connection) };
        let first = response.line()?.context("the connection closed")?;
        response.status = first.split(' ').nth(1).context("no status")?.parse()?;
        while let Some((name, value)) = response.line()?.as_deref().and_then(|line| line.split_once(": ")) {
            response.headers.insert(name.to_lowercase(), value.into());
        }
        Ok(response)
    }

    /// Reads the next line. Returns `None` at the end of the body.
    pub fn line(&mut self) -> Result<Option<String>> {
        let mut line = String::new();
        Ok((self.reader.read_line(&mut line)? > 0).then(|| line.trim_end().to_owned()))
    }

    /// Reads the rest of the body.
    pub fn bytes(&mut self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.reader.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Sends one frame of a session over an upgraded connection.
    pub fn send_frame(&mut self, kind: u8, payload: &[u8]) -> Result<()> {
        let length = u32::try_from(payload.len())?.to_le_bytes();
        Ok(self.reader.get_mut().write_all(&[&[kind], &length[..], payload].concat())?)
    }

    /// Reads one frame of a session. Returns its kind and its payload.
    pub fn read_frame(&mut self) -> Result<(u8, Vec<u8>)> {
        let mut head = [0; 5];
        self.reader.read_exact(&mut head)?;
        let [kind, length @ ..] = head;
        let mut payload = vec![0; u32::from_le_bytes(length) as usize];
        self.reader.read_exact(&mut payload)?;
        Ok((kind, payload))
    }
}

/// Returns the JSON response to `GET path`.
pub fn get(machine: &Machine, path: &str) -> Result<Value> {
    Request::new(&format!("GET {path}")).fetch(machine)
}

/// Returns the elements of a JSON array, or none if `value` is not an array.
pub fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the content of a JSON string, or the empty string if `value` is not a string.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns whether `actual` equals `expected` apart from additional fields.
pub fn contains(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => {
            expected.iter().all(|(name, field)| actual.get(name).is_some_and(|found| contains(found, field)))
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len() && actual.iter().zip(expected).all(|(found, item)| contains(found, item))
        }
        _ => actual == expected,
    }
}
