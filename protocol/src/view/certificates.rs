//! The certificate of each routed host: where it comes from, and what users are told about it.

use std::collections::{BTreeMap, BTreeSet};

use super::{FOR_ADMINS, Finding, Reach, View};
use crate::api::{AcmeStatus, RouteCertificate, listed};
use crate::base::ids::AppId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::resources;
use crate::model::certificate::{CertificateFacts, ChallengeType, HOST_PREFIX, host_secret, is_private, local_domain};
use crate::model::format::time;
use crate::model::namespace::unqualify;
use crate::model::route_names;
use crate::steward::certificates::{Limit, Need, Next, Planner, Stored, Wildcard};
use crate::wire::PROTOCOL_TRUST;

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

    fn facts(&self, secret: &str) -> Option<&'a CertificateFacts> {
        self.inspected(secret)?.as_ref().ok()
    }

    /// The certificate in a secret, if it is valid for a host now.
    pub(super) fn valid_for(&self, host: &str, secret: &str) -> Option<&'a CertificateFacts> {
        let now = self.cluster_time();
        self.facts(secret).filter(|held| held.covers(host) && (held.not_before..held.not_after).contains(&now))
    }

    /// The host as the planner sees it, or `None` until the daemon has read its stored certificates.
    pub(super) fn need<'n>(&self, name: &'n str, hosts: &'n BTreeMap<String, Host<'a>>) -> Option<Need<'n>>
    where
        'a: 'n,
    {
        let host = hosts.get(name).filter(|host| host.source == CertificateSource::Acme)?;
        let read = |secret: &str| match self.brain.index().secrets.get(secret) {
            Some(stored) => Some((self.inspected(secret)?.as_ref().ok(), stored.at)),
            None => Some((None, 0)),
        };
        let (held, version) = read(&host_secret(name))?;
        // An older peer serves a host only with a certificate of its own.
        let over = Self::wildcard_over(name, host, hosts);
        let wildcard = match over.filter(|_| self.brain.state().older_than(PROTOCOL_TRUST).is_empty()) {
            Some((host, secret)) => {
                Some(Wildcard { host, held: read(&secret)?.0, is_ordered: secret.starts_with(HOST_PREFIX) })
            }
            None => None,
        };
        Some(Need { host: name, namespace: &host.app.namespace, held, version, wildcard })
    }

    /// The namespace against whose share the ordered certificate in a secret counts.
    pub(super) fn owner_of(&self, secret: &str, hosts: &BTreeMap<String, Host<'a>>) -> &'a str {
        let routed = secret.strip_prefix(HOST_PREFIX).and_then(|host| hosts.get(host));
        let routed = routed.map(|host| host.app.namespace.as_str());
        routed.or_else(|| self.facts(secret)?.namespace.as_deref()).unwrap_or_default()
    }

    /// The hosts whose ordered certificates serve `names` in the view's namespace, or all its hosts if there are no names.
    ///
    /// # Errors
    ///
    /// Returns a message if a name has no such certificate.
    pub fn ordered_hosts(&self, names: &[String]) -> Result<Vec<String>, String> {
        let mut hosts = self.certified_hosts();
        hosts.retain(|_, host| host.app.namespace == self.namespace);
        let is_ordered = |name: &str| {
            hosts[name].source == CertificateSource::Acme
                && self.brain.index().secrets.get(&host_secret(name)).is_some()
        };
        if names.is_empty() {
            return Ok(hosts.keys().filter(|name| is_ordered(name)).cloned().collect());
        }
        let mut found = BTreeSet::new();
        for name in names {
            let name = route_names::host(name)?;
            let host =
                hosts.get(&name).ok_or_else(|| format!("namespace {} serves no route for {name}", self.namespace))?;
            let wildcard = Self::wildcard_over(&name, host, &hosts).filter(|_| host.source == CertificateSource::Acme);
            let serving =
                [name.as_str()].into_iter().chain(wildcard.map(|(wildcard, _)| wildcard)).find(|one| is_ordered(one));
            found.insert(serving.ok_or_else(|| format!("{name} has no certificate from ACME"))?.to_owned());
        }
        Ok(found.into_iter().collect())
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
        if !self.serves_https() {
            return BTreeMap::new();
        }
        let mut stored: BTreeMap<&str, Stored> = BTreeMap::new();
        for secret in self.brain.index().secrets.with_prefix(HOST_PREFIX) {
            let of_owner = stored.entry(self.owner_of(&secret.name, hosts)).or_default();
            of_owner.count += 1;
            of_owner.bytes += secret.sealed.as_ref().map_or(0, Vec::len);
        }
        planner.plan(hosts.keys().filter_map(|name| self.need(name, hosts)).collect(), &stored)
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

    /// The certificates that are missing, wrong or about to expire.
    pub(super) fn certificate_findings(&self, reach: Reach) -> Vec<Finding> {
        let mut reports = self.certificate_reports(self.only(reach));
        // A certificate that is about to expire comes first.
        reports.order_by_key(|one| one.expires.unwrap_or(u64::MAX));
        let finding = |Report { host, app, expires, problem, .. }| {
            let Some(Problem::Warning(problem)) = problem else { return None };
            let text = format!("the certificate for {host}: {problem}");
            let mut finding = Finding::new(Finding::CERTIFICATE_EXPIRING, Some(&app.namespace), host, text);
            finding.stage = expires.is_some_and(|at| at <= self.cluster_time()).into();
            Some(finding.in_app(&app.name))
        };
        reports.into_iter().filter_map(finding).collect()
    }

    fn certificate_reports(&self, only: Option<&str>) -> Vec<Report<'a>> {
        let hosts = self.certified_hosts();
        if hosts.is_empty() {
            return Vec::new();
        }
        let (planner, serves_https) = (self.planner(), self.serves_https());
        let plan = planner.as_ref().map(|planner| self.order_plan(planner, &hosts)).unwrap_or_default();
        let choices = self.certificate_choices(&hosts);
        let report = |(name, host): (&String, &Host<'a>)| {
            let (source, held, problem) = match &host.source {
                source if !choices.contains_key(name) => {
                    let text = "the namespace has used its share of the proxy's memory for certificates, so clients get \
                                a self-signed one; use smaller secrets or fewer hosts";
                    let source = if *source == CertificateSource::Acme { "acme" } else { "secret" };
                    (source, None, Some(Problem::Warning(text.into())))
                }
                CertificateSource::Secret(secret) => {
                    let held = self.inspected(secret).and_then(|result| result.as_ref().ok());
                    ("secret", held.filter(|held| held.covers(name)), self.secret_problem(name, secret))
                }
                CertificateSource::Authority => ("cluster", None, self.authority_problem(name)),
                CertificateSource::Acme => {
                    let serving = choices[name].iter().find_map(|secret| self.valid_for(name, secret));
                    let held = serving.or_else(|| self.facts(&host_secret(name)));
                    let problem = match &planner {
                        Some(planner) => self.order_problem(planner, name, plan.get(name.as_str()).copied()),
                        None => self.disabled_problem(name, host, held),
                    };
                    let source = if held.is_some_and(|held| held.directory.is_none()) { "secret" } else { "acme" };
                    (source, held, problem.map(|problem| self.with_expiry(problem, held)))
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
            "secret {name} {fault}; store a certificate and its key with `rialto secret create --replace`"
        )))
    }

    fn authority_problem(&self, host: &str) -> Option<Problem> {
        match host.strip_prefix("*.").filter(|base| !base.contains('.')) {
            Some(base) => Some(Problem::Warning(format!("clients accept no such wildcard; use *.NAME.{base}"))),
            None => self.authority().is_none().then(|| Problem::Note("the cluster is creating its authority".into())),
        }
    }

    fn disabled_problem(&self, name: &str, host: &Host<'_>, held: Option<&CertificateFacts>) -> Option<Problem> {
        let text = local_domain(name).map(local_advice).unwrap_or_else(|| {
            format!(
                "ACME is off, so {}; run `rialto route acme enable --directory letsencrypt --contact MAIL --agree-terms`\
                 {FOR_ADMINS}, or give the route a `certificate`",
                if held.is_some() { "it will not be renewed" } else { "clients get a self-signed one" }
            )
        });
        let is_urgent = held.map_or(!host.is_plain, |held| held.last_part(3) <= self.cluster_time());
        Some(if is_urgent { Problem::Warning(text) } else { Problem::Note(text) })
    }

    fn order_problem<'n>(&self, planner: &Planner<'n>, host: &'n str, next: Option<Next<'n>>) -> Option<Problem> {
        let wait = |until: u64| time(until.saturating_sub(planner.now));
        let (step, is_stuck) = match next {
            None => return Some(Problem::Note("this machine has not read it yet".into())),
            Some(Next::Renew(_) | Next::Covered) => return None,
            Some(Next::Local(domain)) => return Some(Problem::Warning(local_advice(domain))),
            Some(Next::AwaitsWildcard(wildcard)) => (format!("it waits for the certificate for {wildcard}"), false),
            Some(Next::AwaitsAddress(until)) => {
                (format!("DNS has no address for the host; the order waits for one, at most {}", wait(until)), true)
            }
            Some(Next::Full) => ("the namespace has used its share of the stored certificates".into(), true),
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
                let mut text = format!("the order on {} failed: {}; {step}", self.name_of(&by), failure.message);
                if let Some(look) = planner.look(host).filter(|look| failure.is_challenge && !look.addresses.is_empty())
                {
                    text += &format!("; DNS leads to {}", listed(look.addresses.iter().map(ToString::to_string)));
                }
                if !failure.earlier.is_empty() {
                    text += &format!("; before that, {}", failure.earlier);
                }
                Problem::Warning(text)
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

fn local_advice(domain: &str) -> String {
    format!(
        "no public authority signs names in .{domain}; use a name in .internal, a private ACME directory with --root, or \
         give the route a `certificate`"
    )
}
