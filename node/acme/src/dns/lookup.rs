//! DNS queries over TCP: the zone of a name, its aliases, its addresses, and whether its name servers have a record.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::{join, join_all};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::is_plain_name;

pub const PORT: u16 = 53;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long each step of a look at a host's addresses may take. An order waits for the result.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);
const ALIASES_MAX: usize = 8;
const RESOLVERS_MAX: usize = 3;
const NAME_SERVERS_MAX: usize = 13;

/// Sends `request` to the first of `servers` that responds. Returns the response, and its bytes.
pub async fn exchange(servers: &[SocketAddr], request: &Message) -> Result<(Message, Vec<u8>), String> {
    let bytes = request.to_vec().map_err(|error| error.to_string())?;
    let length = u16::try_from(bytes.len()).map_err(|error| error.to_string())?;
    let framed = [&length.to_be_bytes()[..], &bytes].concat();
    let mut cause = "no address is known".to_owned();
    for server in servers {
        let attempt = async {
            let mut stream = TcpStream::connect(server).await?;
            stream.write_all(&framed).await?;
            let mut response = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut response).await.map(|_| response)
        };
        cause = match timeout(EXCHANGE_TIMEOUT, attempt).await {
            Ok(Ok(bytes)) => match Message::from_vec(&bytes) {
                Ok(response) if response.id == request.id => return Ok((response, bytes)),
                _ => "its response is malformed".to_owned(),
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("it did not respond within {} s", EXCHANGE_TIMEOUT.as_secs()),
        };
    }
    Err(cause)
}

async fn query(servers: &[SocketAddr], name: &Name, kind: RecordType) -> Result<Message, String> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(name.clone(), kind));
    Ok(exchange(servers, &request).await?.0)
}

/// The data of the answers. A failure gives none.
async fn answers(servers: &[SocketAddr], name: &Name, kind: RecordType) -> Vec<RData> {
    let records = query(servers, name, kind).await.map(|response| response.answers).unwrap_or_default();
    records.into_iter().map(|record| record.data).collect()
}

async fn has_record(servers: &[SocketAddr], name: &Name, value: &str) -> bool {
    let found = answers(servers, name, RecordType::TXT).await;
    found.iter().any(|data| matches!(data, RData::TXT(text) if text.txt_data.concat() == value.as_bytes()))
}

/// The target of a name's CNAME record, which may be that of a wildcard.
async fn alias(servers: &[SocketAddr], name: &Name) -> Option<Name> {
    match answers(servers, name, RecordType::CNAME).await.into_iter().next()? {
        RData::CNAME(target) => Some(target.0),
        _ => None,
    }
}

/// The addresses of a name. `None` if the servers do not say whether it has any.
async fn addresses(servers: &[SocketAddr], name: &Name) -> Option<BTreeSet<IpAddr>> {
    let (four, six) = join(query(servers, name, RecordType::A), query(servers, name, RecordType::AAAA)).await;
    let responses = [four.ok()?, six.ok()?];
    let records = responses.iter().flat_map(|response| &response.answers);
    let found: BTreeSet<IpAddr> = records.filter_map(|record| record.data.ip_addr()).collect();
    let is_final = |response: &Message| {
        // A name server that is no resolver leaves it to the client to follow an alias or a delegation.
        let refers = !response.answers.is_empty()
            || response.authorities.iter().any(|record| record.record_type() == RecordType::NS);
        matches!(response.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
            && (response.recursion_available || !refers)
    };
    (!found.is_empty() || responses.iter().all(is_final)).then_some(found)
}

/// Finds the zone that contains `name`. Its SOA record comes with the answer, or with the statement that there is none.
///
/// The answer for an alias is about its target. An alias is never the top of a zone, so its parent is in the same one.
pub async fn zone_of(servers: &[SocketAddr], name: &Name) -> Result<Name, String> {
    let mut name = name.clone();
    loop {
        let response = query(servers, &name, RecordType::SOA).await?;
        if !name.is_root() && response.answers.iter().any(|record| record.record_type() == RecordType::CNAME) {
            name = name.base_name();
            continue;
        }
        let mut records = response.answers.iter().chain(&response.authorities);
        let start = records.find(|record| record.record_type() == RecordType::SOA && record.name.zone_of(&name));
        return start.map(|record| record.name.clone()).ok_or_else(|| match response.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => "it has no zone for that name".to_owned(),
            code => format!("it has no zone for that name ({code})"),
        });
    }
}

