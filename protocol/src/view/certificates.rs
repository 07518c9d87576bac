//! The certificate of each routed host: where it comes from, and what users are told about it.

use std::collections::BTreeMap;

use super::{FOR_ADMINS, Reach, Trouble, View};
use crate::api::{AcmeStatus, RouteCertificate, listed};
use crate::base::ids::AppId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::resources;
use crate::model::certificate::{CertificateFacts, ChallengeType, host_secret, is_private};
use crate::model::format::time;
use crate::model::namespace::unqualify;
use crate::steward::certificates::{Limit, Need, Next, Planner};

/// The maximum number of warnings about certificates in the cluster's status.
const WARNINGS_MAX: usize = 5;
/// The earliest warning about a user's certificate, before its expiry, in ms.
const EXPIRING_MS: u64 = 30 * 86_400_000;

/// Where a host's certificate comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CertificateSource {
    /// The user's secret with this stored name.
    Secret(String),
    /// The cluster's authority.
    Authority,
    Acme,
}

/// A host with at least one served route.
#[derive(Clone, Debug)]
pub(super) struct Host<'a> {
    pub app: &'a AppId,
    pub source: CertificateSource,
    /// Whether all its routes also serve plain HTTP.
    is_plain: bool,
}

/// The state of one host's certificate.
struct Report<'a> {
    host: String,
    app: &'a AppId,
    source: &'static str,
    expires: Option<u64>,
    problem: Option<Problem>,
}

enum Problem {
    /// The cluster will solve it by itself, or no client is affected.
    Note(String),
    Warning(String),
}

impl Problem {
    fn into_text(self) -> String {
        let (Self::Note(text) | Self::Warning(text)) = self;
        text
    }
}

