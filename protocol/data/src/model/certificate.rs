//! The certificates of routes as the ledger stores them.
//!
//! Whatever has a private key is a secret whose name starts with `@https/`: the ACME account, each ordered certificate
//! and the cluster's authority. An unfinished order is a secret too. The brain cannot decrypt them, so the daemon
//! reports an [`Inspection`] of each certificate. The records here hold the ACME setting, the challenges that each
//! machine can answer, and its orders.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::route_names::{self, is_within};
use crate::base::codec::is_default;
use crate::base::ids::hex;

/// The name of the feature in messages.
pub const FEATURE: &str = "HTTPS for routes";
/// The name prefix of the secrets. No secret of a user can have it.
const PREFIX: &str = "@https/";
/// The secret with the ACME account and its key.
pub const ACCOUNT_SECRET: &str = "@https/account";
/// The name prefix of the secrets with an authority. A random ID follows.
#[doc(hidden)]
pub const AUTHORITY_PREFIX: &str = "@https/authority/";
/// The name prefix of the secrets with an ordered certificate. The host follows.
#[doc(hidden)]
pub const HOST_PREFIX: &str = "@https/host/";
/// The name prefix of the secrets with an unfinished order. Peers of protocol 4 accept no other name below [`PREFIX`].
#[doc(hidden)]
pub const ORDER_PREFIX: &str = "@setting/https/order/";
/// Further top-level domains that no public authority signs. The constraints of the cluster's root exclude them.
const LOCAL_DOMAINS: [&str; 9] =
    ["alt", "corp", "home", "intranet", "invalid", "lan", "local", "localdomain", "private"];
/// The domains whose names the cluster's authority signs.
const PRIVATE_DOMAINS: [&str; 4] = ["internal", "test", "localhost", "home.arpa"];
/// The maximum length of a directory's URL, of a contact and of a failure's message, in characters.
const TEXT_CHARS_MAX: usize = 500;
/// The maximum size of a directory's root certificates, in bytes.
const ROOT_BYTES_MAX: usize = 32 << 10;
/// The maximum number of times in [`Orders::begun`].
#[doc(hidden)]
pub const BEGUN_MAX: usize = 16;
/// The maximum number of addresses in a [`Look`].
#[doc(hidden)]
pub const ADDRESSES_MAX: usize = 8;

/// Whether a secret belongs to the routes' certificates or to a setting, and so to no user.
pub fn is_cluster_secret(name: &str) -> bool {
    name.starts_with(PREFIX) || name.starts_with(super::secret::SETTING_PREFIX)
}

/// Whether a name is a valid name of such a secret.
pub(super) fn is_secret_name(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    name == ACCOUNT_SECRET
        || name.strip_prefix(AUTHORITY_PREFIX).is_some_and(is_id)
        || name.strip_prefix(HOST_PREFIX).is_some_and(is_host)
}

/// The name of the secret with an authority.
pub fn authority_secret(id: u64) -> String {
    format!("{AUTHORITY_PREFIX}{id:016x}")
}

/// The name of the secret with a host's ordered certificate.
pub fn host_secret(host: &str) -> String {
    format!("{HOST_PREFIX}{host}")
}

/// The name of the secret with a host's unfinished order.
pub fn order_secret(host: &str) -> String {
    format!("{ORDER_PREFIX}{}", hex(&blake3::hash(host.as_bytes()).as_bytes()[..16]))
}

/// The top-level domain of a host that only a private ACME directory or a user's own authority signs.
#[doc(hidden)]
pub fn local_domain(host: &str) -> Option<&'static str> {
    LOCAL_DOMAINS.into_iter().find(|domain| is_within(host, domain))
}

#[doc(hidden)]
pub fn is_host(name: &str) -> bool {
    route_names::host(name).is_ok_and(|normal| normal == name)
}

/// Whether a host gets its certificate from the cluster's authority.
#[doc(hidden)]
pub fn is_private(host: &str) -> bool {
    PRIVATE_DOMAINS.iter().any(|domain| is_within(host, domain))
}

