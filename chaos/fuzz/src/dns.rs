//! DNS queries, through the full parser and through the UDP fast path.

use std::sync::Arc;

use futures::future::BoxFuture;
use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use rialto_node::dns::{Directory, Lookup, ZoneName, responses_to};
use rialto_protocol::model::PortBinding;
use rialto_protocol::view::{Endpoint, Endpoints};

/// The largest response that the server may send over UDP.
const RESPONSE_BYTES_MAX: usize = 1232;

/// A directory that resolves every name to the same tasks.
struct OneService;

impl Directory for OneService {
    fn find(&self, _: ZoneName) -> BoxFuture<'_, Option<Lookup>> {
        let task = |number: u8| Endpoint {
            task: format!("shop.web.{number}"),
            slot: number.to_string(),
            machine: "m1".into(),
            address: format!("10.0.0.{number}"),
            own: false,
            ports: vec![PortBinding { host: 80, container: 80, protocol: "tcp".into(), ..Default::default() }],
        };
        let tasks = (1..=8).map(task).collect();
        Box::pin(async { Some(Lookup::Endpoints(Endpoints { tasks, ..Endpoints::default() })) })
    }
}

pub fn check(query: &[u8]) -> bool {
    let responses = futures::executor::block_on(responses_to(Arc::new(OneService), query));
    let mut is_accepted = false;
    for bytes in responses {
        let response = Message::from_vec(&bytes).unwrap_or_else(|error| panic!("invalid response: {error}"));
        assert_eq!((response.metadata.message_type, &bytes[..2]), (MessageType::Response, &query[..2]));
        assert!(bytes.len() <= RESPONSE_BYTES_MAX, "a response has {} bytes", bytes.len());
        is_accepted |= response.metadata.response_code != ResponseCode::FormErr;
    }
    is_accepted
}

pub fn seeds() -> Vec<Vec<u8>> {
    let questions = [
        ("web.shop.rialto.internal.", RecordType::A, false),
        ("tasks.web.shop.rialto.internal.", RecordType::A, true),
        ("1.web.shop.rialto.internal.", RecordType::AAAA, false),
        ("_http._tcp.web.shop.rialto.internal.", RecordType::SRV, true),
        ("rialto.internal.", RecordType::SOA, false),
        ("9.0.0.10.in-addr.arpa.", RecordType::PTR, true),
    ];
    let encode = |(name, kind, has_edns): (&str, RecordType, bool)| {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).expect("the name is valid"), kind));
        if has_edns {
            query.set_edns(Edns::new());
        }
        query.to_vec().expect("the query can be encoded")
    };
    questions.map(encode).into()
}
