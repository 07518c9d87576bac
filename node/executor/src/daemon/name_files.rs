//! Writes the files `hostname`, `hosts` and `resolv.conf` that a task sees in `/etc`.
//!
//! A task on the host network uses the host's name servers, which do not know the cluster. Its `hosts` therefore lists
//! the other tasks of its app, and is updated while the task runs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rialto_data::base::ids::ClaimId;
use rialto_data::model::attachment::HOST_GATEWAY;
use rialto_data::model::host_namespace::HostNamespace;
use rialto_data::model::names::{host_name, is_host_name};
use rialto_data::model::{Subnet, TaskSpec};
use rialto_node_task::dir::Plan;
use rialto_node_task::mounts::NAME_FILES;
use tracing::warn;

use super::sessions::Sessions;
use crate::daemon::supervisor::Supervisor;

/// The files' directory within the task's.
const DIRECTORY: &str = "names";
/// The line of `hosts` after which the tasks of the app follow.
const SIBLINGS: &str = "# The tasks of this app\n";
/// The line that ends them. The task may append its own.
const SIBLINGS_END: &str = "# End of the tasks of this app\n";
/// The largest file that the daemon reads back, because a task can write to it.
const FILE_BYTES_MAX: u64 = 4 << 20;
const LOCALHOST: &str = "127.0.0.1 localhost\n::1 localhost ip6-localhost\n";
/// The maximum length of the `search` line, in bytes. musl ignores a longer one.
const SEARCH_BYTES_MAX: usize = 254;

/// The end of `hosts` for each task on the host network.
#[derive(Default)]
pub(super) struct Siblings(Mutex<BTreeMap<ClaimId, Arc<str>>>);

impl Siblings {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ClaimId, Arc<str>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sessions {
    /// Sets the lines that end the `hosts` of each task on the host network, running or about to start. It blocks.
    #[doc(hidden)]
    pub fn set_siblings(&self, lines: BTreeMap<ClaimId, Arc<str>>) {
        let mut held = self.0.siblings.lock();
        for (claim, text) in lines.iter().filter(|(claim, text)| held.get(*claim) != Some(*text)) {
            match replace_siblings(&self.0.dir(*claim).path().join(DIRECTORY).join("hosts"), text) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    warn!(%claim, %error, "cannot update the task's /etc/hosts");
                }
                _ => {}
            }
        }
        *held = lines;
    }
}

impl Supervisor {
    /// Writes a new task's files, and adds them and its host name to its plan.
    pub(super) fn add_names(&self, claim: ClaimId, spec: &TaskSpec, plan: &mut Plan) -> io::Result<()> {
        let (names, options) = (self.dir(claim).path().join(DIRECTORY), &spec.container.network);
        fs::create_dir_all(&names)?;
        plan.names = Some(names.clone());
        // The lock keeps an update from being lost between the read of the lines and the write of the file.
        let siblings = self.siblings.lock();
        if let Some(owner) = spec.network_of {
            return copy_names(self.dir(owner).read_plan()?, &names, plan);
        }
        let machine = spec.environment.get("RIALTO_MACHINE").map_or("", String::as_str);
        let has_host_uts = spec.container.host_namespaces.contains(&HostNamespace::Uts);
        plan.hostname = match has_host_uts {
            true => rialto_node_base::host::host_name(),
            false => host_name(options.hostname.as_deref(), &spec.task, machine),
        };
        plan.host_network = spec.address.is_none() && !options.disabled;
        if let Some(domain) = options.domainname.as_ref().filter(|_| plan.remap.is_none() && !has_host_uts) {
            plan.container.sysctls.entry("kernel.domainname".into()).or_insert_with(|| domain.clone());
        }
        let of_host =
            |name: &str| fs::read(plan.etc.join(name)).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (own, resolver) = (own_hosts(spec, &plan.hostname), of_host("resolv.conf").unwrap_or_default());
        let hosts = match plan.host_network {
            true => {
                let others = siblings.get(&claim).map_or("", |lines| &**lines);
                let host = of_host("hosts").ok().filter(|text| !text.is_empty()).unwrap_or_else(|| LOCALHOST.into());
                format!("{host}\n{own}{SIBLINGS}{others}{SIBLINGS_END}")
            }
            false => format!("{LOCALHOST}{own}"),
        };
        fs::write(names.join("hosts"), hosts)?;
        fs::write(names.join("hostname"), format!("{}\n", plan.hostname))?;
        fs::write(names.join("resolv.conf"), resolv_conf(spec, &resolver))
    }
}

