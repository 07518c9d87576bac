//! Explains a namespace's standing in the cluster to users whose tasks find no capacity. It reveals nothing about other
//! namespaces.

use super::format::{dimension, quota_amount};
use crate::model::ServiceSpec;
use crate::model::namespace::quota_amounts;
use crate::placement::shares::WHOLE;
use crate::view::View;

impl View<'_> {
    /// Describes the guarantee and the share of a service's namespace, if the cluster is shared.
    pub(super) fn explain_share(&self, namespace: &str, spec: &ServiceSpec) -> Vec<String> {
        let Some(shares) = self.brain.env.shares() else { return Vec::new() };
        let (shares, tier) = (shares.tier(spec.is_spare()), if spec.is_spare() { " in spare tasks" } else { "" });
        let (account, amounts) = (shares.account(namespace), quota_amounts(&spec.need()));
        let is_guaranteed = account.guaranteed_copies(&account.active, &amounts) > 0;
        let mut lines = Vec::new();
        if !account.quota.guaranteed.0.is_empty() {
            let part = |(name, all): (&String, &u64)| {
                let (used, all) = (quota_amount(name, account.active.get(name)), quota_amount(name, *all));
                format!("{} {used} of {all}", dimension(name))
            };
            let parts = account.quota.guaranteed.0.iter().map(part).collect::<Vec<_>>().join(", ");
            let effect = match is_guaranteed {
                true => "the task is within it, and reclaims capacity on any eligible machine that has borrowers",
                false => "the task is beyond it, and must borrow",
            };
            lines.push(format!("the quota of namespace {namespace} has a guarantee ({parts} in use); {effect}"));
        }
        if !is_guaranteed {
            let holds = shares.dominant(&account.active, 1).map_or("nothing".into(), |(name, part)| {
                format!("{:.1}% of the cluster's {}", part as f64 * 100.0 / WHOLE as f64, dimension(name))
            });
            lines.push(format!(
                "fair share: namespace {namespace} holds {holds}{tier} and its quota has weight {}; only a namespace with a \
                 larger share per weight gives way to it",
                account.quota.weight
            ));
        }
        lines
    }
}
