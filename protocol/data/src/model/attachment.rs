//! How a service is attached to networks: the networks that it joins, its names there, and its resolver settings.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::app::{AppSpec, ServiceSpec};
use super::container::{Container, OPTIONS_MAX};
use super::host_namespace::HostNamespace;
use super::names::{is_host_name, is_host_name_template, is_network_name, is_service_name};
use super::network::NetworkMode;
use super::options::TaskOptions;
use crate::base::codec::is_default;

/// The network of the services that list none.
#[doc(hidden)]
pub const DEFAULT_NETWORK: &str = "default";
/// The address in `extra_hosts` that stands for the task's machine.
pub const HOST_GATEWAY: &str = "host-gateway";
/// The maximum number of aliases, of links and of extra hosts of one service.
#[doc(hidden)]
pub const NAMES_MAX: usize = 1_000;
/// The maximum number of name servers of a service. Docker and the C library use no more either.
#[doc(hidden)]
pub const DNS_SERVERS_MAX: usize = 3;

/// The app's own networks that a service joins, and the further names under which it resolves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Membership {
    /// The app's own networks that the service joins. Without this field, it joins `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private: Option<Vec<String>>,
    /// Further names of the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<Alias>,
    /// A further name of the service on all its networks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_name: Option<String>,
    /// Names that only this service's tasks resolve.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<Link>,
}

/// A further name of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct Alias {
    /// The name.
    pub name: String,
    /// The private or shared network on which the name resolves. Without it, the name resolves on all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// A name by which one service's tasks know another service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct Link {
    /// The name that the tasks look up.
    pub alias: String,
    /// The name that it stands for.
    pub target: String,
}

/// The network settings of a container.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct NetworkOptions {
    /// `network_mode: none`: the task has only a loopback interface.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    /// `network_mode: service:NAME`: the task joins the network namespace of a task of this service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_with: Option<String>,
    /// Whether the service is a sidecar of `shared_with`. It then has one task for each task of that service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sidecar: bool,
    /// Whether all networks of the service are internal, so that its tasks cannot connect to the outside.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Whether each replica has a virtual address that stays the same when its task is replaced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stable_address: bool,
    /// The host name. It may contain `{{.Service.Name}}`, `{{.Task.Slot}}` and `{{.Node.Hostname}}`. Default:
    /// `SERVICE-SLOT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The domain that completes the host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domainname: Option<String>,
    /// Further entries of `/etc/hosts`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub extra_hosts: Vec<ExtraHost>,
    /// The servers that resolve names outside the cluster. Without this field, those of the machine do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<std::net::IpAddr>,
    /// The search domains. Without this field, the task gets those of its machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns_search: Option<Vec<String>>,
    /// Further options of `/etc/resolv.conf`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_options: Vec<String>,
    /// Further options of the tasks.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) task: TaskOptions,
}

/// Omits default task options. The simulator hashes this text, and a new option must not change the traces without it.
impl fmt::Debug for NetworkOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("NetworkOptions");
        fields
            .field("disabled", &self.disabled)
            .field("shared_with", &self.shared_with)
            .field("sidecar", &self.sidecar)
            .field("internal", &self.internal)
            .field("stable_address", &self.stable_address)
            .field("hostname", &self.hostname)
            .field("domainname", &self.domainname)
            .field("extra_hosts", &self.extra_hosts)
            .field("dns_search", &self.dns_search)
            .field("dns_options", &self.dns_options);
        if !self.dns.is_empty() {
            fields.field("dns", &self.dns);
        }
        if !is_default(&self.task) {
            fields.field("task", &self.task);
        }
        fields.finish()
    }
}

/// One entry of `/etc/hosts`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct ExtraHost {
    /// The host's name.
    pub name: String,
    /// An IP address, or `host-gateway` for the task's machine.
    pub address: String,
}

impl Membership {
    /// Whether the service joins only `default` and has no further name.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl NetworkOptions {
    /// Whether every option has its default value.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the task gets neither an address nor ports, because it has no network or uses that of another task.
    pub fn is_unattached(&self) -> bool {
        self.disabled || self.shared_with.is_some()
    }

    /// Validates the values, which the executor writes into files. Returns the invalid field.
    fn invalid_field(&self) -> Option<&'static str> {
        let is_valid_host = |host: &ExtraHost| is_host_name(&host.name) && is_host_address(&host.address);
        let search = self.dns_search.as_deref().unwrap_or_default();
        let options = &self.dns_options;
        first_invalid([
            ("hostname", self.hostname.as_deref().is_none_or(is_host_name_template)),
            ("domainname", self.domainname.as_deref().is_none_or(is_host_name)),
            ("extra_hosts", self.extra_hosts.len() <= NAMES_MAX && self.extra_hosts.iter().all(is_valid_host)),
            ("dns", self.dns.len() <= DNS_SERVERS_MAX),
            ("dns_search", search.len() <= OPTIONS_MAX && search.iter().all(|domain| is_host_name(domain))),
            ("dns_options", options.len() <= OPTIONS_MAX && options.iter().all(|one| is_resolver_option(one))),
        ])
    }
}

