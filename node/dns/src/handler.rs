//! Resolves a query from the zone or by forwarding, independently of the transport.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use hickory_proto::op::{Message, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RecordType};
use rialto_node_base::instruments::DNS_FORWARDS;
use rialto_node_base::pool::Pool;
use rialto_node_network::{Source, Sources};

use super::forward::Forwarder;
use super::namespaces::{self, Sender};
use super::task_names::{self, OwnServers, TaskLookup};
use super::upstream::Query;
use super::wire;
use super::zone::{self, Answer, Directory, Lookup, Question, Zone, ZoneName};

/// Maximum number of concurrent queries of one namespace. Further queries get SERVFAIL.
const QUESTIONS_MAX: usize = 512;

/// A parsed query.
pub struct Request<'a> {
    pub query: Query<'a>,
    /// `None` unless the message has exactly one question.
    pub question: Option<Question>,
    pub op_code: OpCode,
    pub edns_version: Option<u8>,
    pub from: Sender,
}

/// The result of a query.
pub struct Resolution {
    pub answer: Answer,
    /// The round-robin offset. It is present only for authoritative responses.
    pub offset: Option<usize>,
    /// The response of an upstream server, which the client gets instead of `answer`.
    pub relayed: Option<Vec<u8>>,
}

impl Resolution {
    fn nothing(code: ResponseCode) -> Self {
        let answer = Answer { code, answers: vec![], authority: vec![], additional: vec![] };
        Self::of(answer, None)
    }

    fn of(answer: Answer, offset: Option<usize>) -> Self {
        Self { answer, offset, relayed: None }
    }

    fn relaying(response: Vec<u8>) -> Self {
        Self { relayed: Some(response), ..Self::nothing(ResponseCode::NoError) }
    }
}

pub struct Handler {
    directory: Arc<dyn Directory>,
    zone: Zone,
    sources: Sources,
    slots: Pool,
    offset: AtomicUsize,
    /// Resolves names outside the zone.
    forwarder: Option<Forwarder>,
}

impl Handler {
    pub fn new(directory: Arc<dyn Directory>, machine: &str, forwarder: Option<Forwarder>, sources: Sources) -> Self {
        let slots = Pool::new(QUESTIONS_MAX);
        Self { directory, zone: Zone::new(machine), sources, slots, offset: AtomicUsize::new(0), forwarder }
    }

    /// Identifies the sender of a query.
    pub fn sender(&self, address: IpAddr) -> Sender {
        Sender { address, source: self.sources.of(address) }
    }

    /// Returns the next round-robin offset. All sockets share the counter.
    pub fn next_offset(&self) -> usize {
        self.offset.fetch_add(1, Ordering::Relaxed)
    }

    pub async fn answer(&self, asked: &Request<'_>) -> Resolution {
        if asked.edns_version.is_some_and(|version| version > 0) {
            return Resolution::nothing(ResponseCode::BADVERS);
        }
        if asked.op_code != OpCode::Query {
            return Resolution::nothing(ResponseCode::NotImp);
        }
        let Some(question) = &asked.question else { return Resolution::nothing(ResponseCode::FormErr) };
        let from = &asked.from;
        let Some(_slot) = self.slots.try_take(from.payer()) else {
            return Resolution::nothing(ResponseCode::ServFail);
        };
        let own = match self.find_for_task(question, from).await {
            Some(TaskLookup::Answered(place, found)) => {
                let offset = self.next_offset();
                return Resolution::of(self.zone.answer(question, &place, found, offset), Some(offset));
            }
            Some(TaskLookup::Common) => None,
            Some(TaskLookup::Elsewhere(servers)) => Some(servers),
            None => return Resolution::nothing(ResponseCode::ServFail),
        };
        let forward = |code| self.forward(asked, question, own.as_ref(), code);
        let (named, place) = match namespaces::split(&question.name) {
            Some((namespace, name)) => (Some(namespace), self.zone.place(&Question { name, ..question.clone() })),
            None => (None, self.zone.place(question)),
        };
        let place = match place {
            Ok(place) => place,
            Err(code) => return forward(code).await,
        };
        match (self.find(from, named.as_deref(), &place).await, &place) {
            // An upstream server may know this address.
            (Some(Lookup::Nothing), ZoneName::Reverse(_)) => forward(ResponseCode::Refused).await,
            (Some(found), _) => {
                let (zone, offset) = (named.map(|namespace| self.zone.naming(namespace)), self.next_offset());
                let answer = zone.as_ref().unwrap_or(&self.zone).answer(question, &place, found, offset);
                Resolution::of(answer, Some(offset))
            }
            (None, _) => Resolution::nothing(ResponseCode::ServFail),
        }
    }

