//! Minimal parsing of query datagrams, enough to reuse a cached response without decoding the message.

use super::wire::HEADER;

/// Maximum length of a name (RFC 1035, 3.1).
const NAME_MAX: usize = 255;
/// The size of an empty OPT record: root, type, class, TTL and length (RFC 6891, 6.1).
const OPT: usize = 11;
/// The flag CD in the header's fourth byte, and the flag DO in an OPT record's eighth.
const CHECKING_DISABLED: u8 = 0x10;
const DNSSEC_OK: u8 = 0x80;
/// The largest UDP payload that avoids fragmentation (DNS flag day 2020).
pub const UDP_BYTES_MAX: u16 = 1232;
/// The UDP payload that every client accepts (RFC 1035, 4.2.1).
pub const PLAIN_BYTES_MAX: u16 = 512;

/// An ordinary query: one question and an optional OPT record.
#[derive(Debug, PartialEq, Eq)]
pub struct Packet<'a> {
    bytes: &'a [u8],
    /// The offset of the end of the question.
    end: usize,
    /// The client's EDNS payload size, if it sent one.
    payload: Option<u16>,
}

impl<'a> Packet<'a> {
    /// Returns `None` for anything but an ordinary query. The full parser handles those messages.
    pub fn read(bytes: &'a [u8]) -> Option<Self> {
        let counts = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        // A query (no response, opcode 0), one question, no answers, at most one additional record.
        if bytes.len() < HEADER + 5 || bytes[2] & 0xf8 != 0 || counts(4) != 1 || counts(6) != 0 || counts(8) != 0 {
            return None;
        }
        let mut at = HEADER;
        loop {
            let length = usize::from(*bytes.get(at)?);
            at += 1;
            match length {
                0 => break,
                // A question must not contain compression pointers.
                1..=63 => at += length,
                _ => return None,
            }
            // The root label that follows counts too.
            if at - HEADER >= NAME_MAX {
                return None;
            }
        }
        let end = at + 4;
        let rest = bytes.get(end..)?;
        let payload = match counts(10) {
            0 if rest.is_empty() => None,
            1 if rest.len() >= OPT && rest[..3] == [0, 0, 41] && rest[6] == 0 => {
                let options = usize::from(u16::from_be_bytes([rest[9], rest[10]]));
                (rest.len() == OPT + options).then_some(Some(u16::from_be_bytes([rest[3], rest[4]])))?
            }
            _ => return None,
        };
        Some(Self { bytes, end, payload })
    }

    /// Returns the maximum size of the response.
    pub fn max_bytes(&self) -> u16 {
        self.payload.map_or(PLAIN_BYTES_MAX, |payload| payload.clamp(PLAIN_BYTES_MAX, UDP_BYTES_MAX))
    }

    /// Writes the cache key: the lower-case name, the type, the class, the payload size and the flags that a
    /// response repeats.
    pub fn key(&self, key: &mut Vec<u8>) {
        key.clear();
        // Label lengths are below any letter, so lower-casing keeps them. Type and class are copied unchanged.
        key.extend(self.bytes[HEADER..self.end - 4].iter().map(u8::to_ascii_lowercase));
        key.extend_from_slice(&self.bytes[self.end - 4..self.end]);
        key.extend_from_slice(&self.max_bytes().to_be_bytes());
        key.push(u8::from(self.payload.is_some()));
        key.push(self.bytes[3] & CHECKING_DISABLED);
        key.push(self.bytes.get(self.end + 7).map_or(0, |flags| flags & DNSSEC_OK));
    }

    /// Whether the OPT record has options.
    pub fn has_options(&self) -> bool {
        self.bytes.len() > self.end + OPT
    }

    /// Adapts a cached response to this query by copying its id, its RD flag and the case of its name.
    pub fn address(&self, answer: &mut [u8]) {
        if answer.len() >= self.end {
            answer[..2].copy_from_slice(&self.bytes[..2]);
            answer[2] = answer[2] & !1 | self.bytes[2] & 1;
            answer[HEADER..self.end].copy_from_slice(&self.bytes[HEADER..self.end]);
        }
    }

