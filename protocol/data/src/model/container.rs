//! Container options from the Compose file, their validation, and the permissions that they require from a machine.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::attachment::NetworkOptions;
use super::gpus::GpuSelection;
use super::health::HealthCheck;
use super::host_namespace::HostNamespace;
use super::sidecar::{PreStartStep, STEPS_MAX};
use super::volume::Mounts;
use crate::base::codec::is_default;

/// The maximum length of each list of options.
pub const OPTIONS_MAX: usize = 64;
/// The maximum size of a seccomp profile, in bytes of JSON.
pub const SECCOMP_BYTES_MAX: usize = 64 << 10;
/// The maximum length of a path, user name or other single value, in bytes.
pub const VALUE_BYTES_MAX: usize = 4096;

/// Capabilities that any service may add: Docker's default set, and those that affect only the task itself. A machine
/// must explicitly allow any other.
const FREE_CAPABILITIES: [&str; 17] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "IPC_OWNER",
    "KILL",
    "LEASE",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
    "SYS_NICE",
];
/// All Linux capabilities, in numeric order.
pub const CAPABILITIES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];
/// The valid names in `ulimits`.
pub const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// The container options of a service. The default value describes a standard container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Container {
    /// Overrides the image's entrypoint. Unless it is empty, it also discards the image's command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// An absolute path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// `USER[:GROUP]`, as names defined in the image or as numeric IDs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Supplementary groups, as names defined in the image or as numeric IDs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub group_add: Vec<String>,
    /// Keeps standard input open for clients that attach.
    #[serde(skip_serializing_if = "is_default")]
    pub stdin_open: bool,
    /// Reserves standard input for the first client that attaches with input, and closes it when that input ends. That
    /// client reads the output from the log.
    #[serde(skip_serializing_if = "is_default")]
    pub stdin_once: bool,
    /// Allocates a terminal.
    #[serde(skip_serializing_if = "is_default")]
    pub tty: bool,
    /// Makes the root file system read-only. Only `tmpfs` mounts and volumes are writable.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<Tmpfs>,
    /// Names from [`CAPABILITIES`], or `ALL`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// Names from [`CAPABILITIES`], or `ALL`. It is applied before `cap_add`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_drop: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub seccomp: Seccomp,
    /// Lets programs gain privileges through setuid files (`security_opt: no-new-privileges:false`).
    #[serde(skip_serializing_if = "is_default")]
    pub gains_privileges: bool,
    /// Keyed by names from [`ULIMITS`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Namespaced kernel parameters only: see [`sysctl_fault`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// The size of `/dev/shm`. Default: 64 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// The machine's namespaces that the task uses instead of its own.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub host_namespaces: BTreeSet<HostNamespace>,
    /// Runs a small init as PID 1, which reaps orphans and forwards signals.
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    /// Grants all privileges of root on the host.
    #[serde(skip_serializing_if = "is_default")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceFile>,
    /// The GPUs that the task uses, if it names them instead of reserving a number of GPUs. The reservation `gpu_milli`
    /// then applies to each of them. It defaults to 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuSelection>,
    /// A name (`SIGQUIT`, `QUIT`) or a number. Default: the image's stop signal, else SIGTERM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// Commands that must succeed, in this order, before the task starts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pre_start: Vec<PreStartStep>,
    /// A command to run in the container before the stop signal. The grace period covers both.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pre_stop: Option<Vec<String>>,
    /// Volumes, bind mounts, configs and secrets.
    #[serde(skip_serializing_if = "Mounts::is_none")]
    pub mounts: Mounts,
    /// Whether `{{.Service.Name}}`, `{{.Task.Slot}}` and `{{.Node.Hostname}}` are filled in for each task, in the
    /// service's variables and in the host paths, devices and subpaths of its mounts.
    #[serde(skip_serializing_if = "is_default")]
    pub templates: bool,
    /// Overrides for the image's health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// The host name, the resolver's settings and restrictions of the network.
    #[serde(skip_serializing_if = "NetworkOptions::is_default")]
    pub network: NetworkOptions,
}

