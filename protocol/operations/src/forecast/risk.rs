//! Groups the outages of all losses, and words them for users.

use std::collections::BTreeMap;

use rialto_protocol::base::codec::encode;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::setting::{CLUSTER, VALUE_BYTES_MAX};
use rialto_protocol::view::{Tie, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Cause, Loss, Outage};

/// The most bytes that the outages take in a report. The rest is for the other fields.
const BYTES_MAX: usize = VALUE_BYTES_MAX * 3 / 4;
/// No further ties are added to this many findings.
const FINDINGS_MAX: usize = 2_000;
/// The most machines and racks that a sentence names.
const NAMED_MAX: usize = 5;

/// Something that would stay down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Risk {
    /// The service's namespace. It is `null` for a part of the cluster, such as the lock group.
    pub namespace: Option<String>,
    /// `APP.SERVICE`. It is `null` for a part of the cluster, such as the lock group.
    pub service: Option<String>,
    /// Whether some of the service's tasks would still run.
    pub partial: bool,
    pub cause: Cause,
    /// The machines of which the loss of any one has this effect.
    pub machines: Vec<String>,
    /// The racks that have this effect although none of their machines has it alone.
    pub racks: Vec<String>,
    /// All of that in one sentence.
    pub text: String,
}

impl Risk {
    /// Whether it is about an app, given the same namespace, or about a part of the cluster.
    pub(super) fn concerns(&self, app: &str) -> bool {
        self.service.as_deref().is_none_or(|service| service.split_once('.').is_some_and(|(name, _)| name == app))
    }

    /// Whether another risk of the same namespace adds nothing to this one.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let is_same_cause = self.cause == other.cause || (self.cause, other.cause) == (Cause::Room, Cause::Tight);
        let is_as_serious = !self.machines.is_empty() || other.machines.is_empty();
        self.service == other.service && is_same_cause && is_as_serious
    }
}

/// One outage, and the losses that cause it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Finding {
    outage: Outage,
    machines: Vec<String>,
    racks: Vec<String>,
    /// The IDs of `machines`, while the check runs.
    #[serde(skip)]
    peers: Vec<PeerId>,
}

/// The outages of one check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    all: Vec<Finding>,
    has_racks: bool,
    /// Whether a namespace has lost all its findings to the size limit.
    is_incomplete: bool,
    /// Whether a size limit has dropped a finding, so that an app without one may still be at risk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_cut: bool,
    /// Whether the lock group had no quorum before any loss.
    pub(super) lacks_quorum: bool,
}

impl Findings {
    pub(super) fn new(has_racks: bool) -> Self {
        Self { has_racks, ..Self::default() }
    }

    /// Notes an outage. The losses of machines must come before those of racks.
    pub fn add(&mut self, loss: &Loss, outage: Outage) {
        let mut related: Vec<usize> =
            (0..self.all.len()).filter(|at| self.all[*at].outage.service == outage.service).collect();
        self.add_among(&mut related, loss, outage);
    }

    /// Like [`Findings::add`], for many outages. Each is compared only with the findings of its own service.
    pub(super) fn add_all(&mut self, outages: impl IntoIterator<Item = (Loss, Outage)>) {
        let mut by_service: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (at, finding) in self.all.iter().enumerate() {
            by_service.entry(finding.outage.service.clone()).or_default().push(at);
        }

        for (loss, outage) in outages {
            let related = by_service.entry(outage.service.clone()).or_default();
            self.add_among(related, &loss, outage);
        }
    }

    /// `related` has the positions of the findings about the outage's service, and stays complete.
    fn add_among(&mut self, related: &mut Vec<usize>, loss: &Loss, outage: Outage) {
        let explains = |known: &Finding| {
            let is_same_cause = known.outage.cause == outage.cause;
            // One reason is enough for a service and a machine. But a user who accepts an outage must still learn
            // that it loses data.
            let is_same = match &outage.service {
                Some(_) => is_same_cause || (!loss.is_rack && outage.cause != Cause::LocalData),
                None => known.outage == outage,
            };
            let names = if loss.is_rack { &known.racks } else { &known.machines };
            is_same && (names.contains(&loss.name) || known.peers.iter().any(|peer| loss.machines.contains(peer)))
        };
        if related.iter().map(|at| &self.all[*at]).any(explains) {
            return;
        }

        let same = related.iter().copied().find(|at| self.all[*at].outage == outage);
        let at = same.unwrap_or_else(|| {
            related.push(self.all.len());
            self.all.push(Finding { outage, machines: Vec::new(), racks: Vec::new(), peers: Vec::new() });
            self.all.len() - 1
        });
        let finding = &mut self.all[at];
        if loss.is_rack {
            finding.racks.push(loss.name.clone());
        } else {
            finding.machines.push(loss.name.clone());
            finding.peers.extend(&loss.machines);
        }
    }

