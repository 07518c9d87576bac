//! Caches the responses of the upstream name servers for their TTL.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{LowerName, RData, RecordType};

use super::zone::{Answer, Question};

/// Maximum number of cached responses.
const ANSWERS_MAX: usize = 4_096;
/// Maximum cache time, in seconds, regardless of the TTL.
const LONGEST: u32 = 3_600;
/// Maximum cache time of a negative response, in seconds (RFC 2308, 5).
const LONGEST_DENIAL: u32 = 60;

/// Cached responses by name and record type.
#[derive(Debug, Default)]
pub struct ResponseCache(HashMap<(LowerName, RecordType), CacheEntry>);

#[derive(Debug)]
struct CacheEntry {
    answer: Answer,
    since: Instant,
    seconds: u32,
}

impl ResponseCache {
    /// Returns a cached response with its TTLs reduced by its age.
    pub fn get(&self, question: &Question, now: Instant) -> Option<Answer> {
        let kept = self.0.get(&key(question))?;
        let age = u32::try_from(now.saturating_duration_since(kept.since).as_secs()).unwrap_or(u32::MAX);
        if age >= kept.seconds {
            return None;
        }
        let mut answer = kept.answer.clone();
        for record in answer.answers.iter_mut().chain(&mut answer.authority).chain(&mut answer.additional) {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(answer)
    }

    /// Stores a response if it is cacheable.
    pub fn put(&mut self, question: &Question, answer: &Answer, now: Instant) {
        let seconds = seconds(answer);
        if seconds == 0 {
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
        self.0.insert(key(question), CacheEntry { answer: answer.clone(), since: now, seconds });
    }
}

fn key(question: &Question) -> (LowerName, RecordType) {
    (LowerName::new(&question.name), question.kind)
}

/// Returns the cache time: the lowest TTL of the answers, or the SOA's for a negative response (RFC 2308, 3).
fn seconds(answer: &Answer) -> u32 {
    match answer.code {
        ResponseCode::NoError if !answer.answers.is_empty() => {
            answer.answers.iter().map(|record| record.ttl).min().unwrap_or(0).min(LONGEST)
        }
        ResponseCode::NoError | ResponseCode::NXDomain => {
            let of = answer.authority.iter().find_map(|record| match &record.data {
                RData::SOA(soa) => Some(record.ttl.min(soa.minimum)),
                _ => None,
            });
            of.unwrap_or(0).min(LONGEST_DENIAL)
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::str::FromStr;

    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{DNSClass, Name, Record};

    fn question(name: &str) -> Question {
        Question { name: Name::from_str(name).unwrap(), kind: RecordType::A, class: DNSClass::IN }
    }

    fn answer(code: ResponseCode, answers: Vec<Record>, authority: Vec<Record>) -> Answer {
        Answer { code, answers, authority, additional: vec![] }
    }

    #[test]
    fn response_is_cached_for_its_ttl() {
        let (mut known, now) = (ResponseCache::default(), Instant::now());
        let name = Name::from_str("example.org.").unwrap();
        let record = Record::from_rdata(name.clone(), 10, RData::A(A::new(192, 0, 2, 1)));
        known.put(&question("example.org."), &answer(ResponseCode::NoError, vec![record], vec![]), now);
        let later = known.get(&question("EXAMPLE.org."), now + Duration::from_secs(4)).unwrap();
        assert_eq!(later.answers[0].ttl, 6);
        assert_eq!(known.get(&question("example.org."), now + Duration::from_secs(10)), None);

        let soa = SOA::new(name.clone(), name.clone(), 1, 1, 1, 1, 5);
        let denial = answer(ResponseCode::NXDomain, vec![], vec![Record::from_rdata(name, 900, RData::SOA(soa))]);
        known.put(&question("no.example.org."), &denial, now);
        assert!(known.get(&question("no.example.org."), now + Duration::from_secs(4)).is_some());
        assert!(known.get(&question("no.example.org."), now + Duration::from_secs(5)).is_none());
        known.put(&question("fail.example.org."), &answer(ResponseCode::ServFail, vec![], vec![]), now);
        assert!(known.get(&question("fail.example.org."), now).is_none());
    }

    #[test]
    fn cache_is_bounded() {
        let (mut known, now) = (ResponseCache::default(), Instant::now());
        for n in 0..=ANSWERS_MAX {
            let name = format!("n{n}.example.");
            let record = Record::from_rdata(Name::from_str(&name).unwrap(), 60, RData::A(A::new(192, 0, 2, 1)));
            known.put(&question(&name), &answer(ResponseCode::NoError, vec![record], vec![]), now);
        }
        assert!(known.0.len() <= ANSWERS_MAX);
    }
}
