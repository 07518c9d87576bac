//! Adds and removes a TXT record with a dynamic update (RFC 2136) that is signed with TSIG (RFC 8945).

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::UNIX_EPOCH;

use base64::prelude::{BASE64_STANDARD, Engine};
use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType, TSigner};
use tokio::net::lookup_host;

use super::Change;
use super::lookup::{PORT, exchange, zone_of};
use crate::Error;

const TTL_SECONDS: u32 = 30;
/// How far the clocks of this machine and of the server may differ.
const FUDGE_SECONDS: u16 = 300;
const ADDRESSES_MAX: usize = 4;

/// A TSIG key. It is parsed from `[ALGORITHM:]NAME:SECRET`, as for `nsupdate -y`. The default is `hmac-sha256`.
#[derive(Clone)]
pub struct TsigKey(TSigner);

impl FromStr for TsigKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let malformed = || Error::invalid("the TSIG key must be [ALGORITHM:]NAME:SECRET, with the secret in base64");
        let (algorithm, name, secret) = match text.trim().split(':').collect::<Vec<_>>()[..] {
            [name, secret] | ["hmac-sha256", name, secret] => (TsigAlgorithm::HmacSha256, name, secret),
            ["hmac-sha384", name, secret] => (TsigAlgorithm::HmacSha384, name, secret),
            ["hmac-sha512", name, secret] => (TsigAlgorithm::HmacSha512, name, secret),
            [_, _, _] => {
                return Err(Error::invalid("the TSIG algorithm must be hmac-sha256, hmac-sha384 or hmac-sha512"));
            }
            _ => return Err(malformed()),
        };
        let secret = BASE64_STANDARD.decode(secret).ok().filter(|secret| !secret.is_empty()).ok_or_else(malformed)?;
        let name = Name::from_ascii(name).map_err(|_| malformed())?.to_lowercase();
        TSigner::new(secret, algorithm, name, FUDGE_SECONDS).map(Self).map_err(|_| malformed())
    }
}

impl std::fmt::Debug for TsigKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("TsigKey")
    }
}

/// Changes only the record with `value`, since the orders for a host and for its wildcard use the same name.
pub async fn send(server: &str, key: &TsigKey, change: Change, name: &str, value: &str) -> Result<(), String> {
    let servers = resolve(server).await.map_err(|error| error.to_string())?;
    let name = Name::from_ascii(name).map_err(|error| error.to_string())?;
    let zone = zone_of(&servers, &name).await?;

    let mut record = Record::from_rdata(name, TTL_SECONDS, RData::TXT(TXT::new(vec![value.to_owned()])));
    if change == Change::Remove {
        (record.dns_class, record.ttl) = (DNSClass::NONE, 0);
    }
    let mut request = Message::query();
    request.metadata.op_code = OpCode::Update;
    // An update has its zone in the query section, and its changes in the authority section.
    request.add_query(Query::query(zone, RecordType::SOA)).add_authority(record);
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let verifier = request.finalize(&key.0, now).map_err(|error| error.to_string())?;

    let (response, bytes) = exchange(&servers, &request).await?;
    let signature = response.signature().map(|record| &record.data);
    match (signature.and_then(|signature| signature.error), response.response_code) {
        (Some(TsigError::BadKey), _) => Err("it does not know the key, or does not allow it to update the zone".into()),
        (Some(TsigError::BadTime), _) => Err(format!("its clock differs by more than {FUDGE_SECONDS} s")),
        (Some(_), _) => Err("it rejected the signature; check the key's secret".into()),
        (None, ResponseCode::NoError) => {
            // The library subtracts the fudge from the time without a check.
            let is_plausible = signature.is_some_and(|signature| signature.time >= signature.fudge.into());
            let is_signed = is_plausible && verifier.is_some_and(|mut verifier| verifier.verify(&bytes).is_ok());
            if is_signed { Ok(()) } else { Err("its response has no valid signature".into()) }
        }
        (None, code) => Err(format!("it rejected the update ({code}); allow the key to update TXT records")),
    }
}

async fn resolve(server: &str) -> std::io::Result<Vec<SocketAddr>> {
    if let Ok(address) = server.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, PORT)]);
    }
    let with_port = if server.contains(':') { server.to_owned() } else { format!("{server}:{PORT}") };
    Ok(lookup_host(with_port).await?.take(ADDRESSES_MAX).collect())
}
