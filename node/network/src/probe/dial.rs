//! Makes the connections and DNS queries of a probe, in the current network namespace.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, timeout_at};

use super::Outcome;
use super::plan::{Attempt, Kind};

/// How long an attempt is repeated. The kernel sends a lost SYN again after one second.
const PATIENCE: Duration = Duration::from_millis(2_500);
/// The same for a connection that should fail. It never leaves the machine.
const TRANSIT_PATIENCE: Duration = Duration::from_millis(300);
/// The pause after an error, and the wait for a response over UDP.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The size of a DNS message's header, and the most that a response over UDP can have.
const HEADER_BYTES: usize = 12;
const RESPONSE_BYTES_MAX: usize = 512;

/// A service name and its address.
pub struct Query {
    pub name: String,
    pub answer: Ipv4Addr,
}

/// Makes all attempts at once. Returns the outcomes by source port. They get the extra time `slack`.
pub async fn all(attempts: Vec<Attempt>, query: Query, slack: Duration) -> Vec<(u16, Outcome)> {
    let outcomes = join_all(attempts.iter().map(|attempt| repeat(attempt, &query, slack))).await;
    attempts.iter().zip(outcomes).filter_map(|(attempt, outcome)| Some((attempt.source_port, outcome?))).collect()
}

/// Returns `None` if another program has the attempt's source port.
async fn repeat(attempt: &Attempt, query: &Query, slack: Duration) -> Option<Outcome> {
    let end = Instant::now() + if attempt.kind == Kind::Transit { TRANSIT_PATIENCE } else { PATIENCE + slack };
    let mut outcome = Outcome::Failed("no answer".into());
    while let Ok(result) = timeout_at(end, once(attempt, query)).await {
        let Err(error) = result else { return Some(Outcome::Passed) };
        outcome = match error.kind() {
            ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable => return None,
            // The app may not be listening.
            ErrorKind::ConnectionRefused if attempt.kind == Kind::AppPort => return Some(Outcome::Refused),
            ErrorKind::ConnectionRefused => Outcome::Refused,
            ErrorKind::HostUnreachable => Outcome::Failed("no route to host".into()),
            ErrorKind::InvalidData => Outcome::Failed("wrong answer".into()),
            kind => Outcome::Failed(kind.to_string()),
        };
        if Instant::now() + RETRY_INTERVAL >= end {
            break;
        }
        sleep(RETRY_INTERVAL).await;
    }
    Some(outcome)
}

async fn once(attempt: &Attempt, query: &Query) -> io::Result<()> {
    let mut response = [0; RESPONSE_BYTES_MAX];
    match attempt.kind {
        Kind::NameOverUdp => {
            let socket = UdpSocket::bind(source(attempt)).await?;
            socket.connect(attempt.target).await?;
            loop {
                socket.send(&query.message()).await?;
                if let Ok(length) = timeout_at(Instant::now() + RETRY_INTERVAL, socket.recv(&mut response)).await {
                    return query.check(&response[..length?]);
                }
            }
        }
        Kind::NameOverTcp => {
            let (mut stream, message) = (connect(attempt).await?, query.message());
            stream.write_all(&[&(message.len() as u16).to_be_bytes()[..], &message].concat()).await?;
            let length = usize::from(stream.read_u16().await?).min(RESPONSE_BYTES_MAX);
            stream.read_exact(&mut response[..length]).await?;
            query.check(&response[..length])
        }
        _ => connect(attempt).await.map(drop),
    }
}

fn source(attempt: &Attempt) -> SocketAddr {
    let any: IpAddr =
        if attempt.target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, attempt.source_port)
}

async fn connect(attempt: &Attempt) -> io::Result<TcpStream> {
    let socket = if attempt.target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    // A reset leaves no socket that keeps the namespace alive. An app gets an orderly close, which it rarely logs.
    if attempt.kind != Kind::AppPort {
        setsockopt(&socket, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
    }
    socket.bind(source(attempt))?;
    socket.connect(attempt.target).await
}

impl Query {
    /// Encodes the query for an A record (RFC 1035, 4.1).
    fn message(&self) -> Vec<u8> {
        let mut message = vec![0x52, 0x52, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in self.name.split('.') {
            message.push(label.len() as u8);
            message.extend(label.bytes());
        }
        message.extend([0, 0, 1, 0, 1]);
        message
    }

    /// Checks that a response has a record whose data is the expected address.
    fn check(&self, response: &[u8]) -> io::Result<()> {
        let data = [&[0, 4][..], &self.answer.octets()].concat();
        let records = response.get(HEADER_BYTES..).unwrap_or_default();
        if records.windows(data.len()).any(|part| part == data) { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_services_address_is_a_right_answer() {
        let query = Query { name: "web.shop".into(), answer: Ipv4Addr::new(10, 216, 0, 9) };
        let with = |last| [query.message(), vec![0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 10, 216, 0, last]].concat();
        assert!(query.check(&with(9)).is_ok());
        for wrong in [with(8), query.message(), Vec::new()] {
            assert!(query.check(&wrong).is_err());
        }
    }
}
