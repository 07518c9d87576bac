//! Lab machines that run chosen binaries with the same addresses and resources on every host.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Binaries, Lab, Machine, until};
use serde_json::Value;

use crate::http::{elements, get};

/// The limit of every wait. It is generous because the tests share a loaded machine and measure no times.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// The address of the TCP API in the network namespace of each machine.
pub const API: &str = "127.0.0.1:7401";
/// The flags that enable the TLS API. Release 0a461c7 rejects them.
pub const TLS_FLAGS: [&str; 2] = ["--api-tls", "0.0.0.0:7443"];
/// The address of the etcd listener in the network namespace of each machine.
pub const ETCD: &str = "127.0.0.1:2379";

/// Returns the `rialtod` and `rialto` in `directory`.
pub fn binaries_in(directory: &Path) -> Result<Binaries> {
    let directory = std::path::absolute(directory)?;
    let binaries = Binaries { rialtod: directory.join("rialtod"), rialto: directory.join("rialto") };
    for program in [&binaries.rialtod, &binaries.rialto] {
        ensure!(program.is_file(), "{} does not exist; run scripts/build-release", program.display());
    }
    Ok(binaries)
}

/// Creates `count` machines without starting their peers.
///
/// The addresses are fixed because a recorded data directory holds the addresses of the other peers. Each lab has its own
/// network, so parallel tests do not collide.
pub fn machines(count: u8, binaries: &Binaries) -> Result<Lab> {
    let mut lab = Lab::bare(count.into())?;
    for index in 0..count {
        let machine = lab.machine_mut(index.into());
        machine.set_binaries(binaries.clone());
        machine.set_address(Ipv4Addr::new(192, 0, 2, index + 1))?;
        machine.set_flags(&["--cpus", "4", "--memory", "4g", "--disk", "10g", "--label", "zone=a"]);
        machine.set_flags(&["--resource", "licence=3", "--api", API, "--etcd", ETCD]);
    }
    Ok(lab)
}

/// Starts a new cluster on the first three machines.
pub fn bootstrap(lab: &mut Lab) -> Result<()> {
    lab.machine_mut(0).start(&[])?;
    let token = lab.machine(0).invite(&["--uses", "2"])?;
    for index in 1..3 {
        lab.machine_mut(index).start(&["--join", &token])?;
    }
    wait_until_formed(lab)
}

/// Waits until a spawned peer responds. It outlasts the lab's own limit, because opening data takes long on a loaded host.
pub fn wait_until_ready(machine: &mut Machine) -> Result<()> {
    let outcome = retry("a response from the peer", || match machine.ready() {
        Err(error) if machine.exit_code().is_none() => Err(error.into()),
        outcome => Ok(outcome),
    });
    outcome??;
    Ok(())
}

/// Waits until the first three peers see each other and all vote in the lock group.
pub fn wait_until_formed(lab: &Lab) -> Result<()> {
    for machine in &lab.machines()[..3] {
        machine.sees(3, TIMEOUT)?;
        wait_for(machine, "/v1/locks", |locks| locks["quorum"] == true && elements(&locks["voters"]).len() == 3)?;
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`TIMEOUT`].
pub fn retry<T>(goal: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Ok(until(goal, TIMEOUT, || attempt().map_err(|error| format!("{error:#}")))?.0)
}

/// Polls `GET path` until the response satisfies `is_ready`, and returns that response.
pub fn wait_for(machine: &Machine, path: &str, is_ready: impl Fn(&Value) -> bool) -> Result<Value> {
    retry(&format!("GET {path} at {}", machine.name()), || {
        let body = get(machine, path)?;
        ensure!(is_ready(&body), "{body}");
        Ok(body)
    })
}

/// Returns the host's time, in seconds since 1970.
pub fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_secs() as i64)
}
