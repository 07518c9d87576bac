//! Permits: the lock group's record of the tasks that machines may stop under a disruption budget.
//!
//! The lock group keeps one [`Permits`] register per service, and changes it only by compare-and-swap. A machine decides
//! from the register and from its ledger whether the budget allows a stop. It stops the task only if the register was
//! still unchanged when it added the task's claim. Every other machine then counts that claim as down, even if its
//! ledger still shows it as running.
//!
//! A permit names a claim, and the replacement has another claim. A used permit therefore needs neither a return nor an
//! expiry. Only the task's machine returns an unused one, because only it knows that it did not stop the task.

use serde::{Deserialize, Serialize};

use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, ClaimId};

/// The number of permits that a register keeps. It is well above the largest budget, so a permit is dropped only long
/// after the ledger shows its claim as stopped.
const PERMITS_MAX: usize = 256;
/// The version of the stored form.
const FORMAT: u8 = 1;

/// A stored register has an unknown format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its record of the permits has an unknown format; upgrade rialtod on all voters")]
#[non_exhaustive]
pub struct PermitsError;

/// A request to the lock group about one service. The response is the register after the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PermitRequest {
    /// The name of the register.
    pub name: String,
    pub(crate) operation: Operation,
}

/// The subject of a [`PermitRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operation {
    Read,
    /// Returns permits and takes one, if the register still has the token `base`. It then gets the random `token`, so no
    /// earlier request that is still in transit can succeed.
    Swap {
        base: u64,
        token: u64,
        returned: Vec<ClaimId>,
        taken: Option<ClaimId>,
    },
    /// Deletes the register of an app that was removed.
    Delete,
}

/// The register of one service. The default value is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Permits {
    /// Identifies the last swap.
    pub(crate) token: u64,
    /// The claims that have a permit, oldest first.
    pub(crate) claims: Vec<ClaimId>,
}

/// The name of a service's register.
pub(crate) fn register_name(app: &AppId, service: &str) -> String {
    format!("{}/{}.{}/{service}", app.namespace, app.name, app.generation)
}

impl Permits {
    /// Performs a request.
    pub fn apply(&mut self, request: &PermitRequest) {
        match &request.operation {
            Operation::Swap { base, token, returned, taken } if *base == self.token => {
                self.token = *token;
                self.claims.retain(|claim| !returned.contains(claim));
                self.claims.extend(*taken);
                self.claims.drain(..self.claims.len().saturating_sub(PERMITS_MAX));
            }
            Operation::Delete => *self = Self::default(),
            Operation::Swap { .. } | Operation::Read => {}
        }
    }

    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<Self, PermitsError> {
        match bytes.split_first() {
            Some((&FORMAT, value)) => decode(value).map_err(|_| PermitsError),
            _ => Err(PermitsError),
        }
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        [vec![FORMAT], encode(self)].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(number: u64) -> ClaimId {
        ClaimId(u128::from(number).to_be_bytes())
    }

    fn swap(base: u64, token: u64, returned: &[u64], taken: Option<u64>) -> PermitRequest {
        let (returned, taken) = (returned.iter().copied().map(claim).collect(), taken.map(claim));
        PermitRequest { name: "db".into(), operation: Operation::Swap { base, token, returned, taken } }
    }

    #[test]
    fn a_late_request_neither_takes_nor_returns_a_permit() {
        let mut permits = Permits::default();
        permits.apply(&swap(0, 1, &[], Some(1)));
        permits.apply(&swap(0, 2, &[], Some(2)));
        assert_eq!(permits, Permits { token: 1, claims: vec![claim(1)] });
        let late_return = swap(1, 3, &[1], None);
        permits.apply(&swap(1, 4, &[1], Some(1)));
        permits.apply(&late_return);
        assert_eq!(permits, Permits { token: 4, claims: vec![claim(1)] });
    }

    #[test]
    fn a_register_keeps_the_newest_permits() {
        let mut permits = Permits::default();
        (0..300).for_each(|number| permits.apply(&swap(number, number + 1, &[], Some(number))));
        assert_eq!(permits.claims, (44..300).map(claim).collect::<Vec<_>>());
    }

    #[test]
    fn the_stored_format_is_stable() {
        let permits = Permits { token: 7, claims: vec![ClaimId([b'a'; 16])] };
        let stored = b"\x01\xa2\x65token\x07\x66claims\x81\x50aaaaaaaaaaaaaaaa";
        assert_eq!(permits.encode(), stored);
        assert_eq!((Permits::decode(stored), Permits::decode(b"\x02\xa0")), (Ok(permits), Err(PermitsError)));
    }
}
