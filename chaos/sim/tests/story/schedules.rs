//! Tests cron schedules over long periods. Every scheduled time must run although stewards die and the cluster is
//! partitioned. Also runs the `nightly` example as written.

use std::collections::BTreeMap;
use std::time::Instant;

use rialto_protocol::base::ids::{ChangeId, TaskId};
use rialto_protocol::compose;
use rialto_protocol::event::Request;
use rialto_protocol::model::schedule::ParsedSchedule;
use rialto_protocol::model::{AppSpec, CatchUp, Overlap, Restart, Schedule, ServiceSpec};
use rialto_protocol::view::View;
use rialto_sim::invariants::cron::{self, Times};
use rialto_sim::network::NetworkConditions;
use rialto_sim::{SimRng, World};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The time to recover after a machine returns or a partition heals, in ms.
const HEALED_MS: u64 = 2 * MINUTE_MS;
/// The maximum duration of a scheduled run, in ms.
const RUN_MS: u64 = 30_000;
/// The longest partition, in ms. It exceeds the time after which finished runs are settled.
const SPLIT_MS: u64 = 40 * MINUTE_MS;
const APP: &str = "nightly";

/// Three machines that run only scheduled work.
struct Calendar {
    world: World,
    rng: SimRng,
    /// The periods with crashes or partitions, plus a margin, in wall clock ms.
    broken: Vec<(u64, u64)>,
    /// The wall clock time, in ms, up to which the runs have been checked.
    judged: u64,
    /// The longest partition, in ms. It is limited because the log keeps a hundred events per machine.
    apart_ms: u64,
    deaths: u32,
    splits: u32,
}

impl Calendar {
    fn new(seed: u64, first_day: u64, apart_ms: u64, services: BTreeMap<String, ServiceSpec>) -> Self {
        let mut world = World::new(seed, 3);
        world.run_until(first_day * DAY_MS);
        world.network.weather = NetworkConditions::FAIR;
        world.gather();
        let (rng, broken, judged) = (SimRng::new(seed, "calendar"), Vec::new(), 0);
        let mut calendar = Self { world, rng, broken, judged, apart_ms, deaths: 0, splits: 0 };
        calendar.run(5_000);
        let spec = AppSpec { services, single_run: false };
        let (change, author) = (ChangeId([7; 16]), "test".into());
        calendar.world.ask(0, 1, Request::Deploy { change, author, app: APP.into(), spec });
        calendar.run(1_000);
        calendar
    }

    fn run(&mut self, ms: u64) {
        self.world.run_until(self.world.now_ms() + ms);
        assert_eq!(self.world.promises.violations(), []);
    }

    fn view(&self) -> View<'_> {
        let up = self.world.machines.iter().find(|machine| machine.is_up()).expect("one runs");
        up.brain.as_ref().expect("it runs").view(up.now(self.world.now_us))
    }

    /// Injects one fault and repairs it: the steward loses power, its daemon is killed, or one machine is isolated.
    fn trouble(&mut self) {
        let began = self.world.wall_ms() - cron::AGREE_MS;
        let kind = self.rng.below(3);
        let steward = self.view().app(APP).and_then(|app| app.steward).expect("it has a steward");
        let at = self.world.machines.iter().position(|machine| machine.name == steward).expect("it is one of them");
        if kind < 2 {
            self.deaths += 1;
            self.world.crash(at, kind == 0);
            let away = self.rng.between(1_000, 20 * MINUTE_MS);
            self.run(away);
            self.world.start(at);
        } else {
            self.splits += 1;
            let alone = self.rng.below(3) as usize;
            for other in (0..3).filter(|other| *other != alone) {
                self.world.network.cut(alone, other);
                self.world.network.cut(other, alone);
            }
            self.world.notice_cuts();
            let apart = self.rng.between(5_000, self.apart_ms);
            self.run(apart);
            self.world.network.mend_all();
        }
        self.run(HEALED_MS);
        self.broken.push((began, self.world.wall_ms()));
        self.run(MINUTE_MS);
    }

    /// Checks the runs since the previous check, while the claims and the event log still cover that period.
    fn judge(&mut self) {
        let until = self.world.wall_ms() - RUN_MS;
        let view = self.view();
        let app = view.app(APP).expect("it is there");
        let mut found = Vec::new();
        for (service, spec) in &app.spec.services {
            let schedule = spec.schedule.as_ref().expect("all have one");
            let span = (schedule.since.max(self.judged), until);
            let broken = &self.broken[..];
            let times = Times { app: APP, service, generation: None, schedule, span, broken };
            found.extend(cron::faults_of_any(&self.world, &view, &times, spec.run_size()));
        }
        assert_eq!(found, [""; 0]);
        self.judged = until;
        self.broken.clear();
    }

    /// Counts a service's scheduled times, those with a run, and those with more than one.
    fn tally(&self, service: &str) -> (usize, usize, usize) {
        let app = self.view().app(APP).expect("it is there");
        let schedule = app.spec.services[service].schedule.as_ref().expect("it has one");
        let instants = ParsedSchedule::of(schedule).expect("the schedule is valid");
        let due = std::iter::successors(instants.after(schedule.since), |at| instants.after(*at));
        let due = due.take_while(|at| *at <= self.judged).count();
        let is_due = |task: &TaskId| {
            let instant = rialto_protocol::steward::array::instant(&task.slot);
            task.service == service && instant.is_some_and(|at| at <= self.judged)
        };
        let ran: Vec<usize> =
            self.world.promises.history.all().filter(|(task, _)| is_due(task)).map(|(_, runs)| runs.len()).collect();
        (due, ran.len(), ran.iter().filter(|count| **count > 1).count())
    }
}

