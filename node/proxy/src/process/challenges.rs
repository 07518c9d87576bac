//! Finds the answer to an ACME challenge. The daemon is asked about an unknown one, whose order may be newer than gossip.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::outbox::Outbox;
use super::tls::Names;
use crate::certificates::{Answer, Certificate};
use crate::control::Notice;
use crate::lock;

/// The most questions in one second: for one routed host or all other names together, and in total. A flood for some
/// names thus leaves the others their validation.
const PER_HOST_MAX: u32 = 20;
const TOTAL_MAX: u32 = 200;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Challenges {
    names: Arc<Names>,
    outbox: Outbox,
    questions: Mutex<Questions>,
}

struct Questions {
    last_id: u64,
    waiting: HashMap<u64, oneshot::Sender<Vec<Answer>>>,
    /// The start of the current second, and the questions in it.
    second: Instant,
    asked: HashMap<Option<String>, u32>,
}

impl Challenges {
    pub fn new(names: Arc<Names>, outbox: Outbox) -> Self {
        let questions =
            Questions { last_id: 0, waiting: HashMap::new(), second: Instant::now(), asked: HashMap::new() };
        Self { names, outbox, questions: Mutex::new(questions) }
    }

    /// The body for HTTP-01.
    pub async fn key_authorization(&self, host: &str, token: &str) -> Option<String> {
        let has_token = |body: &String| body.split_once('.').is_some_and(|(start, _)| start == token);
        self.find(host, |answer| answer.key_authorization.clone().filter(has_token)).await
    }

    /// The certificate for TLS-ALPN-01.
    pub async fn certificate(&self, host: &str) -> Option<Certificate> {
        self.find(host, |answer| answer.certificate.clone()).await
    }

    async fn find<T>(&self, host: &str, pick: impl Fn(&Answer) -> Option<T>) -> Option<T> {
        let among = |answers: &[Answer]| answers.iter().filter(|answer| answer.host == host).find_map(&pick);
        if let Some(known) = among(&self.names.certificates().answers) {
            return Some(known);
        }
        among(&timeout(ANSWER_TIMEOUT, self.ask(host, Instant::now())?).await.ok()?.ok()?)
    }

    fn ask(&self, host: &str, now: Instant) -> Option<oneshot::Receiver<Vec<Answer>>> {
        let questions = &mut *lock(&self.questions);
        if now.duration_since(questions.second) >= Duration::from_secs(1) {
            (questions.second, questions.asked) = (now, HashMap::new());
            questions.waiting.retain(|_, sender| !sender.is_closed());
        }
        if questions.asked.values().sum::<u32>() >= TOTAL_MAX {
            return None;
        }
        let asked = questions.asked.entry(self.names.is_routed(host).then(|| host.to_owned())).or_default();
        *asked = Some(*asked + 1).filter(|asked| *asked <= PER_HOST_MAX)?;
        questions.last_id += 1;
        let (id, (sender, receiver)) = (questions.last_id, oneshot::channel());
        questions.waiting.insert(id, sender);
        self.outbox.ask(Notice::Challenge { id, host: host.into() }).then_some(receiver)
    }

    pub fn answer(&self, id: u64, answers: Vec<Answer>) {
        if let Some(sender) = lock(&self.questions).waiting.remove(&id) {
            let _ = sender.send(answers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Route, Table};

    #[test]
    fn a_flood_of_unknown_names_leaves_a_routed_host_its_questions() {
        let ((outbox, _queued), names) = (Outbox::new(), Arc::<Names>::default());
        let routes = vec![Route { host: "shop.test".into(), ..Route::default() }];
        names.set_routes(&Table { routes, ..Table::default() });
        let (challenges, now) = (Challenges::new(names, outbox.clone()), Instant::now() + Duration::from_secs(1));
        assert!(challenges.ask("shop.test", now).is_none(), "no daemon is connected");
        outbox.set_connected(true);
        let asked = (0..1_000).filter_map(|number| challenges.ask(&format!("{number}.test"), now)).count();
        assert_eq!(asked, PER_HOST_MAX as usize);
        assert!(challenges.ask("shop.test", now).is_some());
        assert!(challenges.ask("other.test", now + Duration::from_secs(1)).is_some());
        assert_eq!(lock(&challenges.questions).waiting.len(), 1, "abandoned questions are forgotten");
    }
}