impl<'a> View<'a> {
    /// The served hosts of all namespaces. The first route that names a secret decides for its whole host.
    pub(super) fn certified_hosts(&self) -> BTreeMap<String, Host<'a>> {
        let mut hosts: BTreeMap<String, Host<'a>> = BTreeMap::new();
        for (name, app, route) in self.served_routes().into_iter().filter(|(.., route)| route.passthrough.is_none()) {
            let source = if is_private(&name) { CertificateSource::Authority } else { CertificateSource::Acme };
            let host = hosts.entry(name).or_insert(Host { app, source, is_plain: true });
            host.is_plain &= route.plain_http;
            if let Some(secret) =
                route.certificate.as_ref().filter(|_| !matches!(host.source, CertificateSource::Secret(_)))
            {
                (host.app, host.source) = (app, CertificateSource::Secret(secret.stored(app)));
            }
        }
        hosts
    }

    /// What the daemon has found in the current value of a secret.
    pub(super) fn inspected(&self, secret: &str) -> Option<&'a Result<CertificateFacts, String>> {
        let (version, result) = self.brain.env.inspections.get(secret)?;
        (self.brain.index().secrets.get(secret)?.at == *version).then_some(result)
    }

    /// The host as the planner sees it, or `None` until the daemon has read its stored certificate.
    pub(super) fn need<'n>(&self, name: &'n str, host: &Host<'a>) -> Option<Need<'n>>
    where
        'a: 'n,
    {
        let secret = host_secret(name);
        let held = match self.brain.index().secrets.get(&secret) {
            Some(_) => self.inspected(&secret)?.as_ref().ok(),
            None => None,
        };
        Some(Need { host: name, namespace: &host.app.namespace, held })
    }

    pub(super) fn planner(&self) -> Option<Planner<'a>> {
        resources::planner(&self.brain.env, self.now.ms, self.cluster_time())
    }

    /// The next step for each host that gets its certificate through ACME.
    pub(super) fn order_plan<'n>(
        &self,
        planner: &Planner<'n>,
        hosts: &'n BTreeMap<String, Host<'a>>,
    ) -> BTreeMap<&'n str, Next<'n>> {
        let ordered = hosts.iter().filter(|(_, host)| host.source == CertificateSource::Acme && self.serves_https());
        planner.plan(ordered.filter_map(|(name, host)| self.need(name, host)).collect())
    }

    /// False if all machines have `--https none`, as behind a load balancer that has the certificates.
    fn serves_https(&self) -> bool {
        let types = &self.brain.index().certificates.challenge_types;
        let mut members = self.brain.index().machines.keys().filter(|peer| !self.has_departed(peer));
        members.any(|peer| types.get(peer).is_none_or(|types| types.contains(&ChallengeType::TlsAlpn)))
    }

    /// The ACME setting, and the challenges that the live machines can answer.
    pub fn acme_status(&self) -> AcmeStatus {
        let all = &self.brain.index().certificates;
        let mut challenges: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (peer, types) in all.challenge_types.iter().filter(|(peer, _)| self.is_up_now(peer)) {
            types.iter().for_each(|one| challenges.entry(one.to_string()).or_default().push(self.name_of(peer)));
        }
        challenges.values_mut().for_each(|machines| machines.sort());
        build!(AcmeStatus { policy: all.policy().cloned(), challenges })
    }

    /// The certificates of the hosts of the view's namespace.
    pub fn route_certificates(&self) -> BTreeMap<String, RouteCertificate> {
        let row = |Report { host, source, expires, problem, .. }| {
            let (expires_at, problem) = (expires.map(rfc3339), problem.map(Problem::into_text));
            (host, build!(RouteCertificate { source: source.into(), expires_at, problem }))
        };
        self.certificate_reports(Some(self.namespace)).into_iter().map(row).collect()
    }

    /// The namespace, host and expiry of each certificate from ACME or from a user, in ms since the Unix epoch.
    pub fn certificate_expiries(&self) -> Vec<(String, String, u64)> {
        let reports = self.certificate_reports(None).into_iter();
        reports.filter_map(|one| Some((one.app.namespace.clone(), one.host, one.expires?))).collect()
    }

    /// Warnings about certificates that are missing, wrong or about to expire.
    pub(super) fn certificate_warnings(&self, reach: Reach) -> Vec<String> {
        let mut reports = self.certificate_reports(self.only(reach));
        // A certificate that is about to expire comes first.
        reports.order_by_key(|one| one.expires.unwrap_or(u64::MAX));
        let (mut groups, mut others): (Vec<(String, Vec<String>)>, Vec<String>) = Default::default();
        for Report { host, app, problem, .. } in reports {
            let Some(Problem::Warning(problem)) = problem else { continue };
            let host = self.titled(&app.namespace, host);
            match groups.iter().position(|(known, _)| *known == problem) {
                Some(index) => groups[index].1.push(host),
                None if groups.len() < WARNINGS_MAX => groups.push((problem, vec![host])),
                None => others.push(host),
            }
        }
        groups.extend((!others.is_empty()).then(|| ("see `rialto route ls`".into(), others)));
        groups.into_iter().map(|(problem, hosts)| format!("the certificate for {}: {problem}", listed(hosts))).collect()
    }

    /// The certificates that are missing, wrong or about to expire, in all namespaces.
    pub(super) fn certificate_troubles(&self) -> Vec<Trouble> {
        let trouble = |Report { host, app, expires, problem, .. }| {
            let Some(Problem::Warning(problem)) = problem else { return None };
            let text = format!("the certificate for {host}: {problem}");
            let mut trouble = Trouble::new(Trouble::CERTIFICATE_EXPIRING, Some(&app.namespace), host, text);
            trouble.stage = expires.is_some_and(|at| at <= self.cluster_time()).into();
            Some(trouble)
        };
        self.certificate_reports(None).into_iter().filter_map(trouble).collect()
    }

    fn certificate_reports(&self, only: Option<&str>) -> Vec<Report<'a>> {
        let hosts = self.certified_hosts();
        if hosts.is_empty() {
            return Vec::new();
        }
        let (planner, serves_https) = (self.planner(), self.serves_https());
        let plan = planner.as_ref().map(|planner| self.order_plan(planner, &hosts)).unwrap_or_default();
        let report = |(name, host): (&String, &Host<'a>)| {
            let (source, held, problem) = match &host.source {
                CertificateSource::Secret(secret) => {
                    let held = self.inspected(secret).and_then(|result| result.as_ref().ok());
                    ("secret", held.filter(|held| held.covers(name)), self.secret_problem(name, secret))
                }
                CertificateSource::Authority => ("cluster", None, self.authority_problem(name)),
                CertificateSource::Acme => {
                    let held = self.need(name, host).and_then(|need| need.held);
                    let problem = match &planner {
                        Some(planner) => self.order_problem(planner, name, plan.get(name.as_str()).copied()),
                        None => self.disabled_problem(host, held),
                    };
                    ("acme", held, problem.map(|problem| self.with_expiry(problem, held)))
                }
            };
            let (expires, problem) = (held.map(|held| held.not_after), problem.filter(|_| serves_https));
            Report { host: name.clone(), app: host.app, source, expires, problem }
        };
        hosts.iter().filter(|(_, host)| only.is_none_or(|only| host.app.namespace == only)).map(report).collect()
    }

    fn secret_problem(&self, host: &str, secret: &str) -> Option<Problem> {
        let (now, name) = (self.cluster_time(), unqualify(secret).1);
        let fault = match self.inspected(secret) {
            None if self.brain.index().secrets.get(secret).is_none() => "is not set".into(),
            None => return Some(Problem::Note(format!("this machine has not read secret {name} yet"))),
            Some(Err(message)) => format!("is unusable: {message}"),
            Some(Ok(held)) if !held.covers(host) => format!("is only for {}", listed(held.names.iter().cloned())),
            Some(Ok(held)) if now < held.not_before => format!("is not valid before {}", rfc3339(held.not_before)),
            Some(Ok(held)) if now < held.last_part(4).max(held.not_after.saturating_sub(EXPIRING_MS)) => return None,
            Some(Ok(held)) => self.expiry(held),
        };
        Some(Problem::Warning(format!(
            "secret {name} {fault}; store a certificate and its key with `rialto secret set`"
        )))
    }

    fn authority_problem(&self, host: &str) -> Option<Problem> {
        match host.strip_prefix("*.").filter(|base| !base.contains('.')) {
            Some(base) => Some(Problem::Warning(format!("clients accept no such wildcard; use *.NAME.{base}"))),
            None => self.authority().is_none().then(|| Problem::Note("the cluster is creating its authority".into())),
        }
    }

    fn disabled_problem(&self, host: &Host<'_>, held: Option<&CertificateFacts>) -> Option<Problem> {
        let text = format!(
            "ACME is off, so {}; run `rialto route acme --directory letsencrypt --contact MAIL --agree-terms`\
             {FOR_ADMINS}, or give the route a `certificate`",
            if held.is_some() { "it will not be renewed" } else { "clients get a self-signed one" }
        );
        let is_urgent = held.map_or(!host.is_plain, |held| held.last_part(3) <= self.cluster_time());
        Some(if is_urgent { Problem::Warning(text) } else { Problem::Note(text) })
    }

    fn order_problem<'n>(&self, planner: &Planner<'n>, host: &'n str, next: Option<Next<'n>>) -> Option<Problem> {
        let wait = |until: u64| time(until.saturating_sub(planner.now));
        let (step, is_stuck) = match next {
            None => return Some(Problem::Note("this machine has not read it yet".into())),
            Some(Next::Renew(_)) => return None,
            Some(Next::Running(by)) => (format!("{} is ordering it", self.name_of(&by)), false),
            Some(Next::Order { by, .. }) => (format!("{} will order it", self.name_of(&by)), false),
            Some(Next::Retry(at)) => (format!("the next order is in {}", wait(at)), true),
            Some(Next::Limited(limit, until)) => {
                let what = match limit {
                    Limit::Account => "orders in three hours".into(),
                    Limit::Domain(domain) => format!("certificates for {domain} in a week"),
                };
                (format!("the namespace has used its share of the {what}; the order waits for {}", wait(until)), true)
            }
            Some(Next::Unanswerable) if host.starts_with("*.") => {
                ("a wildcard needs a live machine with --acme-dns-command or --acme-dns-server".into(), true)
            }
            Some(Next::Unanswerable) => ("no live machine can answer a challenge".into(), true),
            Some(Next::CutOff) => ("the order waits up to 5 min for the unreachable machines".into(), true),
        };
        Some(match planner.last_failure(host) {
            Some((by, failure)) => {
                Problem::Warning(format!("the order on {} failed: {}; {step}", self.name_of(&by), failure.message))
            }
            None if is_stuck => Problem::Warning(step),
            None => Problem::Note(step),
        })
    }

    fn with_expiry(&self, problem: Problem, held: Option<&CertificateFacts>) -> Problem {
        match (problem, held) {
            (Problem::Warning(text), Some(held)) => Problem::Warning(format!("it {}, and {text}", self.expiry(held))),
            // No failure is recorded, but the renewal is long overdue.
            (Problem::Note(text), Some(held)) if held.last_part(6) <= self.cluster_time() => {
                self.with_expiry(Problem::Warning(text), Some(held))
            }
            (problem, _) => problem,
        }
    }

    fn expiry(&self, held: &CertificateFacts) -> String {
        let verb = if held.not_after <= self.cluster_time() { "expired" } else { "expires" };
        format!("{verb} at {}", rfc3339(held.not_after))
    }
}
