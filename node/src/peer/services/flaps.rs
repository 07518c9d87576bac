//! Keeps a short loss of an address out of the machine's records. Otherwise a link that flaps would change the paths to this
//! machine until the next report.

use std::time::Duration;

use tokio::time::sleep;

use crate::machine::interface_addresses;

/// An address has this many intervals to return.
const POLLS_MAX: u32 = 25;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of the machine's IPv4 addresses at the last look.
pub struct Flaps(usize);

impl Flaps {
    pub fn new() -> Self {
        Self(interface_addresses(false).len())
    }

    /// Waits a limited time while an address is missing and no new one has replaced it. Call it before a report.
    pub async fn settle(&mut self) {
        self.settle_with(|| interface_addresses(false).len()).await;
    }

    async fn settle_with(&mut self, mut read: impl FnMut() -> usize) {
        let mut present = read();
        for _ in 0..POLLS_MAX {
            if present >= self.0 {
                break;
            }
            sleep(POLL_INTERVAL).await;
            present = read();
        }
        self.0 = present;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_report_waits_until_a_lost_address_is_back_or_replaced() {
        for looks in [vec![2], vec![3], vec![0, 1, 2]] {
            let mut looks = looks.into_iter();
            Flaps(2).settle_with(|| looks.next().unwrap()).await;
            assert_eq!(looks.len(), 0);
        }
    }
}
