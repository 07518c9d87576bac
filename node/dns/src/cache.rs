//! Caches the responses of the upstream name servers for their TTL, as the bytes that those servers sent.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

use super::packet::Packet;
use super::upstream::Query;
use super::wire::{self, Span};

/// Maximum number of cached responses, and the size of the largest one.
const ANSWERS_MAX: usize = 4_096;
const ANSWER_BYTES_MAX: usize = 4_096;
/// Maximum cache time, in seconds, regardless of the TTL.
const LONGEST: u32 = 3_600;
/// Maximum cache time of a negative response, in seconds (RFC 2308, 5).
const LONGEST_DENIAL: u32 = 60;
/// The size of the numbers that end an SOA record. The last one is the TTL of a negative response.
const SOA_NUMBERS: usize = 20;

/// Cached responses by everything in a query that can change them.
#[derive(Debug, Default)]
pub struct ResponseCache(HashMap<Vec<u8>, CacheEntry>);

#[derive(Debug)]
struct CacheEntry {
    response: Vec<u8>,
    /// The offsets of the records' TTLs.
    ttls: Vec<usize>,
    since: Instant,
    seconds: u32,
}

impl ResponseCache {
    /// Returns a cached response with its TTLs reduced by its age.
    pub fn get(&self, query: Query<'_>, now: Instant) -> Option<Vec<u8>> {
        let (packet, key) = keyed(query)?;
        let kept = self.0.get(&key)?;
        let age = u32::try_from(now.saturating_duration_since(kept.since).as_secs()).unwrap_or(u32::MAX);
        let fits = query.is_over_tcp || kept.response.len() <= usize::from(query.payload);
        if age >= kept.seconds || !fits {
            return None;
        }

        let mut response = kept.response.clone();
        packet.address(&mut response);
        for at in kept.ttls.iter().copied() {
            let ttl = wire::number(&response, at).saturating_sub(age);
            response[at..at + 4].copy_from_slice(&ttl.to_be_bytes());
        }
        Some(response)
    }

    /// Stores a response if it is cacheable.
    pub fn put(&mut self, query: Query<'_>, response: &[u8], now: Instant) {
        let Some(((_, key), mut records)) = keyed(query).zip(wire::records(response)) else { return };

        // In the place of a TTL, an OPT record has flags and the upper part of the response code.
        let has_extended_code = records.iter().any(|span| span.kind == RecordType::OPT && response[span.ttl_at] != 0);
        records.retain(|span| span.kind != RecordType::OPT);
        let seconds = seconds(response, &records);
        if seconds == 0 || has_extended_code || wire::is_truncated(response) || response.len() > ANSWER_BYTES_MAX {
            return;
        }

        if self.0.len() >= ANSWERS_MAX {
            let fresh = |kept: &CacheEntry| {
                now.saturating_duration_since(kept.since) < Duration::from_secs(kept.seconds.into())
            };
            self.0.retain(|_, kept| fresh(kept));
            if self.0.len() >= ANSWERS_MAX {
                self.0.clear();
            }
        }
        let ttls = records.iter().map(|span| span.ttl_at).collect();
        self.0.insert(key, CacheEntry { response: response.to_vec(), ttls, since: now, seconds });
    }
}

/// `None` for a query whose response is meant for its client alone, as one with a cookie or a client's subnet.
fn keyed(query: Query<'_>) -> Option<(Packet<'_>, Vec<u8>)> {
    let packet = Packet::read(query.bytes).filter(|packet| !packet.has_options())?;
    let mut key = Vec::new();
    packet.key(&mut key);
    key.extend_from_slice(&query.bytes[2..4]);
    Some((packet, key))
}

