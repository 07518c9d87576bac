//! Chooses the architecture of a build, and defines its task.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::constraint::{ARCHITECTURE, BUILDAH, Constraint, VALUES_MAX, oci_architecture, unmet};
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::model::{AppSpec, Executor, Machine, OnLost, Resources, Restart, ServiceSpec};
use rialto_protocol::view::View;

use crate::BuildRequest;
use crate::buildah::Version;

/// The name of the only service of a build's app.
pub const SERVICE: &str = "build";
const RESERVED_CPU_MILLIS: u64 = 250;
const RESERVED_BYTES: u64 = 256 << 20;
/// The time after its deadline at which a machine ends a build by itself, in ms. The peer that waits may have failed.
const LATE_MS: u64 = 120_000;

fn architecture_of(machine: &Machine) -> Option<&str> {
    let label = machine.labels.get(ARCHITECTURE).filter(|_| !matches!(machine.executor, Executor::None(_)))?;
    Some(oci_architecture(label))
}

/// What a machine lacks for any build, as words that follow its name.
fn lack(view: View<'_>, peer: &PeerId) -> Option<String> {
    let mut service = ServiceSpec::default();
    let mut options = service.container.options().clone();
    options.build = true;
    service.container.set_options(options);
    view.lack_for(peer, &service)
}

/// The most common architecture among the machines on which the service may run, or else among all. It is an error if
/// no machine of that architecture can build.
pub fn architecture(view: View<'_>, request: &BuildRequest) -> Result<String, String> {
    let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (_, machine, _) in view.open_machines() {
        let Some(architecture) = architecture_of(machine) else { continue };
        let count = counts.entry(architecture).or_default();
        count.0 += usize::from(unmet(&request.constraints, &machine.name, &machine.labels).is_none());
        count.1 += 1;
    }
    counts.retain(|name, _| request.architectures.is_empty() || request.architectures.iter().any(|one| one == name));
    let most = counts.into_iter().min_by_key(|(_, count)| Reverse(*count));
    let (architecture, _) = most.ok_or_else(|| match request.architectures.first() {
        Some(wanted) => format!("no machine of the architecture {wanted} is up"),
        None => "no machine that runs containers is up".into(),
    })?;

    // The service needs this architecture, so a fit machine of another one does not help.
    let builders = view.open_machines().filter(|(_, machine, _)| architecture_of(machine) == Some(architecture));
    let lacks: Option<Vec<String>> =
        builders.map(|(peer, machine, _)| Some(format!("{} {}", machine.name, lack(view, &peer)?))).collect();
    match lacks.and_then(|lacks| lacks.into_iter().next()) {
        Some(lack) => Err(format!("no machine of the architecture {architecture} can build images: {lack}")),
        None => Ok(architecture.into()),
    }
}

/// The peer that fetches the base images and stores the result. A peer stores only images that it can run.
pub fn storing_peer(view: View<'_>, me: PeerId, architecture: &str) -> Option<PeerId> {
    let able = view.open_machines().filter(|(_, machine, _)| architecture_of(machine) == Some(architecture));
    able.map(|(peer, ..)| peer).min_by_key(|peer| *peer != me)
}

/// How well a machine's builder suits a build, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Missing,
    Older(Version),
    /// An older peer reports no version.
    Unknown,
    Sufficient,
}

/// The attempts to find a machine for one build.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Search {
    /// The machines on which the build was lost or could not start.
    pub failed: Vec<String>,
    /// Whether the preferred machine has not taken the task, so that all machines bid.
    pub is_open: bool,
    /// The oldest buildah that meets all needs of the Dockerfile. It is `None` if the build brings its own builder.
    pub oldest: Option<Version>,
}

impl Search {
    /// A label may be out of date, so it only ranks the machines. The build's task checks its builder.
    fn fit(&self, machine: &Machine) -> Fit {
        self.fit_of_label(machine.labels.get(BUILDAH).map(String::as_str))
    }

    fn fit_of_label(&self, label: Option<&str>) -> Fit {
        let Some(oldest) = self.oldest else { return Fit::Sufficient };
        match label.map(Version::parse) {
            // If any version will do, a build stays with its cache during an upgrade.
            None if oldest == Version::default() => Fit::Sufficient,
            None => Fit::Unknown,
            Some(None) => Fit::Missing,
            Some(Some(version)) if version < oldest => Fit::Older(version),
            Some(Some(_)) => Fit::Sufficient,
        }
    }