/// Where the cluster orders certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AcmePolicy {
    /// The HTTPS URL of the ACME directory.
    pub directory: String,
    /// The account's email address.
    pub contact: String,
    /// For a private directory, the root certificate of its own HTTPS server in PEM format.
    #[serde(default)]
    pub root: Option<String>,
}

impl AcmePolicy {
    pub fn new(directory: String, contact: String, root: Option<String>) -> Self {
        Self { directory, contact, root }
    }

    /// Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let is_word = |text: &str| text.len() <= TEXT_CHARS_MAX && text.bytes().all(|byte| byte.is_ascii_graphic());
        let server = self.directory.strip_prefix("https://").and_then(|rest| rest.split('/').next());
        let is_url = server.is_some_and(|server| !server.is_empty() && !server.contains('@'));
        let mailbox = self.contact.split_once('@').filter(|(user, domain)| !user.is_empty() && domain.contains('.'));
        let is_root = |root: &String| {
            root.len() <= ROOT_BYTES_MAX && root.contains("-BEGIN CERTIFICATE-") && !root.contains("PRIVATE KEY")
        };
        let (field, message) = if !is_url || !is_word(&self.directory) {
            ("directory", "the directory must be an https:// URL without a password")
        } else if mailbox.is_none() || !is_word(&self.contact) || self.contact.contains([':', ',', '?']) {
            ("contact", "the contact must be one email address, such as admin@example.com")
        } else if !self.root.iter().all(is_root) {
            ("root", "the root must be at most 32 KiB of certificates in PEM format, without a private key")
        } else {
            return None;
        };
        Some((field, message.into()))
    }
}

/// The value of an `acme setting` record, whose key is empty. The highest version wins, then the highest owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct AcmeSetting {
    /// `None` if ACME was disabled.
    pub policy: Option<AcmePolicy>,
    pub version: u64,
}

/// A way to prove control of a name. The variants are in the order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ChallengeType {
    Http,
    TlsAlpn,
    Dns,
}

impl fmt::Display for ChallengeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "HTTP-01",
            Self::TlsAlpn => "TLS-ALPN-01",
            Self::Dns => "DNS-01",
        })
    }
}

/// The value of a `challenge types` record, whose key is empty: the types that its owner can answer.
pub type ChallengeTypes = BTreeSet<ChallengeType>;

/// What a proxy needs to answer a challenge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ChallengeAnswer {
    pub host: String,
    /// The token, a dot and the thumbprint of the account's key (RFC 8555, section 8.1).
    pub key_authorization: String,
}

/// The value of an `order` record: one machine's orders for the host in the record's key. Times are the cluster's, in
/// ms since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Orders {
    pub directory: String,
    /// The namespace that had the host at the latest order.
    pub namespace: String,
    /// Whether the latest order was for a certificate that the directory had issued before.
    pub is_renewal: bool,
    /// When the latest orders began, oldest first. It omits those that failed without a verdict on the host.
    pub begun: Vec<u64>,
    pub running: Option<Running>,
    pub failure: Option<Failure>,
    pub success: Option<Success>,
    /// When an order that was no renewal last succeeded.
    pub first_issued: Option<u64>,
    /// When the earlier certificates of the host's domain would have ceased to count against its limit.
    #[serde(skip_serializing_if = "is_default")]
    pub domain_full_at: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub look: Option<Look>,
    #[serde(skip_serializing_if = "is_default")]
    pub advice: Option<Advice>,
    /// The timestamp of the secret whose certificate a user wants replaced.
    #[serde(skip_serializing_if = "is_default")]
    pub forced: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub secret: Option<UsedSecret>,
}

