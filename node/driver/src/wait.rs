//! Blocks the brain's thread until input arrives or a timeout expires.
//!
//! A Tokio timer would wake the thread once more for each level of its timer wheel.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Runs futures on the thread that has created it.
pub(super) struct Waiter(Waker);

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl Waiter {
    pub fn new() -> Self {
        Self(Arc::new(Unpark(thread::current())).into())
    }

    /// Returns the future's output, or `None` after the timeout. An output that is ready takes precedence.
    pub fn wait<T>(&self, timeout: Option<Duration>, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, end) = (pin!(future), timeout.and_then(|timeout| Instant::now().checked_add(timeout)));
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&self.0)) {
                return Some(output);
            }
            match end.map(|end| end.saturating_duration_since(Instant::now())) {
                None => thread::park(),
                Some(Duration::ZERO) => return None,
                Some(left) => thread::park_timeout(left),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_output_or_the_timeout_ends_a_wait() {
        let (waiter, began, timeout) = (Waiter::new(), Instant::now(), Duration::from_millis(20));
        thread::current().unpark();
        assert_eq!(waiter.wait(Some(timeout), std::future::pending::<()>()), None);
        assert!(began.elapsed() >= timeout);
        assert_eq!(waiter.wait(Some(Duration::ZERO), async { 1 }), Some(1));
        let (sender, receiver) = tokio::sync::oneshot::channel();
        thread::spawn(move || sender.send(2));
        assert_eq!(waiter.wait(Some(Duration::MAX), receiver), Some(Ok(2)));
    }
}
