//! The rules that map an identity's claims to namespaces and roles.

use std::collections::BTreeMap;
use std::fmt;

use rialto_protocol::api::{TokenRow, listed};
use rialto_protocol::model::access::Role;
use rialto_protocol::model::setting::{CLUSTER, Setting, Topic};
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::claims::{has, refusal};
use super::provider::{GOOGLE, TEXT_BYTES_MAX, is_text};
use super::{SsoProviderSpec, SsoRuleRow};

/// The verified claims of an identity.
pub type Claims = Map<String, Value>;

const CONDITIONS_MAX: usize = 16;
/// The limits of a token.
const NAMESPACES_MAX: usize = 32;
const USER_BYTES_MAX: usize = 64;
/// The claims that do not tell one identity of a provider from another.
const COMMON_CLAIMS: [&str; 4] = ["iss", "aud", "azp", "email_verified"];
/// The issuers at which anyone can get a token for any audience, each with the claims that name an owner.
const PUBLIC_ISSUERS: [(&str, &[&str]); 2] = [
    (
        "https://token.actions.githubusercontent.com",
        &["repository", "repository_id", "repository_owner", "repository_owner_id", "sub"],
    ),
    ("https://gitlab.com", &["project_path", "project_id", "namespace_path", "namespace_id", "sub"]),
];
/// The claims that name a user without an email address, in the order of preference.
const NAME_CLAIMS: [&str; 4] = ["repository", "project_path", "preferred_username", "sub"];

/// The body of `POST /v1/sso/providers/{name}/rules`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoRuleBody {
    /// The claims that must all match, such as `groups`. In a value, `*` stands for any text.
    pub claims: BTreeMap<String, String>,
    /// Required unless `cluster_admin` is set.
    #[serde(default)]
    pub role: Option<Role>,
    /// The default is the namespace of the request.
    #[serde(default)]
    pub namespaces: Vec<String>,
    #[serde(default)]
    pub cluster_admin: bool,
}

impl SsoRuleBody {
    /// Validates a rule for a provider. Returns the invalid field and a message.
    pub fn fault(&self, provider: &SsoProviderSpec) -> Option<(&'static str, String)> {
        let access = match (self.cluster_admin, self.role, self.namespaces.len()) {
            (true, None, 0) | (false, Some(_), 1..=NAMESPACES_MAX) => None,
            (true, ..) => Some(("role", "a cluster administrator may do everything; omit role and namespaces".into())),
            (false, None, _) => Some(("role", "the rule has no role; use viewer, deployer or admin".into())),
            (false, ..) => Some(("namespaces", format!("a rule must have 1 to {NAMESPACES_MAX} namespaces"))),
        };
        access.or_else(|| Some(("claims", self.claims_fault(provider)?)))
    }

    fn claims_fault(&self, provider: &SsoProviderSpec) -> Option<String> {
        if self.claims.len() > CONDITIONS_MAX {
            return Some(format!("a rule can have at most {CONDITIONS_MAX} claims"));
        }
        if !self.claims.iter().all(|(name, pattern)| is_text(name) && is_text(pattern)) {
            return Some(format!("a claim's name and value must each have 1 to {TEXT_BYTES_MAX} printable bytes"));
        }
        let is_selective = |(name, pattern): (&String, &String)| {
            !COMMON_CLAIMS.contains(&name.as_str()) && pattern.chars().any(|c| c != '*')
        };
        if !self.claims.iter().any(is_selective) {
            return Some("the rule would admit everyone at the provider; name a group or another claim".into());
        }
        let (_, owners) = PUBLIC_ISSUERS.iter().find(|(issuer, _)| provider.ci && *issuer == provider.issuer)?;
        // The owner's name ends at the first slash.
        let names_owner = |pattern: &String| pattern.split('/').next().is_some_and(|owner| !owner.contains('*'));
        let is_confined = owners.iter().filter_map(|name| self.claims.get(*name)).any(names_owner);
        (!is_confined).then(|| {
            format!(
                "anyone can get a token from {}, so the rule must name the repository's owner, without `*`, in one of \
                 these claims: {}",
                provider.issuer,
                owners.join(", ")
            )
        })
    }
}

