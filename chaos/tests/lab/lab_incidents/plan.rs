//! The app and the incidents of a seed, as a pure function of it.

use rialto_sim::rng::SimRng;

use super::PEERS;

const GOOD_RELEASE_CHANCE: f64 = 0.3;

/// What is wrong with a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    Crash,
    /// The server answers for two seconds.
    LateCrash,
    Unhealthy,
    OtherPort,
    Loopback,
    MissingImage,
    /// The server crashes, and the worker on which its earlier version depends has a new name.
    RenamedDependency,
    /// The worker crashes after two seconds. The server stays as it is.
    WorkerCrash,
    FailingMigration,
    HangingMigration,
}

impl Flaw {
    const ALL: [Self; 10] = [
        Self::Crash,
        Self::LateCrash,
        Self::Unhealthy,
        Self::OtherPort,
        Self::Loopback,
        Self::MissingImage,
        Self::RenamedDependency,
        Self::WorkerCrash,
        Self::FailingMigration,
        Self::HangingMigration,
    ];
}

/// What the operator does after a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    RestartApp,
    RestartService,
    RestartTask,
    RollBackApp,
    RollBackService,
    Scale,
    StopAndStart,
    PauseAndResume,
    Drain,
    /// Deploys the same file again.
    Repeat,
    /// Deploys a good release while the first command still waits.
    Overtake,
    /// Powers off the steward's machine, and asks another peer for the release's result.
    LoseSteward,
}

/// The steps of one seed. No incident can follow the loss of a machine.
const STEPS: [[Step; 2]; 6] = [
    [Step::RestartApp, Step::RollBackService],
    [Step::RestartService, Step::RollBackApp],
    [Step::RestartTask, Step::Drain],
    [Step::Scale, Step::Repeat],
    [Step::StopAndStart, Step::PauseAndResume],
    [Step::Overtake, Step::LoseSteward],
];

#[derive(Clone, Copy, Debug)]
pub struct Incident {
    pub flaw: Option<Flaw>,
    pub step: Step,
    /// The peers that get the release and the step.
    pub release_at: usize,
    pub step_at: usize,
}

/// The server's `update_config`.
#[derive(Clone, Copy, Debug)]
pub struct Update {
    pub order: &'static str,
    pub failure_action: &'static str,
}

/// The settings of the server that all its releases share.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub replicas: usize,
    pub update: Option<Update>,
    pub restart: &'static str,
    pub has_health_check: bool,
    pub awaits_migration: bool,
    pub awaits_worker: bool,
}

#[derive(Debug)]
pub struct Plan {
    /// Whether the CLI is at the end of a slow link.
    pub is_far: bool,
    pub shape: Shape,
    pub incidents: [Incident; 2],
}

impl Plan {
    /// Any twelve consecutive seeds take each step over both links.
    pub fn draw(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "lab incidents");
        let steps = STEPS[(seed / 2) as usize % STEPS.len()];
        let incidents = steps.map(|step| Incident {
            flaw: (!rng.chance(GOOD_RELEASE_CHANCE)).then(|| pick(&mut rng, &Flaw::ALL)),
            step,
            release_at: rng.below(PEERS as u64) as usize,
            step_at: rng.below(PEERS as u64) as usize,
        });

        let update = Update {
            order: pick(&mut rng, &["start-first", "stop-first"]),
            failure_action: pick(&mut rng, &["pause", "continue", "rollback"]),
        };

        // Rialto promises to notice some flaws only if the app has the setting that reveals them.
        let has = |flaws: &[Flaw]| incidents.iter().filter_map(|one| one.flaw).any(|flaw| flaws.contains(&flaw));
        let shape = Shape {
            replicas: pick(&mut rng, &[1, 3]),
            update: (rng.chance(0.75) || has(&[Flaw::LateCrash])).then_some(update),
            restart: pick(&mut rng, &["always", "always", "on-failure", "no"]),
            has_health_check: rng.chance(0.5) || has(&[Flaw::Unhealthy, Flaw::OtherPort, Flaw::Loopback]),
            awaits_migration: rng.chance(0.2) || has(&[Flaw::FailingMigration, Flaw::HangingMigration]),
            awaits_worker: rng.chance(0.2) || has(&[Flaw::RenamedDependency]),
        };
        Self { is_far: seed % 2 == 1, shape, incidents }
    }
}

fn pick<T: Copy>(rng: &mut SimRng, from: &[T]) -> T {
    *rng.pick(from).unwrap()
}