    /// Looks up a name among those that only the sending task has.
    async fn find_for_task(&self, question: &Question, from: &Sender) -> Option<TaskLookup> {
        let (Source::Task(task), IpAddr::V4(address)) = (&from.source, from.address.to_canonical()) else {
            return Some(TaskLookup::Common);
        };
        let is_transfer = matches!(question.kind, RecordType::AXFR | RecordType::IXFR);
        if self.forwarder.is_none() || question.class != DNSClass::IN || is_transfer {
            return Some(TaskLookup::Common);
        }
        // A name that no service can have is looked up as the root, which an internal task cannot forward either.
        let name = task_names::text_of(&question.name).unwrap_or_default();
        if let Some(service) = self.sources.probe_service(&name) {
            return Some(TaskLookup::Answered(zone::place(&question.name)?, Lookup::Address(service.into())));
        }
        match (self.directory.find_for(&task.namespace, address, name).await?, zone::place(&question.name)) {
            (TaskLookup::Answered(..), Some(place @ ZoneName::Reverse(_))) => {
                Some(TaskLookup::Answered(place.clone(), self.find(from, None, &place).await?))
            }
            (found, _) => Some(found),
        }
    }

    /// Looks up a name as the sender sees it. `named` is the namespace in the name.
    async fn find(&self, from: &Sender, named: Option<&str>, place: &ZoneName) -> Option<Lookup> {
        let namespace = named.unwrap_or(from.home()?);
        match place {
            _ if !from.sees(namespace) => Some(Lookup::Nothing),
            ZoneName::Machine(_) if named.is_some() => Some(Lookup::Nothing),
            ZoneName::Reverse(address) if from.source == Source::Machine => {
                self.directory.find_anywhere(*address).await
            }
            _ => self.directory.find_in(namespace, place.clone()).await,
        }
    }

    /// Forwards a query that is outside the zone, if forwarding is enabled. Otherwise responds with `code`.
    async fn forward(
        &self,
        asked: &Request<'_>,
        question: &Question,
        own: Option<&OwnServers>,
        code: ResponseCode,
    ) -> Resolution {
        let from = &asked.from;
        let whole = matches!(question.kind, RecordType::AXFR | RecordType::IXFR);
        let is_outside = question.class == DNSClass::IN && !whole && !zone::is_inside(&question.name);
        let Some(forwarder) = self.forwarder.as_ref().filter(|_| is_outside) else { return Resolution::nothing(code) };
        if self.is_withheld(&question.name, from) {
            return Resolution::nothing(ResponseCode::NXDomain);
        }

        let began = Instant::now();
        let response = match DNS_FORWARDS.record(began, forwarder.ask(asked.query, from, own).await) {
            Ok(response) => response,
            Err(code) => return Resolution::nothing(code),
        };
        match wire::aliases(&response) {
            Some(aliases) if !aliases.iter().any(|alias| self.is_withheld(alias, from)) => {
                Resolution::relaying(response)
            }
            Some(_) => self.without_withheld(&response, from),
            // A rejection may lack the question, and then has no answers.
            None if wire::question(&response).is_none() => Resolution::relaying(response),
            // Some servers cut a response within a record. Its client can still ask again over TCP.
            None if wire::is_truncated(&response) => Resolution::relaying(wire::without_records(&response)),
            None => Resolution::nothing(ResponseCode::ServFail),
        }
    }

    /// Keeps the aliases of a response that lead into the cluster, but not the records that they lead to.
    fn without_withheld(&self, response: &[u8], from: &Sender) -> Resolution {
        let Ok(Message { mut answers, .. }) = Message::from_vec(response) else {
            return Resolution::nothing(ResponseCode::ServFail);
        };
        answers.retain(|record| !self.is_withheld(&record.name, from));
        Resolution::of(Answer { code: ResponseCode::NoError, answers, authority: vec![], additional: vec![] }, None)
    }

    /// Whether an upstream server must not resolve a name for the sender. That server may query this machine in turn,
    /// and would then see every namespace.
    fn is_withheld(&self, name: &Name, from: &Sender) -> bool {
        from.source != Source::Machine
            && match zone::place(name) {
                Some(ZoneName::Reverse(address)) => self.sources.is_private(address),
                Some(_) => from.tenant().is_some() || namespaces::split(name).is_some(),
                None => false,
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