impl Orders {
    pub fn is_valid(&self) -> bool {
        let answer = self.running.as_ref().and_then(|running| running.key_authorization.as_ref());
        let texts =
            answer.into_iter().chain(self.failure.iter().flat_map(|failure| [&failure.message, &failure.earlier]));
        self.begun.len() <= BEGUN_MAX
            && self.look.iter().all(|look| look.addresses.len() <= ADDRESSES_MAX)
            && texts.into_iter().all(|text| *text == one_line(text))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Running {
    pub began_at: u64,
    pub challenge: ChallengeType,
    pub key_authorization: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Failure {
    pub began_at: u64,
    pub ended_at: u64,
    /// The number of consecutive failures of all machines under this version of the setting.
    pub count: u32,
    pub version: u64,
    pub challenge: ChallengeType,
    /// Whether the challenge failed, so that another type may succeed.
    pub is_challenge: bool,
    /// The time before which the directory wants no further order, or 0.
    pub refused_until: u64,
    pub message: String,
    /// The message of the latest failure of another challenge, or nothing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub earlier: String,
}

/// The addresses that DNS has given for the host since a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Look {
    pub at: u64,
    /// The version of the setting at that time.
    pub version: u64,
    pub addresses: BTreeSet<IpAddr>,
}

/// The window in which the directory has wanted a certificate renewed since a time (RFC 9773).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Advice {
    pub at: u64,
    /// The timestamp of the certificate's secret.
    pub certificate: u64,
    pub start: u64,
    pub end: u64,
}

/// A user's secret that has had a valid certificate for the host since a time. It serves until a successor exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct UsedSecret {
    pub at: u64,
    /// Its stored name.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Success {
    pub began_at: u64,
    pub challenge: ChallengeType,
}

/// The public contents of a certificate. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateFacts {
    pub names: Vec<String>,
    pub not_before: u64,
    pub not_after: u64,
    /// The directory at which the cluster ordered it. `None` for a user's certificate.
    pub directory: Option<String>,
    /// The namespace for which the cluster ordered it, if that is known.
    pub namespace: Option<String>,
}

impl CertificateFacts {
    pub fn new(names: Vec<String>, not_before: u64, not_after: u64, directory: Option<String>) -> Self {
        Self { names, not_before, not_after, directory, namespace: None }
    }

    /// Whether the certificate is valid for a host. Only the same wildcard covers a wildcard.
    pub fn covers(&self, host: &str) -> bool {
        let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}")).unwrap_or_default();
        self.names.iter().any(|name| name.eq_ignore_ascii_case(host) || name.eq_ignore_ascii_case(&wildcard))
    }

    #[doc(hidden)]
    pub fn lifetime_ms(&self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    /// The time at which one of `parts` equal parts of the lifetime is left.
    #[doc(hidden)]
    pub fn last_part(&self, parts: u64) -> u64 {
        self.not_after - self.lifetime_ms() / parts
    }
}

/// What the daemon has found in a secret: the secret's timestamp, and its certificate or an error message.
pub type Inspection = (u64, Result<CertificateFacts, String>);

/// An order that a machine must place.
#[derive(Clone, Debug, PartialEq, Eq, Build)]
#[non_exhaustive]
pub struct Order {
    pub host: String,
    pub challenge: ChallengeType,
    pub policy: AcmePolicy,
    #[doc(hidden)]
    pub namespace: String,
    /// The subject of the order's events.
    #[doc(hidden)]
    pub app: String,
    #[doc(hidden)]
    pub is_renewal: bool,
    /// The timestamp of the secret that the order replaces, or 0.
    #[doc(hidden)]
    pub replaces: u64,
    /// Whether a user has requested the renewal.
    #[doc(hidden)]
    pub is_forced: bool,
}

/// A question about a host that one machine keeps asking.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Inquiry {
    pub host: String,
    pub namespace: String,
    pub question: Question,
    /// The version of the setting. An administrator's retry thus makes every inquiry a new one.
    version: u64,
}