/// A role in some namespaces, or the administration of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoAccess {
    pub role: Role,
    /// Empty for a cluster administrator.
    pub namespaces: Vec<String>,
    pub cluster_admin: bool,
}

impl SsoAccess {
    pub fn of_token(token: &TokenRow) -> Self {
        Self { role: token.role, namespaces: token.namespaces.clone(), cluster_admin: token.cluster_admin }
    }

    /// Whether this access gives all that `other` does.
    fn covers(&self, other: &Self) -> bool {
        let has_namespaces = other.namespaces.iter().all(|name| self.namespaces.contains(name));
        self.cluster_admin || !other.cluster_admin && self.role >= other.role && has_namespaces
    }

    /// Whether a rule with this access may have contributed to a token with the other.
    pub fn may_have_given(&self, token: &Self) -> bool {
        let overlaps = token.namespaces.iter().any(|name| self.namespaces.contains(name));
        self.cluster_admin == token.cluster_admin && (self.cluster_admin || self.role >= token.role && overlaps)
    }
}

impl fmt::Display for SsoAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cluster_admin {
            true => f.write_str("cluster administrator"),
            false => write!(f, "{} in {}", self.role, listed(self.namespaces.iter().cloned())),
        }
    }
}

/// The setting of one rule. Each rule has its own, so that a concurrent change cannot undo a removal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rule {
    pub provider: String,
    /// These keep a rule that a partition has preserved from applying to another provider of the same name.
    issuer: String,
    ci: bool,
    claims: BTreeMap<String, String>,
    role: Role,
    /// Each with its incarnation, so that the rule does not reach a new namespace of the same name.
    namespaces: BTreeMap<String, u32>,
    cluster_admin: bool,
}

impl Topic for Rule {
    const NAME: &'static str = "sign-on rule";
    const MAX: usize = 1_000;
}

impl Rule {
    /// Completes a valid request.
    ///
    /// # Errors
    ///
    /// Returns the name of a namespace that does not exist.
    pub fn new(view: &View<'_>, provider: &str, spec: &SsoProviderSpec, body: SsoRuleBody) -> Result<Self, String> {
        let find = |name: String| match view.namespace(&name) {
            Some(namespace) => Ok((name, namespace.incarnation)),
            None => Err(name),
        };
        Ok(Self {
            provider: provider.into(),
            issuer: spec.issuer.clone(),
            ci: spec.ci,
            claims: body.claims,
            role: body.role.unwrap_or(Role::Admin),
            namespaces: body.namespaces.into_iter().map(find).collect::<Result<_, _>>()?,
            cluster_admin: body.cluster_admin,
        })
    }

    /// The rules that apply to a provider, oldest first.
    pub fn of_provider(view: &View<'_>, name: &str, spec: &SsoProviderSpec) -> Vec<SsoRuleRow> {
        let mut rules = view.settings_in::<Self>(CLUSTER);
        rules.retain(|Setting { value, .. }| {
            value.provider == name && value.issuer == spec.issuer && value.ci == spec.ci
        });
        rules.sort_by_key(|setting| setting.at);
        rules.into_iter().map(|setting| setting.value.row(view, setting.name)).collect()
    }

    pub fn row(self, view: &View<'_>, id: String) -> SsoRuleRow {
        let exists = |(name, incarnation): &(String, u32)| {
            view.namespace(name).is_some_and(|namespace| namespace.incarnation == *incarnation)
        };
        let namespaces = self.namespaces.into_iter().filter(exists).map(|(name, _)| name).collect();
        let access = SsoAccess { role: self.role, namespaces, cluster_admin: self.cluster_admin };
        let warning = warning(&self.issuer, self.ci, &self.claims);
        SsoRuleRow { id, claims: self.claims, access, warning }
    }
}

