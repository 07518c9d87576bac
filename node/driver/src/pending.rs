//! Tracks the requests that are waiting for the brain's reply.

use std::collections::HashMap;

use rialto_protocol::effect::{Reply, RequestError};
use tokio::sync::oneshot;

/// Maximum number of pending requests. Further requests are rejected as busy.
const PENDING_MAX: usize = 10_000;

type Answer = oneshot::Sender<Result<Reply, RequestError>>;

#[derive(Default)]
pub struct Pending {
    last: u64,
    answers: HashMap<u64, Answer>,
}

impl Pending {
    /// Assigns an id to a request. If there are too many, replies that the peer is busy and returns `None`.
    pub fn add(&mut self, answer: Answer) -> Option<u64> {
        if self.answers.len() >= PENDING_MAX {
            // Free the slots of callers that have stopped waiting.
            self.answers.retain(|_, answer| !answer.is_closed());
        }
        if self.answers.len() >= PENDING_MAX {
            let _ = answer.send(Err(RequestError::Busy));
            return None;
        }
        self.last += 1;
        self.answers.insert(self.last, answer);
        Some(self.last)
    }

    /// Delivers a reply, if the caller is still waiting.
    pub fn answer(&mut self, request: u64, reply: Result<Reply, RequestError>) {
        if let Some(answer) = self.answers.remove(&request) {
            let _ = answer.send(reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_over_the_limit_are_rejected_until_a_caller_leaves() {
        let mut pending = Pending::default();
        let mut waiting: Vec<_> = (0..PENDING_MAX)
            .map(|_| {
                let (answer, waits) = oneshot::channel();
                pending.add(answer).unwrap();
                waits
            })
            .collect();
        let (answer, mut refused) = oneshot::channel();
        assert_eq!(pending.add(answer), None);
        assert_eq!(refused.try_recv(), Ok(Err(RequestError::Busy)));

        drop(waiting.pop());
        let (answer, mut granted) = oneshot::channel();
        let id = pending.add(answer).unwrap();
        pending.answer(id, Ok(Reply::Done));
        assert_eq!(granted.try_recv(), Ok(Ok(Reply::Done)));
        pending.answer(id, Ok(Reply::Done));
    }
}