/// An in-memory file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tmpfs {
    /// An absolute path.
    pub path: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The permission bits. Default: 1777.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// The seccomp filter, which limits the system calls of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Seccomp {
    /// The default profile, which allows the calls that ordinary programs use.
    #[default]
    Default,
    /// No filter.
    Unconfined,
    /// A profile file, relative to the app file. The client reads it; this variant is never sent.
    File(String),
    /// A profile in OCI or Docker JSON format. `open` is true if it allows the calls that it does not list.
    Profile { json: String, open: bool },
}

/// A `setrlimit` limit. `u64::MAX` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Ulimit {
    pub soft: u64,
    pub hard: u64,
}

/// A host device that is made available in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceFile {
    pub host: String,
    pub container: String,
    /// A combination of `r`, `w` and `m`.
    pub access: String,
}

impl Container {
    /// The entry of `security_opt` for `gains_privileges`, unless that has its default.
    #[doc(hidden)]
    pub fn privileges_option(&self) -> Option<&'static str> {
        match (self.gains_privileges, self.privileged) {
            (true, false) => Some("no-new-privileges:false"),
            (false, true) => Some("no-new-privileges:true"),
            _ => None,
        }
    }

    /// Whether every option has its default value.
    pub fn is_usual(&self) -> bool {
        *self == Container::default()
    }

    /// The permissions that a machine must grant, in the syntax of its `allow` setting.
    pub fn asks(&self) -> Vec<String> {
        let mut asks = Vec::new();
        if self.privileged {
            // `privileged` implies every other permission.
            return vec!["privileged".into()];
        }
        let all = self.cap_add.iter().any(|name| name == "ALL");
        let added = self.cap_add.iter().filter(|name| !all && !FREE_CAPABILITIES.contains(&name.as_str()));
        asks.extend(all.then(|| "cap=*".to_string()));
        asks.extend(added.map(|name| format!("cap={name}")));
        if self.seccomp.is_open() {
            asks.push("seccomp=unconfined".into());
        }
        asks.extend(self.devices.iter().map(|device| format!("device={}", device.host)));
        asks.extend(self.host_namespaces.iter().map(|namespace| namespace.ask()));
        asks.extend(self.mounts.asks());
        asks
    }

    /// Validates the options. Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(String, String)> {
        let fault = |field: &str, message: String| Some((field.to_string(), message));

        if self.has_user_namespace() && (self.privileged || !self.host_namespaces.is_empty()) {
            let message = "a task with x-rialto.user_namespace cannot be privileged or share a namespace of the host";
            return fault("", message.into());
        }

        let lists = [self.group_add.len(), self.tmpfs.len(), self.cap_add.len(), self.cap_drop.len()];
        if lists.into_iter().chain([self.sysctls.len(), self.devices.len()]).any(|length| length > OPTIONS_MAX) {
            return fault("", format!("a list cannot have more than {OPTIONS_MAX} entries"));
        }

        if let Some((field, message)) = self.text_fault() {
            return fault(field, message.into());
        }

        if self.pre_start.len() > STEPS_MAX {
            return fault("pre_start", format!("a service cannot have more than {STEPS_MAX} steps"));
        }
        if let Some(message) = self.pre_start.iter().find_map(PreStartStep::fault) {
            return fault("pre_start", message);
        }

        if let Some(message) = self.gpus.as_ref().and_then(GpuSelection::fault) {
            return fault("gpus", message);
        }
        if let Some(message) = self.options().cache.as_ref().and_then(|cache| cache.fault(self)) {
            return fault("network.task.cache", message);
        }
        if let Some(message) = self.output_fault() {
            return fault("network.task.output_dir", message);
        }
        if let Some(message) = self.secret_env_fault() {
            return fault("network.task.secret_env", message);
        }
        for tmpfs in &self.tmpfs {
            if let Some(message) = path_fault(&tmpfs.path) {
                return fault("tmpfs", message);
            }
        }

        for name in self.cap_add.iter().chain(&self.cap_drop) {
            if name != "ALL" && !CAPABILITIES.contains(&name.as_str()) {
                return fault("cap_add", format!("unknown capability '{name}'"));
            }
        }
        if let Some(message) = self.seccomp_fault() {
            return fault("security_opt", message);
        }

        for (name, limit) in &self.ulimits {
            if !ULIMITS.contains(&name.as_str()) || limit.soft > limit.hard {
                return fault("ulimits", format!("{name}: unknown limit, or the soft limit exceeds the hard limit"));
            }
        }
        if let Some(message) = self.sysctls_fault() {
            return fault("sysctls", message);
        }
        for device in &self.devices {
            let wrong = path_fault(&device.host).or_else(|| path_fault(&device.container));
            if wrong.is_some() || device.access.is_empty() || device.access.contains(|c| !"rwm".contains(c)) {
                return fault("devices", format!("invalid device {}: use the form /dev/A:/dev/B:rwm", device.host));
            }
        }

        if let Some(message) = self.health.as_ref().and_then(HealthCheck::fault) {
            return fault("health", message);
        }
        self.mounts_fault()
    }

    /// Validates the options that are free text. Returns the invalid field and an error message.
    fn text_fault(&self) -> Option<(&'static str, &'static str)> {
        for (field, value) in
            [("user", &self.user), ("working_dir", &self.working_dir), ("stop_signal", &self.stop_signal)]
        {
            if value.as_deref().is_some_and(is_too_long_or_has_nul) {
                return Some((field, "the value is too long or contains a NUL byte"));
            }
        }

        for (field, words) in [("entrypoint", &self.entrypoint), ("pre_stop", &self.pre_stop)] {
            if words.iter().flatten().any(|word| word.contains('\0')) {
                return Some((field, "a command argument cannot contain a NUL byte"));
            }
        }

        if self.working_dir.as_deref().is_some_and(|path| path_fault(path).is_some()) {
            return Some(("working_dir", "the working directory must be an absolute path without '..'"));
        }
        None
    }

    fn seccomp_fault(&self) -> Option<String> {
        match &self.seccomp {
            Seccomp::File(name) => Some(format!("the client did not send the contents of seccomp profile {name}")),
            Seccomp::Profile { json, open } => match is_open(json) {
                Ok(is_open) if is_open == *open => None,
                Ok(_) => Some("the 'open' flag does not match the seccomp profile's default action".into()),
                Err(message) => Some(message),
            },
            Seccomp::Default | Seccomp::Unconfined => None,
        }
    }

    fn sysctls_fault(&self) -> Option<String> {
        for (name, value) in &self.sysctls {
            if is_too_long_or_has_nul(value) {
                return Some(format!("{name}: the value is too long or contains a NUL byte"));
            }
            if let Some(message) = sysctl_fault(name) {
                return Some(message);
            }
            if let Some(shared) = self.host_namespaces.iter().find(|namespace| namespace.has_sysctl(name)) {
                return Some(format!("{name} affects the whole machine with {}: host", shared.key()));
            }
        }
        None
    }
}