/// Returns the access of an identity's token, and the other accesses that reach further namespaces.
///
/// A token has one role: `wanted`, or else the highest. It covers each namespace in which a rule gives at least that.
///
/// # Errors
///
/// No rule gives the role. The message is for the identity's holder.
pub fn decide(
    rules: &[SsoRuleRow],
    claims: &Claims,
    wanted: Option<Role>,
) -> Result<(SsoAccess, Vec<SsoAccess>), String> {
    let applies = |rule: &&SsoRuleRow| rule.claims.iter().all(|(name, pattern)| has(claims, name, pattern));
    let given: Vec<&SsoAccess> = rules.iter().filter(applies).map(|rule| &rule.access).collect();
    let with_role = |role: Role| {
        let enough = given.iter().filter(|access| access.role >= role);
        let mut namespaces: Vec<String> = enough.flat_map(|access| access.namespaces.iter().cloned()).collect();
        namespaces.sort();
        namespaces.dedup();
        namespaces.truncate(NAMESPACES_MAX);
        (!namespaces.is_empty()).then_some(SsoAccess { role, namespaces, cluster_admin: false })
    };
    let mut offers: Vec<SsoAccess> = Vec::new();
    let administration = given.iter().find(|access| access.cluster_admin).map(|access| (*access).clone());
    let by_role = [Role::Admin, Role::Deployer, Role::Viewer].into_iter().filter_map(with_role);
    for access in administration.into_iter().chain(by_role) {
        if !offers.iter().any(|higher| higher.covers(&access)) {
            offers.push(access);
        }
    }
    let highest = offers.first().ok_or_else(|| refusal(rules, claims))?;
    let chosen = match wanted {
        None => highest.clone(),
        Some(role) => with_role(role)
            .ok_or_else(|| format!("no rule gives the role {role} in a namespace; this identity is {highest}"))?,
    };
    offers.retain(|access| access.role < chosen.role);
    Ok((chosen, offers))
}

/// Describes how a rule admits more identities than it seems to.
pub(super) fn warning(issuer: &str, ci: bool, claims: &BTreeMap<String, String>) -> Option<String> {
    let selective = |name: &str| claims.get(name).filter(|pattern| pattern.chars().any(|c| c != '*'));
    let has_any = |names: &[&str]| names.iter().any(|name| selective(name).is_some());
    let is_protected = claims.get("ref_protected").is_some_and(|value| value == "true");
    if ci
        && let Some(name) = selective("ref").filter(|name| !name.starts_with("refs/"))
        && !has_any(&["ref_path", "ref_type"])
        && !is_protected
    {
        return Some(format!(
            "at GitLab, ref={name} matches both a branch and a tag of that name, and either may be unprotected; \
             use ref_path=refs/heads/{name} or ref_path=refs/tags/{name}, with ref_protected=true"
        ));
    }
    let (_, domain) = claims.get("email")?.rsplit_once('@')?;
    (!ci && issuer == GOOGLE && !domain.eq_ignore_ascii_case("gmail.com") && !has_any(&["hd", "sub"])).then(|| {
        format!(
            "a personal Google account can have an address at {domain}, and keeps it when its user leaves; \
             add hd={domain} to require an account of that organization"
        )
    })
}

/// The name that history and events record for an identity.
///
/// It is the verified email address, or else `NAME@PROVIDER`. Many providers let users choose that name, and the suffix
/// keeps it from imitating `root` or an address. A provider's name has no dot.
pub fn user_name(provider: &str, claims: &Claims) -> String {
    let text = |name: &str| claims.get(name).and_then(Value::as_str);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-@+".contains(c);
    let is_usable = |email: &&str| {
        let is_address = email.rsplit_once('@').is_some_and(|(_, domain)| domain.contains('.'));
        let begins = email.starts_with(|c: char| c.is_ascii_alphanumeric());
        is_address && begins && email.len() <= USER_BYTES_MAX && email.chars().all(is_plain)
    };
    if let Some(email) = text("email").filter(is_usable) {
        return email.into();
    }
    let names = NAME_CLAIMS.into_iter().filter_map(text);
    let mut names = names.map(|name| name.trim_start_matches(|c: char| !c.is_ascii_alphanumeric()));
    let name = names.find(|name| !name.is_empty()).unwrap_or("user");
    let room = USER_BYTES_MAX.saturating_sub(provider.len() + 1);
    let name: String = name.chars().map(|c| if is_plain(c) { c } else { '-' }).take(room).collect();
    format!("{name}@{provider}")
}