    /// Whether a machine other than `tried` remains whose builder may meet all needs.
    pub fn has_alternative(&self, view: View<'_>, architecture: &str, tried: &str) -> bool {
        self.oldest.is_some()
            && view.open_machines().any(|(peer, machine, _)| {
                let is_untried = machine.name != tried && !self.failed.contains(&machine.name);
                let can_build = architecture_of(machine) == Some(architecture) && lack(view, &peer).is_none();
                is_untried && can_build && self.fit(machine) >= Fit::Unknown
            })
    }

    /// The constraints of the next attempt. They prefer the same machine for each build of an image, because that one
    /// has its cache. Only the most suitable builders count. Failed machines are tried again only if there is no other.
    pub fn constraints(&self, view: View<'_>, repository: &str, architecture: &str) -> Vec<Constraint> {
        let mut all =
            vec![Constraint { label: Some(ARCHITECTURE.into()), equal: true, values: vec![architecture.into()] }];
        let mut machines = Vec::from_iter(view.open_machines());
        machines.retain(|(_, one, _)| architecture_of(one) == Some(architecture) && !self.failed.contains(&one.name));
        machines.retain(|(peer, ..)| lack(view, peer).is_none());
        if !machines.is_empty() && !self.failed.is_empty() {
            all.push(Constraint { label: None, equal: false, values: self.failed.clone() });
        }

        let best = machines.iter().map(|(_, machine, _)| self.fit(machine)).max();
        let worse = machines.iter().filter(|(_, machine, _)| Some(self.fit(machine)) < best);
        let labels: BTreeSet<&String> = worse.filter_map(|(_, machine, _)| machine.labels.get(BUILDAH)).collect();
        if !labels.is_empty() {
            let values = labels.into_iter().take(VALUES_MAX).cloned().collect();
            all.push(Constraint { label: Some(BUILDAH.into()), equal: false, values });
        }
        machines.retain(|(_, machine, _)| Some(self.fit(machine)) == best);

        machines.retain(|(_, machine, used)| {
            let fits = |(name, amount)| used.get(name) + amount <= machine.capacity.get(name);
            !self.is_open && [(CPU_MILLIS, RESERVED_CPU_MILLIS), (MEMORY_BYTES, RESERVED_BYTES)].into_iter().all(fits)
        });
        let rank = |name: &String| *blake3::hash(format!("{repository} {name}").as_bytes()).as_bytes();
        let preferred = machines.into_iter().map(|(_, machine, _)| machine.name.clone()).max_by_key(rank);
        all.extend(preferred.map(|name| Constraint { label: None, equal: true, values: vec![name] }));
        all
    }
}

/// The app of a build. `command` only waits for its input to end. Its cache is at `/cache`.
pub fn task(request: &BuildRequest, command: Vec<String>, constraints: Vec<Constraint>) -> AppSpec {
    let settings = &request.settings;
    let mut service = ServiceSpec {
        image: settings.builder.clone().unwrap_or_else(|| "host".into()),
        replicas: 1,
        restart: Restart::No,
        on_lost: OnLost::Retry(0),
        reservations: Resources::of(RESERVED_CPU_MILLIS, RESERVED_BYTES.min(settings.memory_bytes)),
        constraints,
        stop_grace_ms: Some(1_000),
        command,
        ..ServiceSpec::default()
    };
    service.limits.set(MEMORY_BYTES, settings.memory_bytes);
    service.batch.deadline_ms = Some(settings.deadline_ms + LATE_MS);
    let container = &mut service.container;
    container.entrypoint = Some(Vec::new());
    container.user = Some("0:0".into());
    container.stdin_open = true;
    container.stdin_once = true;
    let mut options = container.options().clone();
    options.build = true;
    let cache = options.cache.get_or_insert_default();
    cache.path = "/cache".into();
    cache.key = format!("build {}", blake3::hash(request.cache_name().as_bytes()).to_hex());
    container.set_options(options);
    AppSpec { services: [(SERVICE.into(), service)].into(), single_run: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_without_a_report_ranks_between_the_old_builders_and_the_sufficient_ones() {
        let fits = |oldest| {
            let search = Search { oldest, ..Search::default() };
            [Some("none"), Some("1.28.2"), Some("1.33.7"), None, Some("1.39.3")].map(|label| search.fit_of_label(label))
        };
        assert!(fits(Version::parse("1.39")).is_sorted_by(|worse, better| worse < better));

        let [missing, others @ ..] = fits(Some(Version::default()));
        assert_eq!((missing, others), (Fit::Missing, [Fit::Sufficient; 4]));
        assert_eq!(fits(None), [Fit::Sufficient; 5]);
    }
}
