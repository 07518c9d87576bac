//! `GET /v1/doctor`: checks the host and this peer for common problems.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Json;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::probe::how_to_enable;
use rialto_node_base::sys::process::mask;
use rialto_node_dns as dns;
use rialto_protocol::api::{Check, Doctor, Envelope};
use rialto_protocol::view::SubnetUsage;

use super::fitness::Fitness;
use crate::http::error::Problem;
use crate::http::membership;
use crate::{Api, Shared};

/// The paths and addresses of this peer that the doctor endpoint checks.
#[derive(Clone, Debug)]
pub struct LocalInfo {
    /// The data directory.
    pub data: PathBuf,
    /// The mesh's listen address.
    pub listen: SocketAddr,
    /// The configured DNS address, or `None` if DNS is disabled.
    pub dns_wanted: Option<SocketAddr>,
    /// The bound DNS address, or `None` if DNS is disabled or the bind failed.
    pub dns: Option<SocketAddr>,
}

/// Timeout for probing this peer's DNS server.
const DNS_TIMEOUT: Duration = Duration::from_millis(500);
/// Less free space than this in the data directory causes a warning.
const DISK_BYTES_LOW: u64 = 1 << 30;
/// The start of 2025, in Unix milliseconds. A clock that shows an earlier time is wrong.
const CLOCK_EARLIEST: u64 = 1_735_689_600_000;

pub async fn examine(api: Shared) -> Result<Json<Envelope<Doctor>>, Problem> {
    // The other checks would blame the network, or report that all is well.
    if let Some(notice) = membership::removal_notice(&api).await {
        return api.answer_with(Doctor { checks: vec![check("membership", Finding::Failed, notice)] }).await;
    }

    let data = api.here.data.clone();
    let local = spawn_blocking(move || vec![privileges(), kernel(), cgroups(), disk(&data)]);
    let mut checks = local.await.unwrap_or_default();
    let (me, listen) = (api.me.hex(), api.here.listen);
    let seen = api.handle.read(move |brain, now| {
        let machines = brain.view(now).machines();
        let row = machines.iter().find(|row| row.id == me).cloned();
        let down: Vec<String> = machines.into_iter().filter(|row| row.state == "down").map(|row| row.name).collect();
        (now.wall, row, down, brain.view(now).subnet_usage())
    });
    let (wall, row, down, usage) = seen.await.ok_or_else(Problem::going_down)?;
    checks.push(clock(wall));
    match row {
        Some(row) if row.state == "no-executor" => {
            let reason = row.reason.unwrap_or_else(|| "this machine cannot run tasks".into());
            checks.push(check("executor", Finding::Failed, reason));
        }
        Some(row) => checks.extend(fitness(&api, row.state).await?.checks()),
        None => checks.push(check("executor", Finding::Warning, "this machine has not finished starting")),
    }
    checks.push(match &down[..] {
        [] => check("peers", Finding::Ok, format!("listening on {listen}; no machine is down")),
        names => check(
            "peers",
            Finding::Warning,
            format!(
                "listening on {listen}; down: {}; if such a machine is on, run `rialto doctor` there",
                names.join(", ")
            ),
        ),
    });
    checks.extend(usage.map(subnets));
    if let Some(network) = &api.network {
        checks.extend(super::paths::checks::run(&api, network).await?);
    }
    checks.push(check_dns(&api).await);
    if api.read(|view| view.needs_restic()).await? {
        checks.push(match rialto_node_backups::restic::check_installation().await {
            Ok(text) => check("restic", Finding::Ok, text),
            Err(text) => check("restic", Finding::Failed, text),
        });
    }
    checks.extend(super::workers::summary());
    for warning in api.warnings.lock().expect("the lock is not poisoned").iter() {
        checks.push(check("warning", Finding::Warning, warning));
    }
    api.answer_with(Doctor { checks }).await
}

