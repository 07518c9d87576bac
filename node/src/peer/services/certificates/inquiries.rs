//! Asks DNS for the addresses of hosts that wait for an order, and the authority for its renewal information.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use rialto_node_acme::{Directory, RenewalInfo};
use rialto_primitives::Backoff;
use rialto_protocol::model::certificate::{AcmePolicy, CertificateChange, Inquiry, Question};
use tokio::time::{Instant, sleep, timeout};

use super::placing::Orderer;

/// The maximum number of inquiries at once, and the pause after them.
const BATCH_MAX: usize = 16;
const BATCH_DELAY: Duration = Duration::from_secs(1);
const LOOKS: Backoff = Backoff::from_ms(2_000, 30_000);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The delays after the authority has failed to answer.
const FAILURES: Backoff = Backoff::from_ms(60_000, 6 * 3_600_000);
/// The delay if the authority offers no renewal information.
const UNSUPPORTED_DELAY: Duration = Duration::from_secs(12 * 3_600);

/// Inquiries that were made, each with the delay that its answer has stated.
pub(super) type Answered = Vec<(Inquiry, Option<Duration>)>;

/// When each inquiry is repeated.
#[derive(Default)]
pub(super) struct Schedule {
    /// The next time, and the number of earlier answers without a delay.
    known: BTreeMap<Inquiry, (Instant, u32)>,
}

impl Schedule {
    /// Replaces the inquiries. A new one is due at once.
    pub fn set(&mut self, inquiries: Vec<Inquiry>, now: Instant) {
        let entry = |inquiry: Inquiry| {
            let state = self.known.get(&inquiry).copied().unwrap_or((now, 0));
            (inquiry, state)
        };
        self.known = inquiries.into_iter().map(entry).collect();
    }

    pub fn next(&self) -> Option<Instant> {
        self.known.values().map(|(at, _)| *at).min()
    }

    /// The inquiries to make now. The namespaces take turns.
    pub fn batch(&self, now: Instant) -> Vec<Inquiry> {
        let mut due: Vec<_> = self.known.iter().filter(|(_, (at, _))| *at <= now).collect();
        due.sort_by_key(|(_, (at, _))| *at);
        let mut turns: BTreeMap<&str, usize> = BTreeMap::new();
        let mut ranked = Vec::new();
        for (inquiry, _) in due {
            let turn = turns.entry(&inquiry.namespace).or_default();
            *turn += 1;
            ranked.push((*turn, inquiry));
        }
        ranked.sort_by_key(|(turn, _)| *turn);
        ranked.into_iter().take(BATCH_MAX).map(|(_, inquiry)| inquiry.clone()).collect()
    }

    pub fn note(&mut self, answered: Answered, now: Instant) {
        for (inquiry, delay) in answered {
            let Some((at, earlier)) = self.known.get_mut(&inquiry) else { continue };
            let delays = if inquiry.question == Question::Addresses { LOOKS } else { FAILURES };
            *at = now + delay.unwrap_or(delays.delay(*earlier));
            *earlier = if delay.is_some() { 0 } else { earlier.saturating_add(1) };
        }
    }
}

impl Orderer {
    pub(super) async fn inquire(self: Arc<Self>, policy: AcmePolicy, batch: Vec<Inquiry>) -> Answered {
        let (looks, windows): (Vec<_>, Vec<_>) = batch.into_iter().partition(|one| one.question == Question::Addresses);
        let looked: Vec<_> = looks.iter().map(|inquiry| self.look(&inquiry.host)).collect();
        let (_, delays) = join(join_all(looked), self.ask_authority(policy, &windows)).await;
        sleep(BATCH_DELAY).await;
        windows.into_iter().zip(delays).chain(looks.into_iter().map(|inquiry| (inquiry, None))).collect()
    }

    /// Records a host's addresses, if DNS gives a clear answer.
    pub(super) async fn look(&self, host: &str) {
        if let Some(addresses) = self.dns.addresses(host).await {
            self.record(CertificateChange::Looked { host: host.into(), addresses }).await.ok();
        }
    }

    async fn ask_authority(&self, policy: AcmePolicy, inquiries: &[Inquiry]) -> Vec<Option<Duration>> {
        if inquiries.is_empty() {
            return Vec::new();
        }
        match timeout(REQUEST_TIMEOUT, RenewalInfo::of(&Directory::new(policy.directory, policy.root))).await {
            Ok(Ok(Some(info))) => {
                let asked: Vec<_> = inquiries.iter().map(|inquiry| self.ask_window(&info, inquiry)).collect();
                join_all(asked).await
            }
            Ok(Ok(None)) => vec![Some(UNSUPPORTED_DELAY); inquiries.len()],
            _ => vec![None; inquiries.len()],
        }
    }

    async fn ask_window(&self, info: &RenewalInfo, Inquiry { host, question, .. }: &Inquiry) -> Option<Duration> {
        let Question::RenewalWindow { certificate } = *question else { return None };
        let stored = self.stored(host).await?;
        let suggestion = timeout(REQUEST_TIMEOUT, info.suggestion(&stored)).await.ok()?;
        let suggestion = suggestion.inspect_err(|error| tracing::info!(host, %error, "cannot get renewal information"));
        let suggestion = suggestion.ok()?;
        let window = suggestion.window.start.saturating_mul(1000)..suggestion.window.end.saturating_mul(1000);
        self.record(CertificateChange::Advised { host: host.clone(), certificate, window }).await.ok()?;
        Some(suggestion.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_with_many_hosts_delays_no_other() {
        let inquiry = |host: String, namespace: &str| Inquiry::new(host, namespace.into(), Question::Addresses, 1);
        let quiet = inquiry("z.example.com".into(), "quiet");
        let busy: Vec<Inquiry> = (0..100).map(|number| inquiry(format!("{number}.example.com"), "busy")).collect();
        let start = Instant::now();
        let now = start + Duration::from_secs(1);
        let mut schedule = Schedule::default();
        schedule.set(busy.clone(), start);
        schedule.set([busy, vec![quiet.clone()]].concat(), now);
        let batch = schedule.batch(now);
        assert!(batch.len() == BATCH_MAX && batch.contains(&quiet));

        schedule.note(batch.iter().map(|inquiry| (inquiry.clone(), None)).collect(), now);
        assert!(schedule.batch(now).iter().all(|inquiry| !batch.contains(inquiry)));
        schedule.set(vec![quiet], now);
        assert_eq!(schedule.next(), Some(now + LOOKS.delay(0)));
    }
}