/// Loads the services of `examples/nightly`.
fn example() -> BTreeMap<String, ServiceSpec> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../examples/nightly/compose.yaml");
    let file = compose::parse(&std::fs::read_to_string(path).unwrap(), path).unwrap();
    assert_eq!((file.name.as_deref(), file.warnings), (Some(APP), Vec::new()));
    file.spec.services
}

/// Runs the example nightly for `days` from `first_day`, together with a job that runs every minute. A fault occurs at
/// least every `calm_ms`.
fn live(first_day: u64, days: u64, calm_ms: u64) {
    let began = Instant::now();
    let mut services = example();
    let night = services.get_mut("report").and_then(|report| report.schedule.as_mut()).expect("it has a schedule");
    night.cron = "0 3 * * *".into();
    let schedule =
        Schedule { cron: "* * * * *".into(), catch_up: CatchUp::All, overlap: Overlap::Allow, ..Schedule::default() };
    let minutely = ServiceSpec {
        image: "host".into(),
        command: vec!["sleep".into(), "200".into()],
        replicas: 1,
        restart: Restart::No,
        schedule: Some(schedule),
        ..ServiceSpec::default()
    };
    services.insert("minutely".into(), minutely);
    let mut calendar = Calendar::new(1 + first_day, first_day, SPLIT_MS, services);
    let start = calendar.world.now_ms();
    while calendar.world.now_ms() < start + days * DAY_MS {
        let calm = calendar.rng.between(calm_ms / 4, calm_ms);
        calendar.run(calm);
        calendar.trouble();
        calendar.judge();
        let (day, happenings) = ((calendar.world.now_ms() - start) / DAY_MS, calendar.world.counts.happenings);
        println!("day {day} of {days}: {happenings} events in {:.0} s", began.elapsed().as_secs_f64());
    }
    let all = ["minutely", "report"].map(|service| calendar.tally(service));
    let [(due, ran, twice), (nights, reports, _)] = all;
    let Calendar { deaths, splits, ref world, .. } = calendar;
    println!(
        "{days} days: {due} minutely runs due, {ran} run, {twice} more than once; {nights} nights, {reports} \
             reports; {deaths} steward deaths, {splits} partitions; {} events in {:.1} s",
        world.counts.happenings,
        began.elapsed().as_secs_f64()
    );
    assert_eq!(ran, due, "exactly the scheduled times ran");
    assert!(reports <= nights && reports + (deaths + splits) as usize >= nights);
    assert!(deaths > 0 && splits > 0);
}

#[test]
#[ignore = "slow"]
fn every_instant_of_some_days_is_run() {
    live(0, 2, 8 * HOUR_MS);
}

// A whole year on one core exceeds the time limit of `make verify`. Each half has one change of daylight saving time.
#[test]
#[ignore = "a year takes long"]
fn every_instant_of_a_year_is_run_in_its_first_half() {
    live(0, 183, 10 * DAY_MS);
}

#[test]
#[ignore = "a year takes long"]
fn every_instant_of_a_year_is_run_in_its_second_half() {
    live(183, 182, 10 * DAY_MS);
}

#[test]
fn the_nightly_example_runs_as_written() {
    let mut calendar = Calendar::new(2, 0, 3 * MINUTE_MS, example());
    for _ in 0..4 {
        calendar.run(5 * MINUTE_MS);
        calendar.trouble();
        calendar.judge();
    }
    let (due, ran, _) = calendar.tally("report");
    println!(
        "{due} scheduled times, {ran} reports; {} steward deaths, {} partitions",
        calendar.deaths, calendar.splits
    );
    assert!(due > 250 && ran > due / 2);
}
