//! Sends one query to upstream name servers, and returns the bytes of their response.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_proto::op::{Message, ResponseCode};
use rialto_node_network::namespace::Namespace;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::wire;

/// The time after which the next upstream server is asked too.
const STAGGER: Duration = Duration::from_secs(1);
/// Timeout per upstream server. The resolver of a task waits 3 s with musl, and twice as long with glibc.
const WAIT: Duration = Duration::from_secs(4);
/// The smallest buffer for a response over UDP. Some servers send more than the query allows.
const BUFFER_BYTES_MIN: usize = 4_096;

/// A query as its client sent it.
#[derive(Clone, Copy)]
pub struct Query<'a> {
    pub bytes: &'a [u8],
    /// The largest response over UDP that the query allows.
    pub payload: u16,
    /// Whether it came over TCP, so that its client needs the whole response.
    pub is_over_tcp: bool,
}

/// Where a query goes.
#[derive(Clone, Copy)]
pub struct Route<'a> {
    pub servers: &'a [SocketAddr],
    pub needs_tcp: bool,
    /// The network of the task that sends it. Without one, the machine sends it.
    pub network: Option<&'a Namespace>,
}

/// Returns the first definitive response, or else the first failure response. Returns `None` if no server responds.
pub async fn ask(query: Query<'_>, route: Route<'_>) -> Option<Vec<u8>> {
    // A client that knew the ID could forge the response, which other clients then get from the cache.
    let mut bytes = query.bytes.to_vec();
    bytes[..2].copy_from_slice(&Message::query().metadata.id.to_be_bytes());
    let relayed = Query { bytes: &bytes, ..query };

    let mut unasked = route.servers.iter();
    let mut pending = FuturesUnordered::new();
    let mut failed = None;
    loop {
        pending.extend(unasked.next().map(|server| timeout(WAIT, exchange(relayed, *server, route))));
        // A slow server stays in the race when the next one is asked.
        match timeout(STAGGER, pending.next()).await {
            Ok(Some(Ok(Ok(mut response)))) => {
                response[..2].copy_from_slice(&query.bytes[..2]);
                if !is_failure(wire::code(&response)) {
                    return Some(response);
                }
                failed.get_or_insert(response);
            }
            Ok(None) => return failed,
            _ => {}
        }
    }
}

/// Whether the code describes the server and not the name, so that the next server should be tried.
fn is_failure(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused)
}

/// A client that uses UDP gets a truncated response as it is, and decides itself whether to ask again over TCP.
async fn exchange(query: Query<'_>, server: SocketAddr, route: Route<'_>) -> io::Result<Vec<u8>> {
    if !route.needs_tcp {
        let response = by_udp(query, server, route).await?;
        if !query.is_over_tcp || !wire::is_truncated(&response) {
            return Ok(response);
        }
    }
    by_tcp(query.bytes, server, route).await
}

/// Creates a socket in the route's network.
async fn socket<T: Send + 'static>(
    route: Route<'_>,
    create: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match route.network {
        Some(network) => network.within(create).await,
        None => create(),
    }
}

async fn by_udp(query: Query<'_>, server: SocketAddr, route: Route<'_>) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let bound = socket(route, move || std::net::UdpSocket::bind((any, 0))).await?;
    bound.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(bound)?;

    // A connected socket receives only from this server.
    socket.connect(server).await?;
    socket.send(query.bytes).await?;

    // A stray datagram does not end the wait. The caller's timeout does.
    let mut buffer = vec![0; BUFFER_BYTES_MIN.max(query.payload.into())];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if wire::is_response_to(&buffer[..length], query.bytes) {
            return Ok(buffer[..length].to_vec());
        }
    }
}

async fn by_tcp(query: &[u8], server: SocketAddr, route: Route<'_>) -> io::Result<Vec<u8>> {
    let create = if server.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let mut stream = socket(route, create).await?.connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;

    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    match wire::is_response_to(&response, query) {
        true => Ok(response),
        false => Err(io::Error::other("the response does not match the query")),
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Edns;
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    /// Starts a server that returns each query as its response, with `code` and the flag AD. It first sends a stray one.
    async fn server(code: ResponseCode, delay: Duration) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                buffer[2] |= 0x80;
                buffer[3] = 0x20 | code.low();
                tokio::time::sleep(delay).await;
                socket.send_to(&buffer[..5], from).await.unwrap();
                socket.send_to(&buffer[..length], from).await.unwrap();
            }
        });
        address
    }

    fn query() -> Vec<u8> {
        let mut query = Message::query();
        query.add_query(hickory_proto::op::Query::query(Name::from_ascii("eXample.org.").unwrap(), RecordType::A));
        let mut edns = Edns::new();
        edns.set_dnssec_ok(true);
        query.set_edns(edns);
        query.to_vec().unwrap()
    }

    async fn response(bytes: &[u8], servers: &[SocketAddr]) -> Option<Vec<u8>> {
        ask(Query { bytes, payload: 512, is_over_tcp: false }, Route { servers, needs_tcp: false, network: None }).await
    }

    #[tokio::test]
    async fn the_query_and_its_response_keep_their_bytes() {
        let mut expected = query();
        let got = response(&expected, &[server(ResponseCode::NoError, Duration::ZERO).await]).await;
        expected[2] |= 0x80;
        expected[3] = 0x20;
        assert_eq!(got, Some(expected));
    }

    #[tokio::test]
    async fn a_slow_server_is_still_heard_after_the_next_one_has_failed() {
        let slow = server(ResponseCode::NoError, Duration::from_millis(1_700)).await;
        let got = response(&query(), &[slow, server(ResponseCode::ServFail, Duration::ZERO).await]).await;
        assert_eq!(got.as_deref().map(wire::code), Some(ResponseCode::NoError));
    }

    #[tokio::test]
    async fn first_definitive_response_is_used() {
        use ResponseCode::{NXDomain, NoError, NotImp, Refused, ServFail};
        let dead = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        for (codes, wanted) in [
            (&[NoError][..], Some(NoError)),
            (&[ServFail, NoError], Some(NoError)),
            (&[Refused, NotImp, NoError], Some(NoError)),
            (&[ServFail, NXDomain], Some(NXDomain)),
            (&[NXDomain, NoError], Some(NXDomain)),
            (&[Refused, ServFail], Some(Refused)),
            (&[], None),
        ] {
            let mut servers = vec![dead];
            for code in codes {
                servers.push(server(*code, Duration::ZERO).await);
            }
            assert_eq!(response(&query(), &servers).await.as_deref().map(wire::code), wanted, "{codes:?}");
        }
    }
}
