//! Clients that each repeat one request, and never retry it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Result, ensure};
use rialto_chaos::netns::Machine;
use rialto_compat::cluster::{TIMEOUT, retry};

pub const HOST: &str = "shop.test";
pub const PAGE: &str = "the page of the shop";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);
/// The number of further responses that show that a client is being served.
const PROGRESS: usize = 10;

/// It sends requests until it is dropped.
pub struct Client {
    name: String,
    outcomes: Receiver<Result<()>>,
    pub requests: usize,
}

impl Client {
    /// Waits for a first response. Every later request counts.
    pub fn start(from: &Machine, to: SocketAddr) -> Self {
        let name = format!("a request from {} to {to}", from.name());
        retry(&name, || from.within(|| request(to))?).unwrap();
        let (sender, outcomes) = channel();
        let repeat = move || {
            while sender.send(request(to)).is_ok() {
                std::thread::sleep(PAUSE);
            }
        };
        let network = from.entrance();
        std::thread::spawn(move || network.within(repeat).unwrap());
        Self { name, outcomes, requests: 0 }
    }

    /// Asserts that all requests so far have succeeded, and that the next ones do.
    pub fn check(&mut self, when: &str) {
        let next = (0..PROGRESS).map(|_| self.outcomes.recv_timeout(TIMEOUT).unwrap());
        for outcome in self.outcomes.try_iter().chain(next) {
            outcome.unwrap_or_else(|error| panic!("{} has failed {when}: {error:#}", self.name));
            self.requests += 1;
        }
    }
}

fn request(to: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.split(' ').nth(1) == Some("200") && response.ends_with(PAGE), "{response:?}");
    Ok(())
}