    /// Writes a truncated response, no longer than the query, that makes the client retry over TCP (RFC 1035, 4.1.1).
    pub fn refer(&self, answer: &mut Vec<u8>) {
        answer.clear();
        answer.extend_from_slice(&self.bytes[..self.end]);
        (answer[2], answer[3]) = (0x82 | self.bytes[2] & 1, 0);
        answer[10..HEADER].fill(0);
    }

    /// Returns the offset at which a response's records begin.
    pub fn end(&self) -> usize {
        self.end
    }
}

/// The layout of consecutive, equally sized address records, which can be rotated without parsing them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    from: usize,
    step: usize,
    count: usize,
}

impl Rotation {
    /// Finds the records of a response whose question ends at `end`. The result is empty if the records differ in more
    /// than their data or do not refer to the question's name.
    pub fn of(answer: &[u8], end: usize) -> Self {
        // A pointer to the question's name, the type, the class, the TTL and the data length.
        const FIXED: usize = 12;
        let count = usize::from(u16::from_be_bytes([answer[6], answer[7]]));
        let Some(first) = answer.get(end..end + FIXED) else { return Self::default() };
        let step = match first[10..12] {
            [0, 4] => FIXED + 4,
            [0, 16] => FIXED + 16,
            _ => return Self::default(),
        };
        let Some(records) = answer.get(end..end + count * step) else { return Self::default() };
        let alike = records.chunks(step).all(|one| one[..FIXED] == *first && one[..2] == [0xc0, 12]);
        if count > 1 && alike { Self { from: end, step, count } } else { Self::default() }
    }

    /// Rotates the records by `offset`.
    pub fn rotate(&self, answer: &mut [u8], offset: usize) {
        if self.count > 1 {
            let end = self.from + self.step * self.count;
            answer[self.from..end].rotate_left(offset % self.count * self.step);
        }
    }

