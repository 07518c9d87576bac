//! The old version's judgement of a trial, from the readings that the new version sends.

use serde::{Deserialize, Serialize};

/// How long the new version may be unhealthy or silent, in ms. The old one is then back before the end of the minute
/// for which it has announced the restart.
const UNHEALTHY_MS_MAX: u64 = 40_000;
/// How much longer than its check a trial may last, in ms.
const EXTRA_MS_MAX: u64 = 120_000;

/// One result of the new version's health check. The previous version must be able to read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Reading {
    Healthy,
    Unhealthy(String),
    /// The upgrade no longer exists.
    Cancelled,
}

/// The state of a trial. Times are in ms since its start.
#[derive(Debug)]
pub struct Watch {
    check_ms: u64,
    healthy_since: Option<u64>,
    last_healthy: u64,
    /// What the last reading has complained of.
    fault: Option<String>,
}

impl Watch {
    /// The new version passes once it has been healthy for `check_ms` without a break.
    pub fn new(check_ms: u64) -> Self {
        Self { check_ms, healthy_since: None, last_healthy: 0, fault: None }
    }

    /// Returns the verdict, if there is one.
    pub fn observe(&mut self, now_ms: u64, reading: Option<Reading>) -> Option<Result<(), String>> {
        match reading {
            Some(Reading::Cancelled) => return Some(Err("the upgrade was cancelled".into())),
            Some(Reading::Unhealthy(fault)) => (self.healthy_since, self.fault) = (None, Some(fault)),
            Some(Reading::Healthy) => {
                (self.last_healthy, self.fault) = (now_ms, None);
                if now_ms >= self.healthy_since.get_or_insert(now_ms).saturating_add(self.check_ms) {
                    return Some(Ok(()));
                }
            }
            None => {}
        }
        if now_ms > self.last_healthy + UNHEALTHY_MS_MAX {
            let fault = self.fault.as_deref().unwrap_or("it does not respond");
            return Some(Err(format!("the new version failed its check: {fault}")));
        }
        let is_late = now_ms > self.check_ms.saturating_add(EXTRA_MS_MAX);
        is_late.then(|| Err("the new version did not stay healthy".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second of the verdict on a check of ten seconds, and the verdict.
    fn judge(reading: impl Fn(u64) -> Option<Reading>) -> (u64, Result<(), String>) {
        let mut watch = Watch::new(10_000);
        (0..1_000).find_map(|second| Some((second, watch.observe(second * 1_000, reading(second))?))).unwrap()
    }

    #[test]
    fn a_version_passes_only_if_it_stays_healthy() {
        let healthy_if = |is_healthy| Some(if is_healthy { Reading::Healthy } else { Reading::Unhealthy("x".into()) });
        assert_eq!(judge(|second| healthy_if(second >= 3)), (13, Ok(())));
        assert_eq!(judge(|second| healthy_if(second != 9)), (20, Ok(())));
        for ((second, verdict), expected, part) in [
            (judge(|_| None), 41, "does not respond"),
            (judge(|_| healthy_if(false)), 41, "check: x"),
            (judge(|second| (second <= 5).then_some(Reading::Healthy)), 46, "does not respond"),
            (judge(|second| healthy_if(second % 5 != 0)), 131, "did not stay healthy"),
            (judge(|_| Some(Reading::Cancelled)), 0, "cancelled"),
        ] {
            assert!(
                second == expected && verdict.as_ref().is_err_and(|why| why.contains(part)),
                "{second} {verdict:?}"
            );
        }
    }
}
