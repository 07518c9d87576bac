//! `rialto route acme`, `rialto route renew`, `rialto route root`, and the notes of a deploy about certificates.

use std::collections::{BTreeMap, BTreeSet};

use rialto_client::{Client, Error};
use rialto_protocol::api::{AcmeBody, AcmeStatus, CertificateRenewal, ErrorCode, ExternalAccount, RouteRow, listed};
use rialto_protocol::model::certificate::AcmePolicy;

use crate::args::{AcmeAccount, AcmeAction};
use crate::commands::context::argument_or_stdin;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::{peer, table};

/// The directories that have a short name.
const DIRECTORIES: [(&str, &str); 3] = [
    ("letsencrypt", "https://acme-v02.api.letsencrypt.org/directory"),
    ("letsencrypt-staging", "https://acme-staging-v02.api.letsencrypt.org/directory"),
    ("zerossl", "https://acme.zerossl.com/v2/DV90"),
];
const ENABLE: &str = "rialto route acme enable --directory letsencrypt --contact MAIL --agree-terms";

pub async fn acme(client: &Client, out: Output, action: AcmeAction) -> Result<(), Failure> {
    let (policy, key_id, done) = match action {
        AcmeAction::Status => {
            let answer = client.acme().await.map_err(refusal)?;
            return out.data(&answer, || shown(&answer.data));
        }
        AcmeAction::Disable => {
            let answer = client.disable_acme().await.map_err(refusal)?;
            report("disabled ACME; the certificates stay, but are not renewed");
            return out.data(&answer, String::new);
        }
        AcmeAction::Retry => {
            let off = || Failure::new(Exit::Failed, "ACME is off").hint(format!("run `{ENABLE}`"));
            let policy = client.acme().await.map_err(refusal)?.data.policy.ok_or_else(off)?;
            (policy, None, "retrying the failed orders at")
        }
        AcmeAction::Enable(account) => {
            let key_id = account.eab_key_id.clone();
            (policy_of(account)?, key_id, "enabled ACME with")
        }
    };
    let done = format!("{done} {}; `rialto route ls` shows the certificates", one_line(&policy.directory));
    let mut body = AcmeBody::new(policy, true);
    if let Some(key_id) = key_id {
        body.external_account = Some(ExternalAccount::new(key_id, argument_or_stdin("-".into(), "HMAC key: ")?));
    }
    let answer = client.enable_acme(&body).await.map_err(refusal)?;
    report(done);
    out.data(&answer, String::new)
}

fn policy_of(options: AcmeAccount) -> Result<AcmePolicy, Failure> {
    let (directory, contact) =
        options.directory.zip(options.contact).ok_or_else(|| Failure::usage("ACME needs --directory and --contact"))?;
    let directory = DIRECTORIES.iter().find(|(name, _)| *name == directory).map_or(directory, |(_, url)| (*url).into());
    let root = options.root.as_deref().map(peer::read_certificates).transpose()?;
    let policy = AcmePolicy::new(directory, contact, root);
    if let Some((_, message)) = policy.fault() {
        return Err(Failure::usage(message));
    }
    if !options.agree_terms {
        let failure = Failure::usage("ACME needs your consent to the authority's terms of service");
        return Err(failure.hint(format!("read those that {} links to, and add --agree-terms", policy.directory)));
    }
    Ok(policy)
}

fn shown(status: &AcmeStatus) -> String {
    let Some(policy) = &status.policy else {
        return table::pairs(&[("directory", format!("none; enable ACME with `{ENABLE}`"))]);
    };
    let mut pairs = vec![("directory", policy.directory.clone()), ("contact", policy.contact.clone())];
    pairs.extend(policy.root.as_ref().map(|_| ("root", "private".into())));
    for challenge in ["HTTP-01", "TLS-ALPN-01", "DNS-01"] {
        pairs
            .push((challenge, status.challenges.get(challenge).map_or("no machine".into(), |all| listed(all.clone()))));
    }
    table::pairs(&pairs)
}

/// Without hosts, it renews all certificates of the namespace.
pub async fn renew(client: &Client, out: Output, hosts: Vec<String>) -> Result<(), Failure> {
    let answer = client.renew_certificates(&CertificateRenewal::new(hosts)).await?;
    report(match &answer.data.hosts[..] {
        [] => "the namespace has no certificate from ACME".into(),
        hosts => one_line(&format!("renewing {}; `rialto route ls` shows the result", listed(hosts.to_vec()))),
    });
    out.data(&answer, String::new)
}

pub async fn root(client: &Client, out: Output) -> Result<(), Failure> {
    let answer = client.route_root().await.map_err(refusal)?;
    out.data(&answer, || answer.data.certificate.trim_end().into())
}

/// One note for each reason why clients may not trust the certificates of these routes.
pub fn certificate_notes<'a>(routes: impl Iterator<Item = &'a RouteRow>) -> Vec<String> {
    let mut hosts: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (route, certificate) in routes.filter_map(|route| Some((route, route.certificate.as_ref()?))) {
        let private = "the cluster signs it, so clients must trust the output of `rialto route root`";
        let reason = (certificate.source == "cluster").then_some(private).or(certificate.problem.as_deref());
        reason.into_iter().for_each(|reason| _ = hosts.entry(reason).or_default().insert(route.host.clone()));
    }
    let note = |(reason, hosts)| one_line(&format!("note: the certificate for {}: {reason}", listed(hosts)));
    hosts.into_iter().map(note).collect()
}

fn refusal(error: Error) -> Failure {
    match error.code() {
        Some(ErrorCode::NotFound) => {
            Failure::new(Exit::Refused, "this peer's version has no routes").hint("upgrade rialtod on all machines")
        }
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_needs_consent_and_may_name_its_directory() {
        let options = |directory: &str, agree_terms| {
            let (directory, contact) = (Some(directory.into()), Some("ada@example.com".into()));
            policy_of(AcmeAccount { directory, contact, agree_terms, ..AcmeAccount::default() }).ok()
        };
        assert_eq!(options("letsencrypt", true).unwrap().directory, DIRECTORIES[0].1);
        assert_eq!((options("letsencrypt", false), options("pebble", true)), (None, None));
    }
}
