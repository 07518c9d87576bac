//! Holds the news for the history until its worker takes them. Many changes then share one look at the brain.

use std::sync::{Mutex, MutexGuard, PoisonError};

use rialto_protocol::model::facts::News;
use tokio::sync::Notify;

#[derive(Default)]
pub struct NewsBox {
    /// `None` until the first [`NewsBox::take`], so that nothing gathers on a peer without a history.
    news: Mutex<Option<News>>,
    added: Notify,
}

impl NewsBox {
    fn locked(&self) -> MutexGuard<'_, Option<News>> {
        self.news.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, add: impl FnOnce(&mut News)) {
        if let Some(news) = self.locked().as_mut() {
            add(news);
            self.added.notify_one();
        }
    }

    pub fn take(&self) -> News {
        self.locked().replace(News::default()).unwrap_or_default()
    }

    /// Completes once something has been added since it last completed.
    pub async fn arrived(&self) {
        self.added.notified().await;
    }
}
