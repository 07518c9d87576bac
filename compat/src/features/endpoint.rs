//! An HTTP server on the loopback interface of each machine. It keeps every request, and answers as an identity provider.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use rialto_chaos::netns::Machine;

use super::sign_on;
use crate::cluster::{TIMEOUT, retry};

/// A peer accepts an identity provider without TLS only on a loopback address.
pub(crate) const URL: &str = "http://127.0.0.1:8600";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The running server. It stops when it is dropped.
pub struct Endpoint {
    requests: Arc<Mutex<Vec<String>>>,
}

impl Endpoint {
    pub fn start(machines: &[Machine]) -> Result<Self> {
        let endpoint = Self { requests: Arc::default() };
        for machine in machines {
            let listener = machine.within(|| TcpListener::bind(URL.trim_start_matches("http://")))??;
            listener.set_nonblocking(true)?;
            let requests = Arc::downgrade(&endpoint.requests);
            thread::spawn(move || {
                while requests.strong_count() > 0 {
                    match listener.accept().ok().zip(requests.upgrade()) {
                        Some(((stream, _), requests)) => drop(thread::spawn(move || serve(stream, &requests))),
                        None => thread::sleep(POLL_INTERVAL),
                    }
                }
            });
        }
        Ok(endpoint)
    }

    pub(super) fn forget_requests(&self) {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Waits for a request whose head and body contain all of `parts`.
    pub(super) fn wait_for_request(&self, parts: &[&str]) -> Result<()> {
        retry(&format!("a request with {parts:?}"), || {
            let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
            ensure!(requests.iter().any(|request| parts.iter().all(|part| request.contains(part))), "{requests:?}");
            Ok(())
        })
    }
}

fn serve(mut stream: TcpStream, requests: &Mutex<Vec<String>>) -> Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut reader = BufReader::new(&stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "the connection closed");
    }
    let length = head.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let body = String::from_utf8_lossy(&body);
    requests.lock().unwrap_or_else(PoisonError::into_inner).push(format!("{head}{body}"));

    let answer = sign_on::answer(&head, &body).map(|document| document.to_string()).unwrap_or_default();
    let headers = format!("Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close", answer.len());
    Ok(stream.write_all(format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{answer}").as_bytes())?)
}