/// Gives a task the names of the task whose network it joins, as Docker does.
fn copy_names(owner: Plan, to: &Path, plan: &mut Plan) -> io::Result<()> {
    plan.host_network = owner.uses_host_network();
    let from: PathBuf = owner.names.unwrap_or(owner.etc);
    fs::write(to.join("hostname"), format!("{}\n", owner.hostname))?;
    for name in NAME_FILES.into_iter().filter(|name| *name != "hostname") {
        fs::write(to.join(name), read_back(&from.join(name))?)?;
    }
    plan.hostname = owner.hostname;
    Ok(())
}

/// The lines of `hosts` for `extra_hosts` and for the task itself.
fn own_hosts(spec: &TaskSpec, hostname: &str) -> String {
    let options = &spec.container.network;
    let gateway = spec.address.map_or(Ipv4Addr::LOCALHOST, |address| Subnet::of(address).gateway()).to_string();
    let extra = options.extra_hosts.iter().map(|host| {
        let address = if host.address == HOST_GATEWAY { &gateway } else { &host.address };
        format!("{address} {}\n", host.name)
    });
    let given = spec.environment.get("RIALTO_ADDRESS").and_then(|address| address.parse().ok());
    let address: std::net::IpAddr = spec.address.map(Into::into).or(given).unwrap_or(Ipv4Addr::LOCALHOST.into());
    let names = match (&options.domainname, hostname.split_once('.')) {
        (Some(domain), _) => format!("{hostname}.{domain} {hostname}"),
        (None, Some((short, _))) => format!("{hostname} {short}"),
        (None, None) => hostname.into(),
    };
    extra.chain([format!("{address} {names}\n")]).collect()
}

/// Builds a task's `resolv.conf` from the host's. With its own address, a task asks its machine's DNS server, and
/// searches its app and the zone before any other domain.
fn resolv_conf(spec: &TaskSpec, of_host: &str) -> String {
    let options = &spec.container.network;
    let domains = options.dns_search.clone().unwrap_or_else(|| search_domains(of_host));
    let mut text = match spec.address {
        _ if options.disabled => String::new(),
        Some(address) => {
            let app = spec.container.base_service().map_or(&spec.task.app.name, |base| &base.app);
            let own = [format!("{app}.rialto.internal"), "rialto.internal".into()];
            let search = search_line(own.iter().chain(domains.iter().filter(|domain| !own.contains(domain))));

            // The machine's trust in its servers does not extend to those of the service.
            let is_inherited = |option: &&str| *option == "edns0" || *option == "trust-ad" && options.dns.is_empty();
            let inherited: String = options_in(of_host).filter(is_inherited).flat_map(|option| [" ", option]).collect();
            format!("nameserver {}\n{search}options timeout:3{inherited}\n", Subnet::of(address).gateway())
        }
        None => {
            let is_replaced = |line: &str| {
                options.dns_search.is_some() && domains_in(line).is_some()
                    || !options.dns.is_empty() && line.trim_start().starts_with("nameserver")
            };
            let mut text: String = options.dns.iter().map(|server| format!("nameserver {server}\n")).collect();
            text.extend(of_host.trim_end().lines().filter(|line| !is_replaced(line)).flat_map(|line| [line, "\n"]));
            if options.dns_search.is_some() {
                text += &search_line(domains.iter());
            }
            text
        }
    };
    if !options.dns_options.is_empty() {
        text += &format!("options {}\n", options.dns_options.join(" "));
    }
    text
}

/// The search domains of a `resolv.conf`. The last `search` or `domain` line counts.
fn search_domains(text: &str) -> Vec<String> {
    let words = text.lines().rev().find_map(domains_in).into_iter().flatten();
    words.map(|word| word.trim_end_matches('.')).filter(|domain| is_host_name(domain)).map(Into::into).collect()
}

fn options_in(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().filter_map(|line| line.split(['#', ';']).next()?.trim_start().strip_prefix("options"));
    lines.flat_map(str::split_whitespace)
}

fn domains_in(line: &str) -> Option<impl Iterator<Item = &str>> {
    let mut words = line.split(['#', ';']).next()?.split_whitespace();
    matches!(words.next()?, "search" | "domain").then_some(words)
}

/// A `search` line with as many of the domains as fit. It is empty without domains.
fn search_line<'a>(domains: impl Iterator<Item = &'a String>) -> String {
    let mut line = String::from("search");
    for domain in domains {
        if line.len() + 1 + domain.len() <= SEARCH_BYTES_MAX {
            line.extend([" ", domain.as_str()]);
        }
    }
    if line.contains(' ') { line + "\n" } else { String::new() }
}

