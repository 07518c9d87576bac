//! Helpers that run the `rialto` binary against a fake peer.

#![allow(dead_code)]

#[path = "../../../client/tests/fake/mod.rs"]
pub mod fake;

use std::net::{Shutdown, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::{io, thread};

use fake::{Peer, Request, Responder};
use serde_json::{Value, json};

pub fn rialto(socket: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rialto"));
    command.args(line.split_whitespace());
    command.env_clear().env("RIALTO_SOCKET", socket).stdin(Stdio::null());
    command
}

pub fn invoke(peer: &Peer, line: &str) -> (i32, String, String) {
    let Output { status, stdout, stderr } = rialto(&peer.socket, line).output().expect("the program starts");
    let text = |bytes| String::from_utf8(bytes).expect("the output is text");
    (status.code().expect("it exits"), text(stdout), text(stderr))
}

pub fn peer(handle: impl Fn(&Request, Responder) + Send + Sync + 'static) -> (tempfile::TempDir, Peer) {
    let dir = tempfile::tempdir().unwrap();
    let peer = Peer::start(dir.path(), handle);
    (dir, peer)
}

/// Returns a URL that leads to a peer. Only a client with remote peers remembers which one has failed.
pub fn url_of(peer: &Peer) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, socket) = (format!("http://{}", listener.local_addr().unwrap()), peer.socket.clone());
    thread::spawn(move || {
        for mut outer in listener.incoming().map_while(Result::ok) {
            let Ok(mut inner) = UnixStream::connect(&socket) else { return };
            let (mut from, mut to) = (outer.try_clone().unwrap(), inner.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let _ = io::copy(&mut inner, &mut outer);
                let _ = outer.shutdown(Shutdown::Both);
            });
        }
    });
    url
}

/// Answers as a peer that is too old to have the route.
pub fn unknown_route(mut response: Responder) {
    response.whole(404, &json!({ "code": "not_found", "message": "no such route", "where": "path" }));
}

pub fn row(state: &str, more: Value) -> Value {
    let mut row = json!({
        "task": "job.run.1", "app": "job", "service": "run", "slot": "1", "machine": "m2", "state": state,
        "address": "10.0.0.2", "ports": [], "attempt": 1, "started_at": "2026-01-01T00:00:00Z", "exit_code": null,
    });
    if let (Value::Object(row), Value::Object(more)) = (&mut row, more) {
        row.extend(more);
    }
    row
}

pub fn output(stream: &str, data: &str) -> Value {
    output_at(7, stream, data)
}

pub fn output_at(at: u64, stream: &str, data: &str) -> Value {
    json!({ "output": { "task": "job.run.1", "stream": stream, "at": at, "data": data } })
}