    /// Reverses a rotation by `offset`.
    pub fn undo(&self, answer: &mut [u8], offset: usize) {
        if self.count > 1 {
            self.rotate(answer, self.count - offset % self.count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::str::FromStr;

    use hickory_proto::op::{Edns, Message, Query};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    fn question(name: &str, kind: RecordType, payload: Option<u16>) -> Vec<u8> {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_str(name).unwrap(), kind));
        if let Some(payload) = payload {
            let mut edns = Edns::new();
            edns.set_max_payload(payload);
            query.set_edns(edns);
        }
        query.to_vec().unwrap()
    }

    #[test]
    fn a_name_may_have_255_bytes_with_its_root_label() {
        let query = |last: u8| {
            let labels = [63, 63, 63, last].map(|length| [vec![length], vec![b'a'; length.into()]].concat());
            [&[0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0], &labels.concat()[..], &[0, 0, 1, 0, 1]].concat()
        };
        assert!(Packet::read(&query(61)).is_some());
        assert_eq!(Packet::read(&query(62)), None);
    }

    #[test]
    fn cache_key_ignores_case() {
        let key = |bytes: &[u8]| {
            let mut key = Vec::new();
            Packet::read(bytes).unwrap().key(&mut key);
            key
        };
        let one = question("web.shop.rialto.internal.", RecordType::A, None);
        assert_eq!(key(&one), key(&question("WEB.Shop.rialto.internal.", RecordType::A, None)));
        assert_ne!(key(&one), key(&question("web.shop.rialto.internal.", RecordType::SRV, None)));
        let large = question("web.shop.rialto.internal.", RecordType::A, Some(4096));
        assert_ne!(key(&one), key(&large));
        assert_eq!((Packet::read(&one).unwrap().max_bytes(), Packet::read(&large).unwrap().max_bytes()), (512, 1232));
    }

    #[test]
    fn tcp_referral_is_no_longer_than_the_query() {
        let asked = question("web.shop.rialto.internal.", RecordType::A, Some(4096));
        let mut answer = Vec::new();
        Packet::read(&asked).unwrap().refer(&mut answer);
        let (asked_bytes, asked, read) =
            (asked.len(), Message::from_vec(&asked).unwrap(), Message::from_vec(&answer).unwrap());
        assert!(answer.len() <= asked_bytes && read.metadata.truncation && read.answers.is_empty(), "{read:?}");
        assert_eq!((read.metadata.id, &read.queries), (asked.metadata.id, &asked.queries));
        assert_eq!(read.metadata.message_type, hickory_proto::op::MessageType::Response);
    }

    #[test]
    fn unusual_queries_are_left_to_the_full_parser() {
        let sound = question("a.rialto.internal.", RecordType::A, Some(1232));
        for length in 0..sound.len() {
            assert_eq!(Packet::read(&sound[..length]), None, "{length} bytes");
        }
        for (at, byte) in [(2, 0x80), (2, 0x10), (5, 2), (7, 1), (11, 2), (12, 0xc0)] {
            let mut other = sound.clone();
            other[at] = byte;
            assert_eq!(Packet::read(&other), None, "byte {at} is {byte}");
        }
    }

    /// No input causes a read beyond the end of the query or of the cached response.
    #[test]
    fn mutated_queries_are_parsed_or_skipped() {
        let mut state = 0x9e37_79b9_7f4a_7c15_u64;
        let mut random = |below: usize| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state % below as u64) as usize
        };
        let name = Name::from_str("web.shop.rialto.internal.").unwrap();
        let mut answer = Message::from_vec(&question("web.shop.rialto.internal.", RecordType::A, None)).unwrap();
        for last in 1..=3 {
            answer.add_answer(Record::from_rdata(name.clone(), 1, RData::A(A::new(10, 0, 0, last))));
        }
        let answer = answer.to_vec().unwrap();
        let sound = [
            question("web.shop.rialto.internal.", RecordType::A, None),
            question("_http._tcp.web.shop.rialto.internal.", RecordType::SRV, Some(4096)),
            answer.clone(),
        ];
        let (mut usual, mut others) = (0, 0);
        for _ in 0..200_000 {
            let mut bytes = sound[random(sound.len())].clone();
            for _ in 0..=random(4) {
                let at = random(bytes.len());
                match random(5) {
                    0 => bytes[at] = random(256) as u8,
                    1 => bytes[at] ^= 1 << random(8),
                    // A compression pointer, which usually forms a loop.
                    2 => bytes[at] = 0xc0,
                    3 => bytes.truncate(at.max(1)),
                    _ => bytes.extend_from_within(at..),
                }
            }
            let Some(packet) = Packet::read(&bytes) else {
                others += 1;
                continue;
            };
            usual += 1;
            let mut key = Vec::new();
            packet.key(&mut key);
            assert!(key.len() <= NAME_MAX + 8, "{bytes:?}");
            assert!((PLAIN_BYTES_MAX..=UDP_BYTES_MAX).contains(&packet.max_bytes()), "{bytes:?}");
            let mut given = answer.clone();
            packet.address(&mut given);
            assert_eq!(given.len(), answer.len());
            Rotation::of(&given, packet.end()).rotate(&mut given, random(usize::MAX));
            assert_eq!(given.len(), answer.len());
        }
        assert!(usual > 1_000 && others > 1_000, "{usual} were usual, {others} were not");
    }

    #[test]
    fn addresses_rotate_round_robin() {
        let name = Name::from_str("web.shop.rialto.internal.").unwrap();
        let asked = question("WEB.shop.rialto.internal.", RecordType::A, None);
        let mut answer = Message::from_vec(&question("web.shop.rialto.internal.", RecordType::A, None)).unwrap();
        for last in 1..=3 {
            answer.add_answer(Record::from_rdata(name.clone(), 1, RData::A(A::new(10, 0, 0, last))));
        }
        let bytes = answer.to_vec().unwrap();
        let packet = Packet::read(&asked).unwrap();
        let rotation = Rotation::of(&bytes, packet.end());
        for (offset, first) in [(0, 1), (1, 2), (2, 3), (3, 1)] {
            let mut given = bytes.clone();
            packet.address(&mut given);
            rotation.rotate(&mut given, offset);
            let read = Message::from_vec(&given).unwrap();
            assert_eq!(read.answers[0].data.to_string(), format!("10.0.0.{first}"));
            rotation.undo(&mut given, offset);
            assert_eq!(Message::from_vec(&given).unwrap().answers[0].data.to_string(), "10.0.0.1");
            rotation.rotate(&mut given, offset);
            assert_eq!((read.answers.len(), read.metadata.id), (3, Message::from_vec(&asked).unwrap().metadata.id));
            assert_eq!(given[12..packet.end()], asked[12..packet.end()]);
        }
        assert_eq!(Rotation::of(&asked, packet.end()), Rotation::default());
    }
}
