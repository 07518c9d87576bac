//! Forwards tasks' queries for external names to the host's name servers.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_proto::op::{Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::DNSClass;
use rialto_node_base::pool::Pool;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::cache::ResponseCache;
use super::limits::{Limits, LocalClients};
use super::zone::{Answer, Question};

/// The time after which the next upstream server is asked too.
const STAGGER: Duration = Duration::from_secs(1);
/// Timeout per upstream server. The resolver of a task waits 3 s with musl, and twice as long with glibc.
const WAIT: Duration = Duration::from_secs(4);
/// Maximum number of upstream servers, as in resolv.conf(5).
const SERVERS_MAX: usize = 3;
const PORT: u16 = 53;
/// Maximum number of concurrent upstream queries of one namespace.
const UPSTREAM_QUERIES_MAX: usize = 256;
/// The rate limit for forwarded queries per client: burst size and queries per second.
const BURST: u32 = 1_000;
const PER_SECOND: u32 = 500;
/// Interval between reloads of `/etc/resolv.conf`.
const SERVERS_FOR: Duration = Duration::from_secs(5);
/// Maximum size of an upstream UDP response.
const UDP_BYTES_MAX: usize = 4_096;

/// Returns the host's name servers, excluding this server.
fn servers(own: Option<IpAddr>) -> Vec<SocketAddr> {
    servers_in(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default(), own)
}

fn servers_in(text: &str, own: Option<IpAddr>) -> Vec<SocketAddr> {
    let named = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    let addresses = named.filter_map(|rest| rest.split_whitespace().next()?.parse::<IpAddr>().ok());
    addresses.filter(|ip| Some(*ip) != own).take(SERVERS_MAX).map(|ip| (ip, PORT).into()).collect()
}

/// Forwards queries for the host and its tasks only. An open resolver could be abused for amplification attacks.
pub struct Forwarder {
    local: LocalClients,
    known: Mutex<Known>,
    /// Lower than the handler's limit, so that unresponsive upstream servers cannot block queries for the zone.
    slots: Pool,
}

struct Known {
    cache: ResponseCache,
    limits: Limits,
    /// The host's name servers and the time they were read.
    servers: Option<(Vec<SocketAddr>, Instant)>,
}

impl Forwarder {
    pub fn new(local: LocalClients) -> Self {
        let limits = Limits::new(BURST, PER_SECOND);
        let known = Known { cache: ResponseCache::default(), limits, servers: None };
        Self { local, known: Mutex::new(known), slots: Pool::new(UPSTREAM_QUERIES_MAX) }
    }

    /// Resolves a query from the cache or upstream.
    ///
    /// # Errors
    ///
    /// Returns the response code for a client that is not local or is over its rate limit, or if no server responds.
    pub async fn ask(&self, question: &Question, client: IpAddr, namespace: &str) -> Result<Answer, ResponseCode> {
        if !self.local.has(client) {
            return Err(ResponseCode::Refused);
        }
        let servers = {
            let now = Instant::now();
            let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(answer) = known.cache.get(question, now) {
                return Ok(answer);
            }
            if !known.limits.allow(client, now) {
                return Err(ResponseCode::Refused);
            }
            match &known.servers {
                Some((servers, read)) if now.duration_since(*read) < SERVERS_FOR => servers.clone(),
                _ => {
                    // Never forward to this server itself.
                    let read = servers(Some(self.local.own));
                    known.servers = Some((read.clone(), now));
                    read
                }
            }
        };
        let _slot = self.slots.try_take(namespace).ok_or(ResponseCode::ServFail)?;
        let answer = ask(question, &servers).await.ok_or(ResponseCode::ServFail)?;
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.cache.put(question, &answer, Instant::now());
        Ok(answer)
    }
}

/// Returns the first definitive response, or else the first failure response. Returns `None` if no server responds.
async fn ask(question: &Question, servers: &[SocketAddr]) -> Option<Answer> {
    let mut query = Message::query();
    let mut asked = Query::query(question.name.clone(), question.kind);
    asked.set_query_class(DNSClass::IN);
    query.add_query(asked);
    query.metadata.recursion_desired = true;
    let bytes = query.to_vec().ok()?;
    let (mut unasked, mut pending, mut failed) = (servers.iter(), FuturesUnordered::new(), None);
    loop {
        pending.extend(unasked.next().map(|server| timeout(WAIT, exchange(&bytes, *server))));
        // A slow server stays in the race when the next one is asked.
        match timeout(STAGGER, pending.next()).await {
            Ok(Some(Ok(Ok(answer)))) if answers(&answer, &query) => {
                let Message { metadata, answers, authorities, additionals, .. } = answer;
                let code = metadata.response_code;
                let answer = Answer { code, answers, authority: authorities, additional: additionals };
                if !is_failure(code) {
                    return Some(answer);
                }
                failed.get_or_insert(answer);
            }
            Ok(None) => return failed,
            _ => {}
        }
    }
}