/// Returns the cache time: the lowest TTL of the answers, or the SOA's for a negative response (RFC 2308, 3).
fn seconds(response: &[u8], records: &[Span]) -> u32 {
    let ttl = |span: &Span| wire::number(response, span.ttl_at);
    let of_answers = records.iter().filter(|span| span.is_answer).map(ttl).min();
    let is_soa = |span: &&Span| !span.is_answer && span.kind == RecordType::SOA && span.data.len() > SOA_NUMBERS;
    let of_denial = |span: &Span| ttl(span).min(wire::number(response, span.data.end - 4)).min(LONGEST_DENIAL);
    let of_soa = records.iter().find(is_soa).map(of_denial);

    // An alias can lead to a name that does not exist, or that has no record of the type. Both times then apply.
    match (wire::code(response), of_answers, of_soa) {
        (ResponseCode::NoError, Some(seconds), None) => seconds.min(LONGEST),
        (ResponseCode::NoError | ResponseCode::NXDomain, _, Some(seconds)) => {
            seconds.min(of_answers.unwrap_or(seconds))
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, OpCode};
    use hickory_proto::rr::rdata::opt::EdnsOption;
    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{Name, RData, Record};

    use super::*;

    fn asking(name: &str) -> Message {
        let mut query = Message::query();
        query.add_query(hickory_proto::op::Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        query
    }

    fn over_udp(bytes: &[u8]) -> Query<'_> {
        Query { bytes, payload: 512, is_over_tcp: false }
    }

    fn put(cache: &mut ResponseCache, query: &Message, now: Instant, fill: impl FnOnce(&mut Message, Name)) {
        let mut response = Message::response(query.metadata.id, OpCode::Query);
        response.add_queries(query.queries.clone());
        response.edns = query.edns.clone();
        fill(&mut response, query.queries[0].name().clone());
        cache.put(over_udp(&query.to_vec().unwrap()), &response.to_vec().unwrap(), now);
    }

    fn get(cache: &ResponseCache, query: &Message, now: Instant) -> Option<Message> {
        cache.get(over_udp(&query.to_vec().unwrap()), now).map(|bytes| Message::from_vec(&bytes).unwrap())
    }

    fn address(response: &mut Message, name: Name) {
        response.add_answer(Record::from_rdata(name, 10, RData::A(A::new(192, 0, 2, 1))));
    }

    #[test]
    fn response_is_cached_for_its_ttl() {
        let (mut cache, now) = (ResponseCache::default(), Instant::now());
        let after = |seconds| now + Duration::from_secs(seconds);
        put(&mut cache, &asking("example.org."), now, address);
        let query = asking("EXAMPLE.org.");
        let later = get(&cache, &query, after(4)).unwrap();
        assert_eq!((later.metadata.id, later.answers[0].ttl), (query.metadata.id, 6));
        assert_eq!(later.queries[0].name().to_ascii(), "EXAMPLE.org.");
        assert!(get(&cache, &query, after(10)).is_none());

        let missing = asking("no.example.org.");
        put(&mut cache, &missing, now, |response, name| {
            let soa = SOA::new(name.clone(), name.clone(), 1, 1, 1, 1, 5);
            response.metadata.response_code = ResponseCode::NXDomain;
            response.add_authority(Record::from_rdata(name, 900, RData::SOA(soa)));
        });
        assert!(get(&cache, &missing, after(4)).is_some());
        assert!(get(&cache, &missing, after(5)).is_none());

        let failing = asking("fail.example.org.");
        put(&mut cache, &failing, now, |response, _| response.metadata.response_code = ResponseCode::ServFail);
        assert!(get(&cache, &failing, now).is_none());
    }

    #[test]
    fn only_the_same_kind_of_query_gets_a_cached_response() {
        let (mut cache, now) = (ResponseCache::default(), Instant::now());
        let with = |change: fn(&mut Message, &mut Edns)| {
            let (mut query, mut edns) = (asking("example.org."), Edns::new());
            change(&mut query, &mut edns);
            query.set_edns(edns);
            query
        };
        let signed = with(|_, edns| _ = edns.set_dnssec_ok(true));
        let unchecked = with(|query, _| query.metadata.checking_disabled = true);
        let cookie = with(|_, edns| edns.options_mut().insert(EdnsOption::Unknown(10, vec![1; 8])));
        [&signed, &unchecked, &cookie].into_iter().for_each(|query| put(&mut cache, query, now, address));
        for query in [&with(|_, _| {}), &asking("example.org."), &cookie] {
            assert!(get(&cache, query, now).is_none(), "{query:?}");
        }
        let later = get(&cache, &signed, now + Duration::from_secs(1)).unwrap();
        assert_eq!(later.edns, signed.edns, "the OPT record does not age");

        let cut = asking("cut.example.org.");
        put(&mut cache, &cut, now, |response, name| {
            address(response, name);
            response.metadata.truncation = true;
        });
        assert!(get(&cache, &cut, now).is_none());
    }

    #[test]
    fn cache_is_bounded() {
        let (mut cache, now) = (ResponseCache::default(), Instant::now());
        (0..=ANSWERS_MAX).for_each(|n| put(&mut cache, &asking(&format!("n{n}.example.")), now, address));
        assert!((1..=ANSWERS_MAX).contains(&cache.0.len()));
    }
}