impl Container {
    /// The template of the tasks' host names, unless they have the default ones.
    #[doc(hidden)]
    pub fn host_name_template(&self) -> Option<&str> {
        match self.host_namespaces.contains(&HostNamespace::Uts) {
            true => Some("{{.Node.Hostname}}"),
            false => self.network.hostname.as_deref(),
        }
    }
}

/// Whether `text` is valid as the address of an [`ExtraHost`].
#[doc(hidden)]
pub fn is_host_address(text: &str) -> bool {
    text == HOST_GATEWAY || text.parse::<IpAddr>().is_ok()
}

/// Whether `text` has the form of an option in `resolv.conf`, such as `rotate` or `ndots:2`.
#[doc(hidden)]
pub fn is_resolver_option(text: &str) -> bool {
    (1..=32).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || ":-_".contains(c))
}

fn first_invalid<const N: usize>(checks: [(&'static str, bool); N]) -> Option<&'static str> {
    checks.into_iter().find(|(_, is_valid)| !is_valid).map(|(field, _)| field)
}

impl AppSpec {
    /// Validates the network settings of one of the app's services. Returns the invalid field and an error message.
    pub fn network_fault(&self, service: &ServiceSpec) -> Option<(String, String)> {
        const INVALID: &str = "a name or value is invalid, or the list is too long";
        let (Membership { private, aliases, container_name, links }, options) =
            (&service.membership, &service.container.network);
        let private = private.as_deref().unwrap_or_default();
        let is_valid_link = |link: &Link| is_host_name(&link.alias) && is_host_name(&link.target);
        let invalid = first_invalid([
            ("private", private.len() <= OPTIONS_MAX && private.iter().all(|name| is_network_name(name))),
            ("aliases", aliases.len() <= NAMES_MAX && aliases.iter().all(|alias| is_host_name(&alias.name))),
            ("container_name", container_name.as_deref().is_none_or(is_host_name)),
            ("links", links.len() <= NAMES_MAX && links.iter().all(is_valid_link)),
        ]);
        if let Some(field) = invalid {
            return Some((format!("membership.{field}"), INVALID.into()));
        }
        let fault = |field: &str, message: &str| Some((format!("container.network.{field}"), message.to_string()));
        if let Some(field) = options.invalid_field() {
            return fault(field, INVALID);
        }
        let is_host = service.network_mode == NetworkMode::Host;
        let modes = [is_host, options.disabled, options.shared_with.is_some(), options.internal];
        if modes.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Some(("network_mode".into(), "host, disabled, shared_with and internal exclude each other".into()));
        }
        if (options.is_unattached() || options.internal) && service.ports.iter().any(|port| port.container > 0) {
            return Some(("ports".into(), "a service without access to the outside cannot publish ports".into()));
        }
        if let Some(message) = self.sidecar_fault(service) {
            return fault("sidecar", &message);
        }
        if service.container.base_service().is_some() {
            // The owner of its network is in the app of the base service.
            let is_valid =
                self.single_run && !options.sidecar && options.shared_with.as_deref().is_none_or(is_service_name);
            return if is_valid {
                None
            } else {
                fault("task.base_service", "only a single run can be based on a service")
            };
        }
        match self.services.get(options.shared_with.as_ref()?) {
            Some(owner) if owner.container.network.shared_with.is_none() => None,
            _ => fault("shared_with", "expected another service of the app that has its own network"),
        }
    }

    /// The service whose network a service uses: another one with `network_mode: service:NAME`, or else itself.
    #[doc(hidden)]
    pub fn network_owner<'a>(&'a self, service: &'a ServiceSpec) -> &'a ServiceSpec {
        service.container.network.shared_with.as_ref().and_then(|name| self.services.get(name)).unwrap_or(service)
    }

    /// The networks of a service of `app`, by their namespace-wide names.
    pub fn networks_of(&self, app: &str, service: &ServiceSpec) -> Vec<String> {
        let service = self.network_owner(service);
        if service.container.network.disabled {
            return Vec::new();
        }
        let private = match &service.membership.private {
            Some(names) => names.iter().map(|name| private_network(app, name)).collect(),
            None => vec![private_network(app, DEFAULT_NETWORK)],
        };
        [private, service.networks.clone()].concat()
    }
}

/// The namespace-wide name of one of an app's own networks. As in Compose, other apps can join it by that name.
#[doc(hidden)]
pub fn private_network(app: &str, name: &str) -> String {
    format!("{app}_{name}")
}
