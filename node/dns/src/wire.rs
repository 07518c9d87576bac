//! Finds the parts of a message without decoding its records, so that a relayed message keeps its bytes.

use std::ops::Range;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

/// The size of the header (RFC 1035, 4.1.1).
pub const HEADER: usize = 12;
/// The size of a record's type, class, TTL and data length.
const FIXED: usize = 10;

/// The place of a record in its message.
#[derive(Clone, Debug)]
pub struct Span {
    pub kind: RecordType,
    /// Whether it is in the answer section.
    pub is_answer: bool,
    pub ttl_at: usize,
    pub data: Range<usize>,
}

/// Reads the 16-bit number at an offset of the header.
fn field(message: &[u8], at: usize) -> usize {
    usize::from(u16::from_be_bytes([message[at], message[at + 1]]))
}

/// Reads a 32-bit number within a record that [`records`] has found.
pub fn number(message: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([message[at], message[at + 1], message[at + 2], message[at + 3]])
}

/// The response code in a header.
pub fn code(message: &[u8]) -> ResponseCode {
    ResponseCode::from_low(message[3] & 0x0f)
}

pub fn is_truncated(message: &[u8]) -> bool {
    message[2] & 0x02 != 0
}

/// The offset after the name that begins at `at`.
fn after_name(message: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1),
            length @ 1..=63 => at += 1 + usize::from(length),
            0xc0.. => return Some(at + 2),
            _ => return None,
        }
    }
}

/// The bytes of the question. `None` unless the message has exactly one.
pub fn question(message: &[u8]) -> Option<&[u8]> {
    if message.len() < HEADER || field(message, 4) != 1 {
        return None;
    }
    message.get(HEADER..after_name(message, HEADER)? + 4)
}

/// The records of all sections. `None` if the message does not hold as many as its header says.
pub fn records(message: &[u8]) -> Option<Vec<Span>> {
    let mut at = HEADER + question(message)?.len();
    let answers = field(message, 6);
    let mut spans = Vec::new();
    for index in 0..answers + field(message, 8) + field(message, 10) {
        at = after_name(message, at)?;
        let fixed = message.get(at..at + FIXED)?;
        let kind = RecordType::from(u16::from_be_bytes([fixed[0], fixed[1]]));
        let data = at + FIXED..at + FIXED + field(fixed, 8);
        message.get(data.clone())?;
        let ttl_at = at + 4;
        at = data.end;
        spans.push(Span { kind, is_answer: index < answers, ttl_at, data });
    }
    Some(spans)
}

/// The targets of the CNAME records among the answers. `None` if the message is malformed.
pub fn aliases(message: &[u8]) -> Option<Vec<Name>> {
    let is_alias = |span: &Span| span.is_answer && span.kind == RecordType::CNAME;
    let target =
        |span: Span| Name::read(&mut BinDecoder::new(message).clone(u16::try_from(span.data.start).ok()?)).ok();
    records(message)?.into_iter().filter(is_alias).map(target).collect()
}

/// The header and the question of a message.
pub fn without_records(message: &[u8]) -> Vec<u8> {
    let mut head = message[..HEADER + question(message).map_or(0, <[u8]>::len)].to_vec();
    head[6..HEADER].fill(0);
    head
}

/// Whether a message is the response to a query. This guards against spoofed responses (RFC 5452, 9.1).
pub fn is_response_to(message: &[u8], query: &[u8]) -> bool {
    if message.len() < HEADER || message[..2] != query[..2] || message[2] & 0x80 == 0 {
        return false;
    }

    // A server that rejects a query, for example because it does not know EDNS, may send a bare header.
    if field(message, 4) == 0 {
        let is_rejection =
            matches!(code(message), ResponseCode::FormErr | ResponseCode::NotImp | ResponseCode::Refused);
        return is_rejection && field(message, 6) == 0;
    }

    let (Some(given), Some(asked)) = (question(message), question(query)) else { return false };
    let (given_name, given_rest) = given.split_at(given.len() - 4);
    let (asked_name, asked_rest) = asked.split_at(asked.len() - 4);
    given_name.eq_ignore_ascii_case(asked_name) && given_rest == asked_rest
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, OpCode, Query};
    use hickory_proto::rr::rdata::CNAME;
    use hickory_proto::rr::{RData, Record};

    use super::*;

    fn about(name: &str) -> Query {
        Query::query(Name::from_ascii(name).unwrap(), RecordType::A)
    }

    #[test]
    fn response_must_match_the_query() {
        let mut query = Message::query();
        query.add_query(about("example.org."));
        let (id, query) = (query.metadata.id, query.to_vec().unwrap());
        let matches = |id: u16, name: Option<&str>, code: ResponseCode| {
            let mut answer = Message::response(id, OpCode::Query);
            answer.metadata.response_code = code;
            answer.add_queries(name.map(about));
            is_response_to(&answer.to_vec().unwrap(), &query)
        };
        assert!(matches(id, Some("example.org."), ResponseCode::NoError));
        assert!(matches(id, Some("EXAMPLE.org."), ResponseCode::NoError), "names are case-insensitive");
        assert!(!matches(id.wrapping_add(1), Some("example.org."), ResponseCode::NoError));
        assert!(!matches(id, Some("example.net."), ResponseCode::NoError));
        assert!(!matches(id, None, ResponseCode::NoError));
        assert!(matches(id, None, ResponseCode::FormErr));
        assert!(!is_response_to(&query, &query), "a query is not a response");
    }

    #[test]
    fn an_alias_is_found_only_in_a_whole_message() {
        let target = Name::from_ascii("b.example.org.").unwrap();
        let mut answer = Message::response(1, OpCode::Query);
        answer.add_query(about("a.example.org."));
        let name = answer.queries[0].name().clone();
        answer.add_answer(Record::from_rdata(name, 5, RData::CNAME(CNAME(target.clone()))));
        let bytes = answer.to_vec().unwrap();
        assert_eq!(aliases(&bytes), Some(vec![target]));
        assert!((0..bytes.len()).all(|length| aliases(&bytes[..length]).is_none()));
    }
}
