//! Holds the news for the history until its worker takes them. Many changes then share one look at the brain.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rialto_protocol::base::ids::AppId;
use rialto_protocol::model::Claim;
use rialto_protocol::model::facts::News;
use tokio::sync::Notify;

/// The number of claims that are kept before the first [`NewsBox::take`], which a peer without a history never calls.
const EARLY_CLAIMS_MAX: usize = 2_000;

#[derive(Default)]
pub struct NewsBox {
    held: Mutex<Held>,
    added: Notify,
}

#[derive(Default)]
struct Held {
    news: News,
    has_reader: bool,
}

impl NewsBox {
    fn locked(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A task that has ended while the daemon was down can lose its claim before the worker starts.
    pub(crate) fn add_claim(&self, claim: Arc<Claim>) {
        let mut held = self.locked();
        if held.has_reader || held.news.claims.len() < EARLY_CLAIMS_MAX {
            held.news.add_claim(claim);
            self.added.notify_one();
        }
    }

    /// Earlier changes do not matter, because the worker reviews all apps after its start.
    pub(crate) fn add_apps(&self, apps: Vec<AppId>) {
        let mut held = self.locked();
        if held.has_reader {
            held.news.add_apps(apps);
            self.added.notify_one();
        }
    }

    pub fn take(&self) -> News {
        let mut held = self.locked();
        held.has_reader = true;
        std::mem::take(&mut held.news)
    }

    /// Completes once something has been added since it last completed.
    pub async fn arrived(&self) {
        self.added.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_waits_for_the_first_reader() {
        let news = NewsBox::default();
        news.add_claim(Arc::new(Claim::default()));
        assert_eq!(news.take().claims.len(), 1);
        assert!(news.take().claims.is_empty());
    }
}