impl Inquiry {
    pub fn new(host: String, namespace: String, question: Question, version: u64) -> Self {
        Self { host, namespace, question, version }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Question {
    /// To DNS. The answer is [`CertificateChange::Looked`].
    Addresses,
    /// To the directory, about the secret with this timestamp. The answer is [`CertificateChange::Advised`].
    RenewalWindow { certificate: u64 },
}

/// How an order has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderEnd {
    /// The certificate is stored, and expires at this time.
    Issued { not_after: u64 },
    /// The directory was not contacted, because the order has become unnecessary.
    Withdrawn,
    /// The challenge could not be published, or its validation failed.
    ChallengeFailed(String),
    /// The directory has a rate limit, and may have said when it ends.
    Limited { message: String, retry_after_ms: Option<u64> },
    /// Any other failure.
    Failed(String),
}

/// A change that the API or the daemon makes to the state of certificates.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum CertificateChange {
    /// Enables or disables ACME. It also ends the back-off of failed orders.
    Set {
        user: String,
        policy: Option<AcmePolicy>,
    },
    /// Publishes the challenges that this machine can answer.
    CanAnswer(ChallengeTypes),
    /// Replaces the inspections, which are listed by the stored names of their secrets.
    Inspected(BTreeMap<String, Inspection>),
    /// Announces an order of this machine.
    Begin(Order),
    /// Publishes the answer to the challenge of an announced order.
    Answer {
        host: String,
        key_authorization: String,
    },
    End(Order, OrderEnd),
    /// Ends an order that this machine announced before its daemon stopped.
    Interrupted {
        host: String,
    },
    /// Deletes this machine's record of a host's orders.
    Forget {
        host: String,
    },
    /// Reports the addresses that DNS gives for a host.
    Looked {
        host: String,
        addresses: BTreeSet<IpAddr>,
    },
    /// Reports when the directory wants the certificate renewed whose secret has the timestamp `certificate`.
    Advised {
        host: String,
        certificate: u64,
        window: Range<u64>,
    },
    /// Has the stored certificates of these hosts replaced now.
    Renew {
        user: String,
        namespace: String,
        hosts: Vec<String>,
    },
    /// Records which secrets of users have the valid certificates of these hosts.
    InUse(BTreeMap<String, String>),
}

/// Bounds a text from outside the cluster, and replaces its control characters.
#[doc(hidden)]
pub fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::secret::name_fault;
    use crate::model::volume::whole_name_fault;

    #[test]
    fn no_user_can_name_a_secret_of_the_certificates() {
        for name in
            [ACCOUNT_SECRET.into(), authority_secret(7), host_secret("*.example.com"), order_secret("*.example.com")]
        {
            assert!(name_fault(&name).is_none() && whole_name_fault(&name).is_some(), "{name}");
        }
        for name in ["@https/", "@https/authority/7", "@https/host/", "@https/host/Shop.example.com"] {
            assert!(name_fault(name).is_some(), "{name}");
        }
    }

    #[test]
    fn only_whole_labels_make_a_name_private_or_covered() {
        assert!(["shop.test", "*.a.internal", "localhost", "nas.home.arpa"].into_iter().all(is_private));
        assert!(!["shop.contest", "test.example.com", "myhome.arpa"].into_iter().any(is_private));
        let facts = CertificateFacts::new(vec!["*.Example.com".into(), "a.example.org".into()], 0, 0, None);
        assert!(["a.example.com", "*.example.com", "a.example.org"].iter().all(|host| facts.covers(host)));
        assert!(!["example.com", "a.b.example.com", "*.example.org", "com"].iter().any(|host| facts.covers(host)));
    }

    #[test]
    fn a_policy_names_its_invalid_field() {
        let (url, mail, root) = ("https://ca.example:14000/dir", "ada@example.com", "-----BEGIN CERTIFICATE-----");
        for (directory, contact, root, field) in [
            (url, mail, Some(root.into()), None),
            ("http://ca.example/dir", mail, None, Some("directory")),
            ("https://ada:hush@ca.example/dir", mail, None, Some("directory")),
            ("https://ca.example/\n", mail, None, Some("directory")),
            (url, "ada", None, Some("contact")),
            (url, "ada@example.com,bob@example.com", None, Some("contact")),
            (url, mail, Some(format!("{root}\n-----BEGIN PRIVATE KEY-----")), Some("root")),
        ] {
            let fault = AcmePolicy::new(directory.into(), contact.into(), root).fault();
            assert_eq!(fault.map(|(field, _)| field), field, "{directory} {contact}");
        }
    }
}
