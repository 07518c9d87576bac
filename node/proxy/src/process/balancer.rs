//! The PROXY protocol, in which a load balancer names the client before it passes a connection's bytes on.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use proxy_header::{Error, ParseConfig, ProxiedAddress, ProxyHeader};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The starts of versions 1 and 2. Neither can begin a request or a handshake.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0"];
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest header. Balancers add fields of their own to version 2.
const HEADER_MAX: usize = 4 << 10;
/// The pause while too few bytes have arrived to tell.
const POLL: Duration = Duration::from_millis(20);

/// Reads the header if the connection has one, and no byte after it. Returns the client that it names.
pub(super) async fn read_client(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    timeout(HEADER_TIMEOUT, async { if has_header(stream).await? { read(stream).await } else { Ok(None) } }).await?
}

async fn has_header(stream: &TcpStream) -> io::Result<bool> {
    let mut buffer = [0; 6];
    loop {
        let count = stream.peek(&mut buffer).await?;
        let start = &buffer[..count];
        if SIGNATURES.iter().any(|signature| start.starts_with(signature)) {
            return Ok(true);
        }
        if start.is_empty() || !SIGNATURES.iter().any(|signature| signature.starts_with(start)) {
            return Ok(false);
        }
        sleep(POLL).await;
    }
}

async fn read(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut buffer = vec![0; HEADER_MAX];
    let mut taken = 0;
    loop {
        let seen = taken + stream.peek(&mut buffer[taken..]).await?;
        let config = ParseConfig { include_tlvs: false, ..ParseConfig::default() };
        let (client, end) = match ProxyHeader::parse(&buffer[..seen], config) {
            Ok((header, end)) => (Some(header.proxied_address().map(|addresses| addresses.source)), end),
            Err(Error::BufferTooShort) if seen > taken && seen < HEADER_MAX => (None, seen),
            Err(_) => return Err(io::ErrorKind::InvalidData.into()),
        };
        stream.read_exact(&mut buffer[taken..end.max(taken)]).await?;
        taken = end;
        if let Some(client) = client {
            return Ok(client.map(|client| SocketAddr::new(client.ip().to_canonical(), client.port())));
        }
    }
}

/// A header of version 2 for a task.
pub(super) fn header(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    // Both addresses must be of one family, but a balancer may have accepted the client in another.
    let address: IpAddr = match (client.ip(), server.ip().to_canonical()) {
        (IpAddr::V4(_), IpAddr::V6(_)) => Ipv4Addr::UNSPECIFIED.into(),
        (IpAddr::V6(_), IpAddr::V4(_)) => Ipv6Addr::UNSPECIFIED.into(),
        (_, address) => address,
    };
    let header = ProxyHeader::with_address(ProxiedAddress::stream(client, SocketAddr::new(address, server.port())));
    let mut bytes = Vec::new();
    // Only different families and long fields fail.
    let _ = header.encode_v2(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// Sends the bytes in two parts. Returns the client and the bytes that remain.
    async fn receive(bytes: &[u8], split: usize) -> io::Result<(Option<SocketAddr>, Vec<u8>)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut sender = TcpStream::connect(listener.local_addr()?).await?;
        let mut stream = listener.accept().await?.0;
        sender.set_nodelay(true)?;
        let send = async move {
            sender.write_all(&bytes[..split]).await.unwrap();
            sleep(Duration::from_millis(2)).await;
            let _ = sender.write_all(&bytes[split..]).await;
        };
        let client = tokio::join!(send, read_client(&mut stream)).1?;
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await?;
        Ok((client, rest))
    }

    #[tokio::test]
    async fn a_header_may_arrive_in_any_two_parts() {
        let client: SocketAddr = "[2001:db8::1]:5".parse().unwrap();
        for (header, expected) in [
            (header(client, "192.0.2.1:443".parse().unwrap()), Some(client)),
            (b"PROXY TCP6 2001:db8::1 2001:db8::2 5 443\r\n".to_vec(), Some(client)),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0".to_vec(), None),
            (Vec::new(), None),
        ] {
            let bytes = [&header, &b"PROPFIND /"[..]].concat();
            for split in 1..bytes.len() {
                assert_eq!(receive(&bytes, split).await.unwrap(), (expected, b"PROPFIND /".to_vec()), "{split}");
            }
        }
    }

    #[tokio::test]
    async fn a_broken_header_ends_the_connection() {
        for bytes in [&b"PROXY TCP4 nonsense\r\nGET /"[..], b"PROXY TCP4 192.0.2.1"] {
            assert!(receive(bytes, 8).await.is_err());
        }
    }
}
