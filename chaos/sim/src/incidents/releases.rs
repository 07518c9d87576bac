//! The app of an incident, its policies, and its good and bad releases.
//!
//! | Service | Role |
//! |---|---|
//! | `web` | The server. Every release changes it, and it has the drawn policies. |
//! | `db` | A dependency that must be healthy |
//! | `migrate` | A job that must succeed before `web` starts |
//! | `report` | A job that nothing depends on |
//! | `cache` | A bystander that no release changes |

use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::{
    AppSpec, Condition, FailureAction, Pace, PortSpec, Restart, Sequence, ServiceSpec, TaskSpec,
};

use crate::preparation::MISSING_IMAGE;
use crate::rng::SimRng;
use crate::test_cluster::service;

pub(super) const APP: &str = "shop";
pub(super) const WEB: &str = "web";
/// The variable that tells the releases of a service apart.
pub(super) const VERSION: &str = "VERSION";
/// The monitoring period of an `update_config`, in ms. A release that crashes later does so within it.
pub(super) const MONITOR_MS: u64 = 4_000;
/// The progress deadline of every service, in ms. It is short, so that a release that hangs fails within the run.
pub(super) const DEADLINE_MS: u64 = 40_000;

/// The first step of an incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    Good,
    Crashes,
    CrashesLater,
    NeverHealthy,
    OtherPort,
    OnlyLoopback,
    MigrationFails,
    MigrationHangs,
    /// It renames a dependency, and its server crashes.
    DependencyRenamed,
    DependencySick,
    ImageMissing,
}

impl Release {
    pub const ALL: [Release; 11] = [
        Release::Good,
        Release::Crashes,
        Release::CrashesLater,
        Release::NeverHealthy,
        Release::OtherPort,
        Release::OnlyLoopback,
        Release::MigrationFails,
        Release::MigrationHangs,
        Release::DependencyRenamed,
        Release::DependencySick,
        Release::ImageMissing,
    ];

    /// Whether a dependency keeps the new server from starting.
    pub(super) fn blocks_server(self) -> bool {
        matches!(self, Release::MigrationFails | Release::MigrationHangs | Release::DependencySick)
    }
}

/// The options that stay the same in all releases of one incident.
#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub replicas: u32,
    pub update: Option<Pace>,
    restart: Restart,
    has_health_check: bool,
    /// Whether the app has a `db` and a `migrate`, even if the release does not need them.
    has_dependencies: bool,
    has_report: bool,
}

impl Policy {
    pub fn draw(rng: &mut SimRng, release: Release) -> Self {
        let order = one_of(rng, [Sequence::StopFirst, Sequence::StartFirst]);
        let failure_action = one_of(rng, [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback]);
        let pace = Pace { order, failure_action, monitor_ms: MONITOR_MS, ..Pace::default() };

        Self {
            replicas: one_of(rng, [1, 3]),
            update: rng.chance(0.75).then_some(pace),
            restart: one_of(rng, [Restart::Always, Restart::UnlessStopped, Restart::OnFailure, Restart::No]),
            has_health_check: rng.chance(0.5),
            has_dependencies: rng.chance(0.3) || release.blocks_server() || release == Release::DependencyRenamed,
            has_report: rng.chance(0.3),
        }
    }

    /// The update settings of `web`, with the defaults of a service that has none.
    pub fn pace(&self) -> Pace {
        self.update.clone().unwrap_or_else(Pace::unsaid)
    }

    /// The app as a release defines it. `version` must differ from that of every other release.
    pub fn app(&self, release: Release, version: u32) -> AppSpec {
        let mut web = self.server(release, version);
        let mut services = vec![("cache", versioned(0))];

        if self.has_dependencies {
            let db_name = if release == Release::DependencyRenamed { "database" } else { "db" };
            web.depends_on.insert(db_name.into(), Condition::ServiceHealthy);
            web.depends_on.insert("migrate".into(), Condition::ServiceCompletedSuccessfully);
            services.push((db_name, database(release, version)));
            services.push(("migrate", migration(release, version)));
        }
        if self.has_report {
            services.push(("report", job(version, &["sleep", "8000"])));
        }
        services.push((WEB, web));

        let services = services.into_iter().map(|(name, service)| (name.to_string(), service)).collect();
        AppSpec { services, single_run: false }
    }

    fn server(&self, release: Release, version: u32) -> ServiceSpec {
        let mut web = versioned(version);
        web.replicas = self.replicas;
        web.restart = self.restart;
        web.rollout.update.clone_from(&self.update);
        // The port makes it a server under every restart policy.
        web.ports = vec![PortSpec { container: 8080, protocol: "tcp".into(), ..PortSpec::default() }];
        if self.has_health_check {
            web.container.health = Some(health_check("fit"));
        }

        match release {
            Release::Crashes | Release::DependencyRenamed => web.command = words(&["fail", "3"]),
            Release::CrashesLater => web.command = words(&["fail-after", "2500"]),
            Release::NeverHealthy => web.container.health = Some(health_check("unfit")),
            Release::OtherPort => web.command = words(&["unreachable"]),
            Release::OnlyLoopback => web.command = words(&["unreachable", "loopback"]),
            Release::ImageMissing => web.image = MISSING_IMAGE.into(),
            Release::Good | Release::MigrationFails | Release::MigrationHangs | Release::DependencySick => {}
        }
        web
    }
}

/// Whether a task is a server that works for as long as it is left alone. This reads the task itself and not its
/// version, because a partition can mix the fields of two releases.
pub(super) fn is_sound_server(spec: &TaskSpec) -> bool {
    let is_job = matches!(spec.task.service.as_str(), "migrate" | "report");
    let is_unfit = spec.container.health.as_ref().is_some_and(|check| check.test == health_check("unfit").test);
    !is_job && !is_unfit && spec.command == ["forever"]
}

fn database(release: Release, version: u32) -> ServiceSpec {
    let is_sick = release == Release::DependencySick;
    let mut db = versioned(if is_sick { version } else { 0 });
    db.container.health = Some(health_check(if is_sick { "unfit" } else { "fit" }));
    db
}

fn migration(release: Release, version: u32) -> ServiceSpec {
    match release {
        Release::MigrationFails => job(version, &["fail-after", "500"]),
        Release::MigrationHangs => job(version, &["forever"]),
        _ => job(version, &["sleep", "500"]),
    }
}

fn job(version: u32, command: &[&str]) -> ServiceSpec {
    ServiceSpec { restart: Restart::No, command: words(command), ..versioned(version) }
}

fn versioned(version: u32) -> ServiceSpec {
    let mut spec = service(1, 10);
    spec.environment.insert(VERSION.into(), version.to_string());
    spec.rollout.progress_deadline_ms = Some(DEADLINE_MS);
    spec
}

/// A check of the simulated executor that gives its verdict after 600 ms.
fn health_check(verdict: &str) -> HealthCheck {
    HealthCheck { test: Some(HealthTest::Command(words(&[verdict, "600"]))), ..HealthCheck::default() }
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

pub(super) fn one_of<T: Copy, const N: usize>(rng: &mut SimRng, choices: [T; N]) -> T {
    choices[rng.below(N as u64) as usize]
}
