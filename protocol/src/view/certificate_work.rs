//! What this peer's daemon must do for the certificates of routes: read them, order them and delete them.

use std::collections::BTreeMap;

use super::View;
use super::certificates::{CertificateSource, Host};
use crate::base::ids::{PeerId, rendezvous};
use crate::base::order::OrderBy;
use crate::brain::Duty;
use crate::model::certificate::{
    AUTHORITY_PREFIX, AcmePolicy, ChallengeAnswer, ChallengeType, ChallengeTypes, HOST_PREFIX, Inquiry, ORDER_PREFIX,
    Order, Orders, Question, host_secret, is_private,
};
use crate::model::pool::sort_for_eviction;
use crate::steward::certificates::{Next, Planner, WEEK};

/// How long a peer with other members waits after its start, so that its ledger can catch up, in ms.
const START_MS: u64 = 3_000;
/// The longest time without a look at the clock, in ms.
const DELAY_MS_MAX: u64 = 60_000;
/// How long an order is announced before it is placed, in ms. Peers that disagree about the machines learn of each
/// other's orders in that time.
const ANNOUNCE_MS: u64 = 1_000;
/// The number of certificates without a route that stay until they expire. Further ones go once they are a week old,
/// first those of the namespace with the most.
const UNUSED_MAX: usize = 256;
/// The maximum number of machines that are asked for the answer to an unknown challenge.
const ASKED_MAX: usize = 4;

/// What the proxy must present, and the secrets that hold it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateNeeds {
    /// The served hosts.
    pub hosts: BTreeMap<String, CertificateSource>,
    /// The stored names of the secrets that may serve a host, best first. Without a usable one, the machine signs a
    /// certificate itself.
    pub choices: BTreeMap<String, Vec<String>>,
    /// The stored names of the secrets with certificates, each with its timestamp.
    pub secrets: BTreeMap<String, u64>,
    /// The name of the secret with the cluster's authority.
    pub authority: Option<String>,
    pub answers: Vec<ChallengeAnswer>,
    /// The cluster's time, in ms since the Unix epoch.
    pub now: u64,
}

/// The changes that this peer must make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateWork {
    /// The orders to announce now.
    pub orders: Vec<Order>,
    /// The time between the announcement of an order and [`View::may_place`], in ms.
    pub announce_ms: u64,
    /// The hosts for which this machine's records show an order.
    pub running: Vec<String>,
    /// The hosts whose orders this machine can forget.
    pub forgotten: Vec<String>,
    /// The questions to keep asking.
    pub inquiries: Vec<Inquiry>,
    pub policy: Option<AcmePolicy>,
    /// By host, the users' secrets whose use is not recorded yet.
    pub secrets_in_use: BTreeMap<String, String>,
    /// The secrets to remove.
    pub obsolete: Vec<String>,
    pub creates_authority: bool,
    /// Whether the machine must publish its challenge types.
    pub publishes_types: bool,
    /// The time after which there may be work although nothing has changed, in ms.
    pub delay_ms: Option<u64>,
}