/// Sends a query over UDP, and again over TCP if the response is truncated.
async fn exchange(query: &[u8], server: SocketAddr) -> io::Result<Message> {
    let answer = by_udp(query, server).await?;
    if answer.metadata.truncation { by_tcp(query, server).await } else { Ok(answer) }
}

/// Whether the code describes the server and not the name, so that the next server should be tried.
fn is_failure(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused)
}

/// Whether a response matches the query. This guards against spoofed responses (RFC 5452, 9.1).
fn answers(answer: &Message, query: &Message) -> bool {
    answer.metadata.message_type == MessageType::Response
        && answer.metadata.id == query.metadata.id
        && answer.queries == query.queries
}

async fn by_udp(query: &[u8], server: SocketAddr) -> io::Result<Message> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    // A connected socket receives only from this server.
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut buffer = vec![0; UDP_BYTES_MAX];
    let length = socket.recv(&mut buffer).await?;
    Message::from_vec(&buffer[..length]).map_err(io::Error::other)
}

async fn by_tcp(query: &[u8], server: SocketAddr) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_u16(query.len() as u16).await?;
    stream.write_all(query).await?;
    let mut buffer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut buffer).await?;
    Message::from_vec(&buffer).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData, Record, RecordType};
    use rialto_protocol::model::network::Subnet;

    #[test]
    fn upstream_servers_exclude_this_server() {
        let text = "# a comment\nsearch example\nnameserver 192.0.2.1\n  nameserver 10.208.4.1\nnameserver fd00::1 # x\nnameserver x\n";
        let found = servers_in(text, Some("10.208.4.1".parse().unwrap()));
        assert_eq!(found, ["192.0.2.1:53".parse().unwrap(), "[fd00::1]:53".parse().unwrap()]);
        assert_eq!(servers_in("", None), []);
    }

    #[tokio::test]
    async fn only_the_host_and_its_tasks_are_served() {
        let tasks = Some(Subnet::of("10.208.4.0".parse().unwrap()));
        let forwarder = Forwarder::new(LocalClients { own: "10.208.4.1".parse().unwrap(), tasks });
        let question =
            Question { name: Name::from_ascii("example.org.").unwrap(), kind: RecordType::A, class: DNSClass::IN };
        for stranger in ["192.0.2.1", "10.208.9.9"] {
            let refused = forwarder.ask(&question, stranger.parse().unwrap(), "a").await;
            assert_eq!(refused.unwrap_err(), ResponseCode::Refused);
        }
    }

    #[test]
    fn response_must_match_the_query() {
        let about = |name: &str| Query::query(Name::from_ascii(name).unwrap(), RecordType::A);
        let mut query = Message::query();
        query.add_query(about("example.org."));
        let answer = |id: u16, name: &str| {
            let mut answer = Message::response(id, query.metadata.op_code);
            answer.add_query(about(name));
            answer
        };
        let id = query.metadata.id;
        assert!(answers(&answer(id, "example.org."), &query));
        assert!(answers(&answer(id, "EXAMPLE.org."), &query), "names are case-insensitive");
        assert!(!answers(&answer(id.wrapping_add(1), "example.org."), &query));
        assert!(!answers(&answer(id, "example.net."), &query));
        assert!(!answers(&Message::response(id, query.metadata.op_code), &query));
        assert!(!answers(&query.clone(), &query), "a query is not a response");
    }

    /// Starts a server that always responds with `code`, and with one address on success.
    async fn server(code: ResponseCode, delay: Duration) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let asked = Message::from_vec(&buffer[..length]).unwrap();
                let name = asked.queries[0].name().clone();
                let mut answer = Message::response(asked.metadata.id, asked.metadata.op_code);
                answer.metadata.response_code = code;
                answer.add_query(asked.queries[0].clone());
                if code == ResponseCode::NoError {
                    answer.add_answer(Record::from_rdata(name, 60, RData::A(A::new(192, 0, 2, 7))));
                }
                tokio::time::sleep(delay).await;
                socket.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn a_slow_server_is_still_heard_after_the_next_one_has_failed() {
        let name = Name::from_ascii("example.org.").unwrap();
        let question = Question { name, kind: RecordType::A, class: DNSClass::IN };
        let slow = server(ResponseCode::NoError, Duration::from_millis(1_700)).await;
        let answer = ask(&question, &[slow, server(ResponseCode::ServFail, Duration::ZERO).await]).await;
        assert_eq!(answer.map(|answer| answer.code), Some(ResponseCode::NoError));
    }

    #[tokio::test]
    async fn first_definitive_response_is_used() {
        use ResponseCode::{NXDomain, NoError, NotImp, Refused, ServFail};
        let name = Name::from_ascii("example.org.").unwrap();
        let question = Question { name, kind: RecordType::A, class: DNSClass::IN };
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
            let answer = ask(&question, &servers).await;
            assert_eq!(answer.as_ref().map(|answer| answer.code), wanted, "{codes:?}");
            let addresses = usize::from(wanted == Some(NoError));
            assert_eq!(answer.map_or(0, |answer| answer.answers.len()), addresses, "{codes:?}");
        }
    }
}
