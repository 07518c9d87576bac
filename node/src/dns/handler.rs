//! Resolves a query from the zone or by forwarding, independently of the transport.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::op::{Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use tokio::sync::Semaphore;

use super::forward::Forwarder;
use super::zone::{self, Answer, Directory, Lookup, Question, Zone, ZoneName};

/// Maximum number of concurrent queries. Further queries get SERVFAIL.
const QUESTIONS_MAX: usize = 512;

/// A parsed query.
pub struct Request {
    /// `None` unless the message has exactly one question.
    pub question: Option<Question>,
    pub op_code: OpCode,
    pub edns_version: Option<u8>,
    pub from: IpAddr,
}

/// The result of a query.
pub struct Resolution {
    pub answer: Answer,
    /// The round-robin offset. It is present only for authoritative responses.
    pub offset: Option<usize>,
}

impl Resolution {
    fn nothing(code: ResponseCode) -> Self {
        let answer = Answer { code, answers: vec![], authority: vec![], additional: vec![] };
        Self { answer, offset: None }
    }
}

pub struct Handler {
    directory: Arc<dyn Directory>,
    zone: Zone,
    slots: Semaphore,
    offset: AtomicUsize,
    /// Resolves names outside the zone.
    forwarder: Option<Forwarder>,
}

impl Handler {
    pub fn new(directory: Arc<dyn Directory>, machine: &str, forwarder: Option<Forwarder>) -> Self {
        let slots = Semaphore::new(QUESTIONS_MAX);
        Self { directory, zone: Zone::new(machine), slots, offset: AtomicUsize::new(0), forwarder }
    }

    /// Returns the next round-robin offset. All sockets share the counter.
    pub fn next_offset(&self) -> usize {
        self.offset.fetch_add(1, Ordering::Relaxed)
    }

    pub async fn answer(&self, asked: &Request) -> Resolution {
        if asked.edns_version.is_some_and(|version| version > 0) {
            return Resolution::nothing(ResponseCode::BADVERS);
        }
        if asked.op_code != OpCode::Query {
            return Resolution::nothing(ResponseCode::NotImp);
        }
        let Some(question) = &asked.question else { return Resolution::nothing(ResponseCode::FormErr) };
        let Ok(_slot) = self.slots.try_acquire() else { return Resolution::nothing(ResponseCode::ServFail) };
        let place = match self.zone.place(question) {
            Ok(place) => place,
            Err(code) => return self.forward(question, asked.from, code).await,
        };
        match self.directory.find(place.clone()).await {
            // An upstream server may know this address.
            Some(Lookup::Nothing) if matches!(place, ZoneName::Reverse(_)) => {
                self.forward(question, asked.from, ResponseCode::Refused).await
            }
            Some(found) => {
                let offset = self.next_offset();
                Resolution { answer: self.zone.answer(question, &place, found, offset), offset: Some(offset) }
            }
            None => Resolution::nothing(ResponseCode::ServFail),
        }
    }

    /// Forwards a query that is outside the zone, if forwarding is enabled. Otherwise responds with `code`.
    async fn forward(&self, question: &Question, from: IpAddr, code: ResponseCode) -> Resolution {
        let whole = matches!(question.kind, RecordType::AXFR | RecordType::IXFR);
        match &self.forwarder {
            Some(forwarder) if question.class == DNSClass::IN && !whole && !zone::is_inside(&question.name) => {
                match forwarder.ask(question, from).await {
                    Ok(answer) => Resolution { answer, offset: None },
                    Err(code) => Resolution::nothing(code),
                }
            }
            _ => Resolution::nothing(code),
        }
    }

    /// Builds the response header.
    pub fn metadata(&self, request: &Metadata, resolution: &Resolution) -> Metadata {
        let mut metadata = Metadata::response_from_request(request);
        metadata.response_code = resolution.answer.code;
        metadata.authoritative = resolution.offset.is_some();
        metadata.recursion_available = self.forwarder.is_some();
        metadata
    }
}