fn is_too_long_or_has_nul(text: &str) -> bool {
    text.len() > VALUE_BYTES_MAX || text.contains('\0')
}

impl Seccomp {
    /// Creates a profile from the contents of a file.
    ///
    /// # Errors
    ///
    /// Returns a message if the text is too long or is not a seccomp profile.
    pub fn profile(json: String) -> Result<Self, String> {
        is_open(&json).map(|open| Seccomp::Profile { json, open })
    }

    /// Whether unlisted system calls are allowed, which is treated like having no profile.
    fn is_open(&self) -> bool {
        matches!(self, Seccomp::Unconfined | Seccomp::Profile { open: true, .. })
    }
}

/// Parses just enough of a profile to tell whether it allows unlisted system calls.
fn is_open(json: &str) -> Result<bool, String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Profile {
        default_action: String,
    }
    if json.len() > SECCOMP_BYTES_MAX {
        return Err(format!("a seccomp profile cannot exceed {} KiB", SECCOMP_BYTES_MAX >> 10));
    }
    let read: Profile = serde_json::from_str(json).map_err(|error| format!("invalid seccomp profile: {error}"))?;
    Ok(matches!(read.default_action.as_str(), "SCMP_ACT_ALLOW" | "SCMP_ACT_LOG"))
}

/// Returns the first requested permission that a machine does not grant.
///
/// `privileged` grants everything. An entry that ends in `*` matches by prefix. A writable bind mount implies the
/// read-only one.
pub fn unallowed<'a>(asks: &'a [String], allows: &[String]) -> Option<&'a str> {
    let allowed = |ask: &str| {
        allows.iter().any(|one| match one.strip_suffix('*') {
            _ if one == "privileged" => true,
            Some(beginning) => ask.starts_with(beginning),
            None => ask == one || ask.strip_suffix(":ro").is_some_and(|bind| bind == one),
        })
    };
    asks.iter().map(String::as_str).find(|ask| !allowed(ask))
}