pub struct Resolver {
    pub servers: Vec<SocketAddr>,
    /// The port of the zone's name servers. `None` if only `servers` are asked for the record.
    pub authoritative_port: Option<u16>,
}

impl Resolver {
    pub async fn new(only: Option<SocketAddr>) -> Self {
        if let Some(server) = only {
            return Self { servers: vec![server], authoritative_port: None };
        }
        let settings = tokio::fs::read_to_string("/etc/resolv.conf").await.unwrap_or_default();
        let address = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse::<IpAddr>().ok();
        let servers = settings.lines().filter_map(address).map(|address| SocketAddr::new(address, PORT));
        Self { servers: servers.take(RESOLVERS_MAX).collect(), authoritative_port: Some(PORT) }
    }

    /// A CNAME record delegates the challenge to another zone, and the authority follows it too.
    pub async fn follow_aliases(&self, mut name: String) -> String {
        for _ in 0..ALIASES_MAX {
            let Ok(parsed) = Name::from_ascii(&name) else { break };
            let Some(target) = alias(&self.servers, &parsed).await else { break };
            let target = target.to_lowercase().to_ascii();
            // The owner of the domain chooses the target, which the operator's credentials then change. It must not be
            // a name with other records.
            if !target.starts_with("_acme-challenge.") || !target.strip_suffix('.').is_some_and(is_plain_name) {
                break;
            }
            name = target;
        }
        name
    }

    pub async fn is_visible(&self, name: &str, value: &str) -> bool {
        let Ok(name) = Name::from_ascii(name) else { return false };
        let sources = self.sources(&name).await;
        let checks: Vec<_> = sources.iter().map(|addresses| has_record(addresses, &name, value)).collect();
        !sources.is_empty() && !join_all(checks).await.contains(&false)
    }

    /// The name to which the zone's servers send a client that asks for `name`.
    pub async fn alias_at_source(&self, name: &str) -> Option<Name> {
        let name = Name::from_ascii(name).ok()?;
        alias(self.sources(&name).await.first()?, &name).await
    }

    /// The addresses of a host, or `None` if DNS gives no clear answer.
    pub async fn addresses(&self, host: &str) -> Option<BTreeSet<IpAddr>> {
        let name = Name::from_ascii(format!("{host}.")).ok()?;
        let cached = timeout(LOOK_TIMEOUT, addresses(&self.servers, &name)).await.ok()??;
        if !cached.is_empty() || self.authoritative_port.is_none() {
            return Some(cached);
        }
        let fresh = async {
            let source = self.sources(&name).await.into_iter().next()?;
            match alias(&source, &name).await {
                Some(target) => addresses(&self.servers, &target).await,
                None => addresses(&source, &name).await,
            }
        };
        timeout(LOOK_TIMEOUT, fresh).await.ok().flatten().or(Some(cached))
    }

    /// The addresses of each server that has the current records of a name. A resolver would cache their absence.
    async fn sources(&self, name: &Name) -> Vec<Vec<SocketAddr>> {
        let Some(port) = self.authoritative_port else { return vec![self.servers.clone()] };
        let Ok(zone) = zone_of(&self.servers, name).await else { return Vec::new() };
        let mut name_servers = Vec::new();
        for data in answers(&self.servers, &zone, RecordType::NS).await.iter().take(NAME_SERVERS_MAX) {
            let RData::NS(host) = data else { continue };
            let mut addresses = Vec::new();
            for kind in [RecordType::A, RecordType::AAAA] {
                let address = answers(&self.servers, &host.0, kind).await.iter().find_map(RData::ip_addr);
                addresses.extend(address.map(|address| SocketAddr::new(address, port)));
            }
            name_servers.push(addresses);
        }
        name_servers
    }
}