impl<'a> View<'a> {
    /// The name of the secret with the cluster's authority. Of two that were created in a partition, the older stays.
    pub fn authority(&self) -> Option<&'a str> {
        let all = self.brain.index().secrets.with_prefix(AUTHORITY_PREFIX);
        all.min_by_key(|secret| (secret.at, &secret.name)).map(|secret| secret.name.as_str())
    }

    /// The live machine that creates the authority and removes obsolete certificates.
    pub fn certificate_keeper(&self) -> PeerId {
        let eligible = self.brain.env.eligible_for(Duty::Certificates);
        eligible.max_by_key(|peer| rendezvous(0, peer.ring())).unwrap_or(self.brain.me())
    }

    /// The certificates that the daemon must read or issue.
    pub fn certificate_needs(&self) -> CertificateNeeds {
        let hosts = self.certified_hosts();
        let choices = self.certificate_choices(&hosts);
        let hosts: BTreeMap<String, CertificateSource> =
            hosts.into_iter().map(|(name, host)| (name, host.source)).collect();
        let stored = &self.brain.index().secrets;
        let of_users = hosts.values().filter_map(|source| match source {
            CertificateSource::Secret(name) => stored.get(name),
            _ => None,
        });
        let chosen = choices.values().flatten().filter_map(|name| stored.get(name));
        let secrets = stored.with_prefix(HOST_PREFIX).chain(of_users).chain(chosen);
        CertificateNeeds {
            secrets: secrets.map(|secret| (secret.name.clone(), secret.at)).collect(),
            hosts,
            choices,
            authority: self.authority().map(String::from),
            answers: self.brain.index().certificates.orders.iter().filter_map(|one| self.answer_of(one)).collect(),
            now: self.cluster_time(),
        }
    }

    /// The answer in a live machine's record of a host's orders.
    fn answer_of(&self, ((host, owner), orders): (&(String, PeerId), &Orders)) -> Option<ChallengeAnswer> {
        let key_authorization = orders.running.as_ref()?.key_authorization.clone()?;
        self.is_up_now(owner).then(|| build!(ChallengeAnswer { host: host.clone(), key_authorization }))
    }

    /// The answers to a host's challenges that this peer knows.
    pub fn challenge_answers(&self, host: &str) -> Vec<ChallengeAnswer> {
        let all = self.brain.index().certificates.orders_of(host);
        all.filter_map(|(owner, orders)| self.answer_of((&(host.into(), owner), orders))).collect()
    }

    /// The other machines that are most likely to be ordering a host's certificate. This peer may not have received
    /// the order yet, and may lack either the route or the ACME setting.
    pub fn likely_orderers(&self, host: &str) -> Vec<PeerId> {
        let mut peers: Vec<PeerId> = match self.planner() {
            Some(planner) => {
                let (mut ranking, running) = (planner.ranking(host), planner.running(host).map(|(owner, _)| owner));
                ranking.order_by_key(|peer| Some(*peer) != running);
                ranking
            }
            None if self.certified_hosts().contains_key(host) => {
                self.brain.members().live().take(ASKED_MAX + 1).collect()
            }
            None => Vec::new(),
        };
        peers.retain(|peer| *peer != self.brain.me() && !is_private(host));
        peers.truncate(ASKED_MAX);
        peers
    }

    /// Whether this machine's announced order is still needed, and no other machine has announced one earlier.
    pub fn may_place(&self, order: &Order) -> bool {
        let hosts = self.certified_hosts();
        let Some(planner) = self.planner().filter(|planner| *planner.policy == order.policy) else { return false };
        if order.challenge != ChallengeType::Dns && planner.awaits_address(&order.host).is_some() {
            return false;
        }
        let own = planner.running(&order.host).filter(|(owner, _)| *owner == self.brain.me());
        let need = self.need(&order.host, &hosts).filter(|need| need.version == order.replaces);
        need.zip(own).is_some_and(|(need, (_, own))| planner.obstacle(&need, Some(own.began_at)).is_none())
    }

    /// The work of this peer, whose machine can answer the challenges of `types`.
    pub fn certificate_work(&self, types: &ChallengeTypes) -> CertificateWork {
        let (index, me, hosts) = (self.brain.index(), self.brain.me(), self.certified_hosts());
        let own = || index.certificates.orders.iter().filter(move |((_, owner), _)| *owner == me);
        let planner = self.planner();
        let has_secrets =
            index.secrets.with_prefix(HOST_PREFIX).chain(index.secrets.with_prefix(ORDER_PREFIX)).next().is_some();
        let has_others = self.brain.members().known_count() > 1;
        let mut work = CertificateWork {
            announce_ms: if has_others { self.brain.env.wait_for_all_ms(ANNOUNCE_MS, 8) } else { 0 },
            running: own().filter(|(_, orders)| orders.running.is_some()).map(|((host, _), _)| host.clone()).collect(),
            publishes_types: (planner.is_some() || !hosts.is_empty())
                && index.certificates.challenge_types.get(&me) != Some(types),
            delay_ms: (!hosts.is_empty() || has_secrets || own().next().is_some()).then_some(DELAY_MS_MAX),
            ..CertificateWork::default()
        };
        let age_ms = index.machines.get(&me).map_or(0, |machine| self.now.wall.abs_diff(machine.life_since));
        let start_ms = self.brain.env.wait_for_all_ms(START_MS, 20);
        if has_others && age_ms < start_ms {
            work.delay_ms = work.delay_ms.map(|_| start_ms - age_ms);
            return work;
        }
        let needs_keeper = !hosts.is_empty() || has_secrets || self.authority().is_some();
        let is_keeper = needs_keeper && self.brain.env.acts_as(Some(self.certificate_keeper()), self.now.ms);
        if let Some(planner) = &planner {
            let plan = self.order_plan(planner, &hosts);
            self.add_orders(&mut work, planner, &plan, &hosts);
            if is_keeper {
                work.inquiries =
                    plan.iter().filter_map(|(host, next)| self.inquiry(planner, host, *next, &hosts)).collect();
                work.policy = Some(planner.policy.clone());
            }
        }
        let now = self.cluster_time();
        for ((host, _), orders) in own().filter(|(_, orders)| orders.running.is_none()) {
            // The last success tells the renewal which challenge works.
            let last = planner.as_ref().and_then(|planner| planner.last_success(host));
            let is_needed = last.is_some_and(|(owner, _)| owner == me)
                || orders.look.is_some()
                || orders.advice.is_some()
                || orders.secret.is_some();
            let is_forced =
                orders.forced.is_some_and(|at| index.secrets.get(&host_secret(host)).is_some_and(|one| one.at == at));
            let mut times = orders.begun.iter().chain(orders.failure.iter().map(|failure| &failure.ended_at));
            let is_kept =
                is_needed && hosts.contains_key(host) || is_forced || times.any(|at| now.abs_diff(*at) <= WEEK);
            if !is_kept {
                work.forgotten.push(host.clone());
            }
        }
        if is_keeper {
            let needs_authority = hosts.values().any(|host| host.source == CertificateSource::Authority);
            work.creates_authority = needs_authority && self.authority().is_none();
            work.obsolete = self.obsolete_certificates(&hosts);
            work.secrets_in_use = hosts.iter().filter_map(|(name, host)| self.unrecorded_secret(name, host)).collect();
        }
        work
    }

    /// The namespace whose latest order is the oldest comes first, and so do its renewals.
    fn add_orders<'n>(
        &self,
        work: &mut CertificateWork,
        planner: &Planner<'n>,
        plan: &BTreeMap<&'n str, Next<'n>>,
        hosts: &'n BTreeMap<String, Host<'a>>,
    ) {
        for (host, next) in plan {
            match *next {
                Next::Order { by, challenge, is_renewal } if self.brain.env.acts_as(Some(by), self.now.ms) => {
                    let Some(need) = self.need(host, hosts) else { continue };
                    work.orders.push(build!(Order {
                        host: need.host.into(),
                        challenge,
                        policy: planner.policy.clone(),
                        namespace: need.namespace.into(),
                        app: hosts[need.host].app.name.clone(),
                        is_renewal,
                        replaces: need.version,
                        is_forced: planner.is_forced(&need),
                    }));
                }
                Next::Renew(at) | Next::Retry(at) | Next::Limited(_, at) | Next::AwaitsAddress(at) => {
                    work.delay_ms = work.delay_ms.min(Some(at.saturating_sub(planner.now)));
                }
                _ => {}
            }
        }
        let mut latest: BTreeMap<&str, u64> = BTreeMap::new();
        for orders in planner.all.orders.values() {
            let at = latest.entry(&orders.namespace).or_default();
            let times = orders.begun.iter().chain(orders.failure.iter().map(|failure| &failure.began_at));
            *at = times.copied().fold(*at, u64::max);
        }
        work.orders.order_by_key(|order| (latest.get(order.namespace.as_str()).copied(), !order.is_renewal));
    }

    /// What could bring a host's next order forward.
    fn inquiry<'n>(
        &self,
        planner: &Planner<'n>,
        host: &'n str,
        next: Next<'n>,
        hosts: &BTreeMap<String, Host<'a>>,
    ) -> Option<Inquiry> {
        let has_failed = || planner.last_failure(host).is_some_and(|(_, failure)| failure.is_challenge);
        let question = match next {
            Next::AwaitsAddress(_) => Question::Addresses,
            Next::Retry(_) if !host.starts_with("*.") && has_failed() => Question::Addresses,
            Next::Renew(_) => {
                Question::RenewalWindow { certificate: self.brain.index().secrets.get(&host_secret(host))?.at }
            }
            _ => return None,
        };
        Some(Inquiry::new(host.into(), hosts[host].app.namespace.clone(), question, planner.version()?))
    }

    /// The host with its route's secret, if that has a valid certificate and the records name another one.
    fn unrecorded_secret(&self, name: &str, host: &Host<'a>) -> Option<(String, String)> {
        let CertificateSource::Secret(secret) = &host.source else { return None };
        let is_new = self.latest_secret(name).as_ref() != Some(secret) && self.valid_for(name, secret).is_some();
        is_new.then(|| (name.into(), secret.clone()))
    }

    /// The authorities that have lost, and the certificates that no route is likely to need again. A route that is
    /// removed and deployed again finds its certificate.
    fn obsolete_certificates(&self, hosts: &BTreeMap<String, Host<'a>>) -> Vec<String> {
        let (secrets, now, authority) = (&self.brain.index().secrets, self.cluster_time(), self.authority());
        let is_used = |name: &str| {
            name.strip_prefix(HOST_PREFIX)
                .and_then(|host| hosts.get(host))
                .is_some_and(|host| host.source == CertificateSource::Acme)
        };
        let mut unused: Vec<_> = secrets.with_prefix(HOST_PREFIX).filter(|secret| !is_used(&secret.name)).collect();
        unused.order_by_key(|secret| secret.at);
        sort_for_eviction(&mut unused, |secret| self.owner_of(&secret.name, hosts));
        let surplus = unused.len().saturating_sub(UNUSED_MAX);
        let old = unused.into_iter().enumerate().filter(|(place, secret)| {
            self.inspected(&secret.name).is_some_and(|held| !held.as_ref().is_ok_and(|held| now < held.not_after))
                || *place < surplus && now.saturating_sub(secret.at) > WEEK
        });
        let lost = secrets.with_prefix(AUTHORITY_PREFIX).filter(|secret| Some(secret.name.as_str()) != authority);
        // An authority keeps an order for a week.
        let unfinished = secrets.with_prefix(ORDER_PREFIX).filter(|secret| now.saturating_sub(secret.at) > WEEK);
        old.map(|(_, secret)| secret).chain(lost).chain(unfinished).map(|secret| secret.name.clone()).collect()
    }
}