    /// Notes the ties that one machine or one rack breaks.
    pub(super) fn add_ties(&mut self, view: &View<'_>, ties: Vec<Tie>) {
        let known = self.all.len();
        self.add_all(ties.into_iter().filter_map(|tie| {
            let name = match tie.machines[..] {
                [only] => view.name_of(&only),
                _ => view.common_rack(&tie.machines)?,
            };
            let outage = Outage::of_tie(view, &tie);
            Some((Loss::new(name, tie.machines), outage))
        }));

        let most = FINDINGS_MAX.max(known);
        if self.all.len() > most {
            self.is_incomplete = true;
            self.is_cut |= self.all[most..].iter().any(|finding| !finding.is_dispensable());
            self.all.truncate(most);
        }
    }

    /// Cuts the findings to the size of a report. The namespaces take turns, and those about machines come first.
    pub fn trimmed(mut self) -> Self {
        let namespace = |finding: &Finding| finding.outage.service.as_ref().map(|(namespace, ..)| namespace.clone());
        self.all.sort_by_cached_key(|finding| {
            (finding.machines.is_empty(), finding.is_dispensable(), finding.outage.service.clone())
        });
        let (mut turns, mut ranked) = (BTreeMap::new(), Vec::new());
        for (at, finding) in self.all.iter().enumerate() {
            let turn = turns.entry(namespace(finding)).or_insert(0);
            ranked.push((*turn, at, encode(finding).len()));
            *turn += 1;
        }
        ranked.sort_unstable();
        let (mut bytes, mut fits) = (0, vec![false; ranked.len()]);
        for (turn, at, size) in ranked {
            bytes += size;
            fits[at] = bytes <= BYTES_MAX;
            self.is_incomplete |= turn == 0 && !fits[at];
            self.is_cut |= !fits[at] && !self.all[at].is_dispensable();
        }
        self.all = self.all.into_iter().zip(fits).filter_map(|(finding, fits)| fits.then_some(finding)).collect();
        self
    }

    /// The risks of a namespace, or with [`CLUSTER`] of all. That of the lock group concerns everyone.
    pub(super) fn risks(&self, view: &View<'_>, scope: &str) -> Vec<Risk> {
        let is_shown = |finding: &&Finding| {
            finding.outage.service.as_ref().is_none_or(|(namespace, incarnation, _)| {
                (scope == CLUSTER || scope == namespace) && view.incarnation_of(namespace) == *incarnation
            })
        };
        self.all.iter().filter(is_shown).map(|finding| finding.risk(scope)).collect()
    }

    /// Whether the `risks` of a scope tell if it survives the loss of a machine.
    pub(super) fn is_conclusive(&self, risks: &[Risk]) -> bool {
        !self.is_incomplete || risks.iter().any(|risk| !risk.machines.is_empty())
    }

    /// The answer in one line, given the `risks` of a scope.
    pub(super) fn summary(&self, risks: &[Risk]) -> String {
        match risks {
            _ if risks.iter().any(|risk| !risk.machines.is_empty()) => "the loss of one machine can cause an outage",
            [_, ..] => "survives the loss of any one machine, but not of every rack",
            [] if self.has_racks => "survives the loss of any one machine or rack",
            [] => "survives the loss of any one machine",
        }
        .into()
    }
}

impl Finding {
    /// Whether the check of its app needs no list to find it. A volume with one copy has its own finding.
    fn is_dispensable(&self) -> bool {
        self.outage.cause == Cause::Volume
    }

    fn risk(&self, scope: &str) -> Risk {
        let Outage { service, is_partial, cause, .. } = &self.outage;
        let racks = self.racks.iter().map(|rack| format!("rack {rack}"));
        let losses = any_of(self.machines.iter().cloned().chain(racks).collect());
        Risk {
            namespace: service.as_ref().map(|(namespace, ..)| namespace.clone()),
            service: service.as_ref().map(|(.., name)| name.clone()),
            partial: *is_partial,
            cause: *cause,
            machines: self.machines.clone(),
            racks: self.racks.clone(),
            text: format!("if {losses} is lost, {}", self.outage.effect(scope)),
        }
    }
}