async fn fitness(api: &Shared, state: String) -> Result<Fitness, Problem> {
    // The brain has the results before this flag is set.
    let has_tried = api.has_tried.as_ref().map(|has_tried| *has_tried.borrow());
    let me = api.me;
    api.read(move |view| Fitness {
        state,
        has_tried,
        lacks: view.lacks(&me),
        lacks_copies: view.lacks_block_volumes(&me),
        host_network_cause: view.host_network_cause(&me),
    })
    .await
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding {
    Ok,
    Warning,
    Failed,
}

pub(super) fn check(name: &str, finding: Finding, text: impl Into<String>) -> Check {
    let result = match finding {
        Finding::Ok => "ok",
        Finding::Warning => "warning",
        Finding::Failed => "failed",
    };
    Check { name: name.into(), result: result.into(), text: text.into() }
}

fn privileges() -> Check {
    if !nix::unistd::geteuid().is_root() {
        return check(
            "rights",
            Finding::Failed,
            "not root: this peer can join and serve the API, but cannot run containers; start rialtod as root",
        );
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = mask(&status, "CapEff").unwrap_or_default();
    // Bit numbers are from capabilities(7). Mounts and namespaces require `CAP_SYS_ADMIN`.
    let missing: Vec<&str> = [("CAP_SYS_ADMIN", 21), ("CAP_NET_ADMIN", 12), ("CAP_SYS_RESOURCE", 24)]
        .into_iter()
        .filter(|(_, bit)| effective >> bit & 1 == 0)
        .map(|(name, _)| name)
        .collect();
    match &missing[..] {
        [] => check("rights", Finding::Ok, "root, with all required capabilities"),
        missing if missing.contains(&"CAP_SYS_ADMIN") => {
            check("rights", Finding::Failed, format!("root without {}; grant that to rialtod", missing.join(", ")))
        }
        missing => check("rights", Finding::Warning, format!("root without {}", missing.join(", "))),
    }
}

fn kernel() -> Check {
    match rialto_node_base::sys::kernel::check_kernel() {
        Ok(text) => check("kernel", Finding::Ok, text),
        Err(text) => check("kernel", Finding::Failed, text),
    }
}

/// Checks for the three cgroup controllers that limit tasks, on cgroup v2 or v1.
fn cgroups() -> Check {
    let v2 = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    let hierarchies = Hierarchies::find().ok();
    let is_missing = |name: &&str| hierarchies.as_ref().and_then(|found| found.of(name)).is_none();
    let missing: Vec<&str> = ["memory", "cpu", "pids"].into_iter().filter(is_missing).collect();
    let version = if v2.trim().is_empty() { "v1" } else { "v2" };
    if missing.is_empty() {
        check("cgroups", Finding::Ok, format!("cpu, memory and pids controllers on cgroup {version}"))
    } else {
        check(
            "cgroups",
            Finding::Failed,
            format!("missing cgroup controllers: {}; {}", missing.join(", "), how_to_enable(missing[0])),
        )
    }
}

fn disk(data: &Path) -> Check {
    match nix::sys::statvfs::statvfs(data) {
        Ok(stat) => {
            let free = stat.blocks_available() * stat.fragment_size();
            let finding = if free < DISK_BYTES_LOW { Finding::Warning } else { Finding::Ok };
            check("disk", finding, format!("{} MiB free in {}", free >> 20, data.display()))
        }
        Err(error) => check("disk", Finding::Failed, format!("cannot read {}: {error}", data.display())),
    }
}

/// Checks that the clock is plausible and that the kernel reports it as synchronized.
fn clock(wall: u64) -> Check {
    if wall < CLOCK_EARLIEST {
        return check("clock", Finding::Failed, "the clock is years behind; set it, and run an NTP client");
    }
    // SAFETY: an all-zero `timex` requests no change, and the kernel only fills it in.
    let state = unsafe {
        let mut timex: nix::libc::timex = std::mem::zeroed();
        nix::libc::adjtimex(&mut timex)
    };
    match state {
        nix::libc::TIME_ERROR => check("clock", Finding::Warning, "the clock is not synchronized; run an NTP client"),
        state if state < 0 => {
            check("clock", Finding::Warning, "cannot read the clock's synchronization status from the kernel")
        }
        _ => check("clock", Finding::Ok, "the clock is synchronized"),
    }
}

fn subnets(usage: SubnetUsage) -> Check {
    match usage.warning {
        Some(warning) => check("subnets", Finding::Warning, format!("{}; {warning}", usage.summary)),
        None => check("subnets", Finding::Ok, usage.summary),
    }
}

async fn check_dns(api: &Api) -> Check {
    let address = match (api.here.dns, api.here.dns_wanted) {
        (Some(address), _) => address,
        (None, None) => return check("dns", Finding::Ok, "disabled by --dns none"),
        (None, Some(wanted)) => {
            let text = format!(
                "not running: cannot bind {wanted}; free the address and restart the peer, or choose another \
                     with --dns"
            );
            return check("dns", Finding::Failed, text);
        }
    };
    const CURE: &str = "let the firewall admit that address, or choose another with --dns";
    match tokio::time::timeout(DNS_TIMEOUT, dns::probe(address)).await {
        Ok(Ok(())) => check("dns", Finding::Ok, format!("responding on {address}")),
        Ok(Err(error)) => check("dns", Finding::Failed, format!("query to {address} failed: {error}; {CURE}")),
        Err(_) => check("dns", Finding::Failed, format!("query to {address} timed out; {CURE}")),
    }
}
