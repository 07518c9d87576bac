//! Repeats a request that has failed, a limited number of times.

use std::time::Duration;

use rialto_primitives::Backoff;
use tokio::time::sleep;

use crate::Error;

pub const DELAYS: Backoff = Backoff::from_ms(250, 5_000);
/// The longest `Retry-After` for which an order waits.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

pub struct Retries {
    delays: Backoff,
    most: u32,
    repeats_refusals: bool,
}

impl Retries {
    /// For requests before an order exists. Little is lost if they fail, and another machine may succeed.
    pub fn before_order() -> Self {
        Self { delays: DELAYS, most: 4, repeats_refusals: false }
    }

    /// For the requests of an order. An authority with replicas may deny that an object exists which it has just created.
    pub fn within_order() -> Self {
        Self { delays: DELAYS, most: 8, repeats_refusals: true }
    }

    pub fn failures(&self) -> u32 {
        self.delays.failures()
    }

    /// Waits for the next attempt, or returns the error if there is none.
    pub async fn after(&mut self, error: Error) -> Result<(), Error> {
        let wanted = error.retry_after.unwrap_or_default();
        let may_pass = self.repeats_refusals || error.is_passing() || error.retry_after.is_some();
        if !may_pass || wanted > WAIT_MAX || self.failures() >= self.most {
            return Err(error);
        }
        tracing::debug!(%error, "repeating a request to the ACME authority");
        sleep(self.delays.fail().max(wanted)).await;
        Ok(())
    }
}