/// Returns an error message unless the kernel parameter is namespaced, and so can be set per task.
pub fn sysctl_fault(name: &str) -> Option<String> {
    const OWN: [&str; 6] = [
        "kernel.msgmax",
        "kernel.msgmnb",
        "kernel.msgmni",
        "kernel.sem",
        "kernel.domainname",
        "kernel.shm_rmid_forced",
    ];
    let own =
        OWN.contains(&name) || ["kernel.shm", "fs.mqueue.", "net."].iter().any(|beginning| name.starts_with(beginning));
    let sound = name.len() <= 128 && !name.contains("..") && !name.contains(['/', '\0', ' ']) && !name.ends_with('.');
    (!own || !sound).then(|| {
        format!(
            "{name} affects the whole machine: a task can set only kernel.msg*, kernel.sem, kernel.shm*, fs.mqueue.* \
         and net.*"
        )
    })
}

/// Returns an error message unless `path` is a valid absolute path in a container.
pub fn path_fault(path: &str) -> Option<String> {
    let sound = path.starts_with('/')
        && path.len() <= VALUE_BYTES_MAX
        && !path.contains('\0')
        && !path.split('/').any(|part| part == "..");
    (!sound).then(|| format!("'{path}' must be an absolute path without '..'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_list_the_permissions_that_they_require() {
        let words = |list: &[&str]| list.iter().map(|word| word.to_string()).collect::<Vec<_>>();
        let asks = |change: fn(&mut Container)| {
            let mut container = Container::default();
            change(&mut container);
            container.asks()
        };
        assert!(asks(|_| {}).is_empty());
        assert!(asks(|c| c.cap_add = vec!["SYS_NICE".into()]).is_empty());
        assert_eq!(asks(|c| c.cap_add = vec!["NET_ADMIN".into()]), words(&["cap=NET_ADMIN"]));
        assert_eq!(asks(|c| c.cap_add = vec!["ALL".into(), "BPF".into()]), words(&["cap=*"]));
        assert_eq!(asks(|c| c.seccomp = Seccomp::Unconfined), words(&["seccomp=unconfined"]));
        let open = r#"{"defaultAction": "SCMP_ACT_ALLOW"}"#;
        let of = |json: &str| Seccomp::profile(json.into()).unwrap();
        let mut container = Container { seccomp: of(open), ..Container::default() };
        assert_eq!(container.asks(), words(&["seccomp=unconfined"]));
        container.seccomp = of(&open.replace("ALLOW", "ERRNO"));
        assert!(container.asks().is_empty() && container.fault().is_none());
        container.seccomp = Seccomp::Profile { json: open.into(), open: false };
        assert_eq!(container.fault().unwrap().0, "security_opt");

        for (ask, allows, refused) in [
            ("cap=BPF", &["cap=BPF"][..], false),
            ("cap=BPF", &["cap=*"], false),
            ("cap=*", &["cap=BPF"], true),
            ("device=/dev/dri/card0", &["device=/dev/dri/*"], false),
            ("device=/dev/kvm", &["device=/dev/dri/*", "cap=*"], true),
            ("seccomp=unconfined", &["privileged"], false),
            ("privileged", &["cap=*", "device=*"], true),
            ("privileged", &[], true),
            ("bind=/srv/a", &["bind=/srv/*"], false),
            ("bind=/srv/a:ro", &["bind=/srv/a"], false),
            ("bind=/srv/a", &["bind=/srv/a:ro"], true),
            ("bind=/etc", &["bind=/srv/*"], true),
        ] {
            assert_eq!(unallowed(&words(&[ask]), &words(allows)).is_some(), refused, "{ask} of {allows:?}");
        }
    }

    #[test]
    fn only_namespaced_sysctls_can_be_set() {
        for own in ["kernel.msgmax", "kernel.shmmax", "fs.mqueue.msg_max", "net.core.somaxconn"] {
            assert_eq!(sysctl_fault(own), None, "{own}");
        }
        for other in
            ["kernel.panic", "vm.swappiness", "net./etc/passwd", "net...x", "fs.mqueue.", "kernel.core_pattern"]
        {
            assert!(sysctl_fault(other).is_some(), "{other}");
        }
    }
}