/// Joins alternatives: `m1, m2 or rack a`.
fn any_of(mut names: Vec<String>) -> String {
    if names.len() > NAMED_MAX {
        let others = names.split_off(NAMED_MAX - 1).len();
        names.push(format!("one of {others} others"));
    }
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} or {last}", names.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loss(name: &str, machines: &[u8]) -> Loss {
        let machines: Vec<PeerId> = machines.iter().map(|id| PeerId([*id; 32])).collect();
        Loss::new(name.into(), machines)
    }

    fn no_room(namespace: &str, service: &str) -> Outage {
        let service = Some((namespace.into(), 0, service.into()));
        Outage { service, is_partial: true, cause: Cause::Room, object: None }
    }

    #[test]
    fn a_rack_is_named_only_if_none_of_its_machines_explains_the_outage() {
        let mut findings = Findings::new(true);
        for loss in [loss("m1", &[1]), loss("m5", &[5]), loss("a", &[1, 2]), loss("b", &[3, 4])] {
            findings.add(&loss, no_room("team", "shop.web"));
        }
        let [finding] = &findings.all[..] else { panic!("{findings:?}") };
        let text = "if m1, m5 or rack b is lost, shop.web stays partly down: no room on the other machines";
        assert_eq!(finding.risk("team").text, text);
        assert_eq!(finding.risk(CLUSTER).text, text.replace("shop.web", "shop.web in namespace team"));
        assert_eq!(any_of((1..=7).map(|id| format!("m{id}")).collect()), "m1, m2, m3, m4 or one of 3 others");
    }

    #[test]
    fn many_outages_are_grouped_like_single_ones() {
        let mut outages = Vec::new();
        for loss in [loss("m1", &[1]), loss("m1", &[1]), loss("m5", &[5]), loss("a", &[1, 2]), loss("b", &[3, 4])] {
            let tight = Outage { cause: Cause::Tight, ..no_room("team", "shop.web") };
            let found = [no_room("team", "shop.web"), Outage::of_lock_group(), no_room("team", "shop.db"), tight];
            outages.extend(found.map(|outage| (loss.clone(), outage)));
        }

        let mut singly = Findings::new(true);
        outages.iter().for_each(|(loss, outage)| singly.add(loss, outage.clone()));
        let mut together = Findings::new(true);
        together.add_all(outages[..3].iter().cloned());
        together.add_all(outages[3..].iter().cloned());
        assert_eq!(together, singly);
        assert_eq!(together.all.len(), 4);
    }

    #[test]
    fn a_namespace_with_many_risks_does_not_hide_those_of_another() {
        let mut findings = Findings::default();
        (0..1_000).for_each(|id| findings.add(&loss("m1", &[1]), no_room("big", &format!("app{id}.web"))));
        findings.add(&loss("m1", &[1]), no_room("small", "shop.web"));
        let findings = findings.trimmed();
        assert!(findings.all.len() < 1_000 && encode(&findings).len() < VALUE_BYTES_MAX);
        assert!(findings.all.iter().any(|finding| finding.outage == no_room("small", "shop.web")));
        assert!(findings.is_conclusive(&[]));
    }

    #[test]
    fn a_dropped_risk_is_remembered_and_volumes_are_dropped_first() {
        let trimmed = |cause| {
            let many = (0..1_000).map(|id| Outage { cause, ..no_room("team", &format!("app{id}.web")) });
            let mut findings = Findings::default();
            findings.add_all(many.chain([no_room("team", "shop.web")]).map(|outage| (loss("m1", &[1]), outage)));
            let findings: Findings = rialto_protocol::base::codec::decode(&encode(&findings.trimmed())).unwrap();
            (findings.is_cut, findings.all.iter().any(|finding| finding.outage == no_room("team", "shop.web")))
        };
        assert_eq!(trimmed(Cause::Room), (true, false));
        assert_eq!(trimmed(Cause::Volume), (false, true));
    }

    #[test]
    fn a_namespace_whose_risks_do_not_fit_is_not_told_that_it_survives() {
        let mut findings = Findings::default();
        (0..1_000).for_each(|id| findings.add(&loss("m1", &[1]), no_room(&format!("team{id}"), "shop.web")));
        assert!(!findings.trimmed().trimmed().is_conclusive(&[]));
    }
}
