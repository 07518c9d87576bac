//! Deploys and probes `examples/web` for the demo, the benchmarks and the tests.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::exits::{PORT, listed};
use super::{Lab, Machine, Result, run, until};

/// The DNS name of the example service.
pub const WEB: &str = "web.shop.rialto.internal";
/// The replica count in the example's app file.
pub const REPLICAS: usize = 3;

/// The path of a file in `examples`.
pub fn example(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(path)
}

/// Recovery times after a machine failure, measured from the moment its link went down. Each is the slowest survivor's.
#[derive(Clone, Copy, Debug)]
pub struct Failover {
    /// The time until DNS no longer lists the failed machine's tasks.
    pub gone_from_dns: Duration,
    /// The time until all replicas resolve and respond again.
    pub answering: Duration,
}

impl Lab {
    /// Builds the image of `examples/web` and returns its directory.
    pub fn build_web(&self) -> Result<PathBuf> {
        let folder = self.folder().join("web-image");
        if !folder.exists() {
            run(example("web/build.sh").to_string_lossy().as_ref(), &[&folder])?;
        }
        Ok(folder)
    }

    /// Imports the image of `examples/web` at one machine.
    pub fn import_web(&self, at: usize) -> Result<()> {
        let folder = self.build_web()?;
        self.machine(at).done(&["image", "import", &folder.to_string_lossy()]).map(drop)
    }

    /// Deploys `examples/web` at one machine and returns the time until all replicas run.
    pub fn deploy_web(&self, at: usize) -> Result<Duration> {
        let file = example("web/compose.yaml");
        Ok(self.machine(at).done(&["deploy", "-f", &file.to_string_lossy()])?.took)
    }

    /// Kills the machine `victim`, then waits until `replicas` tasks of the service `name` respond at every machine in
    /// `survivors`.
    pub fn die_and_watch(
        &mut self,
        victim: usize,
        name: &str,
        replicas: usize,
        survivors: &[usize],
        limit: Duration,
    ) -> Result<Failover> {
        let rows = self.machine(survivors[0]).ps()?;
        let there = rows.iter().filter(|row| row.machine.as_deref() == Some(self.machine(victim).name()));
        let gone: Vec<IpAddr> = there.filter_map(|row| row.address.as_ref()?.parse().ok()).collect();
        let gone = &gone;
        let began = Instant::now();
        self.die(victim)?;
        let mut death = Failover { gone_from_dns: Duration::ZERO, answering: Duration::ZERO };
        let watched = std::thread::scope(|scope| {
            let watch = |survivor: usize| -> Result<(Duration, Duration)> {
                let machine = self.machine(survivor);
                let left = || limit.saturating_sub(began.elapsed());
                let what = format!("the failed machine to leave DNS at {}", machine.name());
                let is_gone = |address: &Ipv4Addr| gone.contains(&(*address).into());
                listed(machine, name, what, left(), |addresses| !addresses.iter().any(is_gone))?;
                let gone_from_dns = began.elapsed();
                let responds = |address: &Ipv4Addr| machine.fetch((*address, PORT).into(), "/").is_ok();
                let what = format!("{replicas} × {name} to respond at {}", machine.name());
                listed(machine, name, what, left(), |all| all.len() == replicas && all.iter().all(responds))?;
                let answering = began.elapsed();
                machine.serves(name, replicas, left())?;
                Ok((gone_from_dns, answering))
            };
            let watchers: Vec<_> = survivors.iter().map(|survivor| scope.spawn(move || watch(*survivor))).collect();
            watchers.into_iter().map(|watcher| watcher.join()).collect::<Vec<_>>()
        });
        for seen in watched {
            let (gone_from_dns, answering) = seen.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            death.gone_from_dns = death.gone_from_dns.max(gone_from_dns);
            death.answering = death.answering.max(answering);
        }
        Ok(death)
    }
}

impl Machine {
    /// Waits until this machine resolves `name` to exactly `replicas` addresses and each responds. Returns the
    /// responses.
    pub fn serves(&self, name: &str, replicas: usize, limit: Duration) -> Result<Vec<(SocketAddr, String)>> {
        let what = format!("{replicas} × {name} to respond at {}", self.name());
        let probe = || {
            let service = self.resolve(name).map_err(|error| error.to_string())?;
            if service.addresses.len() != replicas {
                return Err(format!("{} {:?}", service.status, service.addresses));
            }
            let fetch = |address: &SocketAddr| match self.fetch(*address, "/") {
                Ok(page) => Ok((*address, page.trim().to_owned())),
                Err(error) => Err(error.to_string()),
            };
            service.addresses.iter().map(fetch).collect()
        };
        Ok(until(&what, limit, probe)?.0)
    }
}