/// Reads a file that a task may have changed.
fn read_back(path: &Path) -> io::Result<String> {
    let text = io::read_to_string(open(path, false)?.take(FILE_BYTES_MAX + 1))?;
    if text.len() as u64 > FILE_BYTES_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(text) }
}

/// Opens a file without waiting for a lease that the task holds on it.
fn open(path: &Path, writes: bool) -> io::Result<File> {
    File::options().read(true).write(writes).custom_flags(nix::libc::O_NONBLOCK).open(path)
}

/// Replaces the siblings in a `hosts` file in place, because the container has the file itself mounted.
fn replace_siblings(path: &Path, lines: &str) -> io::Result<()> {
    let before = read_back(path)?;
    let Some(start) = before.rfind(SIBLINGS).map(|at| at + SIBLINGS.len()) else { return Ok(()) };
    let end = before[start..].find(SIBLINGS_END).map_or(before.len(), |length| start + length);
    // Blank lines cover the old entries, so that a reader never sees a part of one.
    let padding = "\n".repeat((end - start).saturating_sub(lines.len()));
    open(path, true)?.write_all_at(format!("{lines}{padding}{}", &before[end..]).as_bytes(), start as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(settings: &str, address: Option<Ipv4Addr>) -> TaskSpec {
        let text = format!("services: {{web: {{image: a, {settings}}}}}");
        let service = rialto_compose::parse(&text, "compose.yaml").unwrap().spec.services.remove("web");
        let mut spec = TaskSpec { container: service.unwrap().container, address, ..TaskSpec::default() };
        spec.task.app.name = "shop".into();
        spec
    }

    #[test]
    fn a_task_searches_the_domains_of_its_machine_unless_it_names_its_own() {
        let of_host = "domain old.test\nnameserver 192.0.2.1\nsearch corp.test. eu.corp.test . # a comment\n";
        let address = Some(Ipv4Addr::new(10, 208, 4, 2));
        let own = "nameserver 10.208.4.1\nsearch shop.rialto.internal rialto.internal";
        for (settings, address, expected) in [
            ("", address, format!("{own} corp.test eu.corp.test\noptions timeout:3\n")),
            (
                "dns_search: a.test, dns_opt: [rotate]",
                address,
                format!("{own} a.test\noptions timeout:3\noptions rotate\n"),
            ),
            ("dns_search: .", address, format!("{own}\noptions timeout:3\n")),
            ("", None, of_host.to_string()),
            ("dns_search: [a.test]", None, "nameserver 192.0.2.1\nsearch a.test\n".to_string()),
            ("dns: 192.0.2.9, dns_search: .", None, "nameserver 192.0.2.9\n".to_string()),
            ("network_mode: none", None, String::new()),
        ] {
            assert_eq!(resolv_conf(&spec(settings, address), of_host), expected, "{settings}");
        }
        let validating = "nameserver 127.0.0.53\noptions edns0 trust-ad ndots:5\n";
        assert!(resolv_conf(&spec("", address), validating).ends_with("options timeout:3 edns0 trust-ad\n"));
        assert_eq!(
            resolv_conf(&spec("dns: 192.0.2.9", address), validating),
            format!("{own}\noptions timeout:3 edns0\n")
        );

        let many = format!("search {}\n", ["a-rather-long-name.example.test"; 20].join(" "));
        assert!(resolv_conf(&spec("", address), &many).lines().all(|line| line.len() <= SEARCH_BYTES_MAX));
    }

    #[test]
    fn an_update_of_the_siblings_keeps_the_lines_of_the_task_and_refuses_a_huge_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        fs::write(&path, format!("{SIBLINGS}{SIBLINGS_END}192.0.2.9 own\n")).unwrap();
        for lines in ["192.0.2.1 web-1\n192.0.2.22 web-2\n", "192.0.2.3 web-1\n"] {
            replace_siblings(&path, lines).unwrap();
            let text = fs::read_to_string(&path).unwrap();
            let entries: String = text.split_inclusive('\n').filter(|line| line.starts_with('1')).collect();
            assert_eq!(entries, format!("{lines}192.0.2.9 own\n"));
        }
        open(&path, true).unwrap().set_len(1 << 36).unwrap();
        assert_eq!(replace_siblings(&path, "").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn an_update_of_the_siblings_keeps_the_start_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, start) = (dir.path().join("hosts"), format!("{LOCALHOST}{SIBLINGS}"));
        fs::write(&path, &start).unwrap();
        for lines in ["192.0.2.1 web-1\n192.0.2.22 web-2\n", "192.0.2.3 web-1\n"] {
            replace_siblings(&path, lines).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap().trim_end(), format!("{start}{lines}").trim_end());
        }
    }
}
