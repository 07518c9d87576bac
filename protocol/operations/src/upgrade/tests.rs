//! Runs upgrades on a model of a cluster, under seeded crashes, partitions, delays and failing packages.

use rialto_protocol::base::ids::PeerId;

use super::survey::Member;
use super::*;

const ID: &str = "1";
/// Faults happen during the first half of these steps.
const STEPS: usize = 3_000;

fn peer(index: usize) -> PeerId {
    PeerId([index as u8; 32])
}

fn survey(members: impl IntoIterator<Item = (Stage, bool)>) -> Survey {
    let member = |(index, (stage, is_up))| {
        let progress = Progress::new(ID, stage, "1", None);
        Member { peer: peer(index), name: format!("m{index}"), is_up, progress }
    };
    let members: Vec<Member> = members.into_iter().enumerate().map(member).collect();
    let plan = Plan::new(ID.into(), Vec::new(), members.iter().map(|member| member.peer).collect(), peer(0), 0);
    Survey { plan, user: "ada".into(), at: 0, members, straggler: None }
}

#[derive(Clone)]
struct Machine {
    /// Its copy of each machine's report, with that report's sequence number.
    reports: Vec<(u32, Stage)>,
    /// Its opinion of which machines are up. During faults it is arbitrary.
    sees: Vec<bool>,
    local: Local,
    is_on: bool,
    is_on_trial: bool,
    side: usize,
}

struct World {
    random: u64,
    machines: Vec<Machine>,
    /// The machine that refuses its package, and the one on which the new version fails.
    refusing: Option<usize>,
    failing: Option<usize>,
    /// The injected bug: a machine skips the earlier machines that it considers down.
    skips_down: bool,
}

impl World {
    fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % limit
    }

    fn survey(&self, at: usize) -> Survey {
        let Machine { reports, sees, .. } = &self.machines[at];
        let mut survey = survey(reports.iter().map(|(_, stage)| *stage).zip(sees.iter().copied()));
        survey.members.retain(|member| member.is_up || !self.skips_down);
        survey
    }

    fn act(&mut self, at: usize) -> Result<(), String> {
        let own = &self.machines[at];
        let (stage, local, is_on_trial) = match self.survey(at).step(peer(at), own.local) {
            _ if own.is_on_trial && self.failing == Some(at) => (Stage::Checking, Local::Rejected, false),
            _ if own.is_on_trial => (Stage::Checking, Local::Installed, false),
            Step::Wait => return Ok(()),
            Step::Prepare if self.refusing == Some(at) => (Stage::Failed, own.local, false),
            Step::Prepare => (Stage::Ready, Local::Staged, false),
            Step::Restart => {
                let stages = self.machines.iter().enumerate().map(|(index, one)| (index, one.reports[index].1));
                let mut busy = stages.filter(|(index, stage)| *index != at && stage.has_turn());
                let is_after_failure = self.refusing.is_some() || self.failing.is_some_and(|failing| failing < at);
                if busy.next().is_some() || is_after_failure {
                    return Err(format!("m{at} restarts out of turn"));
                }
                (Stage::Restarting, own.local, true)
            }
            Step::Confirm => (Stage::Done, own.local, false),
            Step::Fail => (Stage::Failed, own.local, false),
            Step::Skip => (Stage::Skipped, own.local, false),
        };
        let own = &mut self.machines[at];
        (own.reports[at], own.local, own.is_on_trial) = ((own.reports[at].0 + 1, stage), local, is_on_trial);
        Ok(())
    }

    fn step(&mut self, has_faults: bool) -> Result<(), String> {
        let count = self.machines.len();
        let (at, other, choice) = (self.below(count), self.below(count), self.below(20));
        let sender = self.machines[other].clone();
        let own = &mut self.machines[at];
        match choice {
            0 if has_faults => {
                (own.is_on, own.is_on_trial) = (false, false);
                own.local = if own.local == Local::Staged { Local::Unprepared } else { own.local };
            }
            1 if has_faults => own.side = other % 2,
            2 if has_faults => own.sees[other] = at == other,
            0..=4 => (own.is_on, own.side, own.sees) = (true, own.side * usize::from(has_faults), vec![true; count]),
            _ if !own.is_on => {}
            5..=10 => return self.act(at),
            _ if sender.is_on && sender.side == own.side => {
                let newer = own.reports.iter_mut().zip(sender.reports).filter(|(old, new)| new.0 > old.0);
                newer.for_each(|(old, new)| *old = new);
            }
            _ => {}
        }
        Ok(())
    }
}

fn run(seed: u64, skips_down: bool) -> Result<(), String> {
    let mut world = World { random: seed, machines: Vec::new(), refusing: None, failing: None, skips_down };
    let count = 1 + world.below(5);
    let (reports, sees) = (vec![(0, Stage::Preparing); count], vec![true; count]);
    let machine = Machine { reports, sees, local: Local::Unprepared, is_on: true, is_on_trial: false, side: 0 };
    world.machines = vec![machine; count];
    match (world.below(4), world.below(count)) {
        (0, index) => world.refusing = Some(index),
        (1, index) => world.failing = Some(index),
        _ => {}
    }
    (0..STEPS).try_for_each(|step| world.step(step < STEPS / 2))?;
    let upgraded = if world.refusing.is_some() { 0 } else { world.failing.unwrap_or(count) };
    for (index, machine) in world.machines.iter().enumerate() {
        let state = world.survey(index).status().state;
        let expected = if upgraded == count { "complete" } else { "stopped" };
        if state != expected || (machine.local == Local::Installed) != (index < upgraded) {
            return Err(format!("m{index} ends as {:?}, and sees the upgrade {state}", machine.local));
        }
    }
    Ok(())
}

#[test]
fn one_machine_restarts_at_a_time_and_none_after_a_failure() {
    for seed in 0..200 {
        assert_eq!(run(seed, false), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_model_catches_a_machine_that_passes_over_a_silent_one() {
    assert!((0..200).any(|seed| run(seed, true).is_err_and(|error| error.contains("out of turn"))));
}

#[test]
fn the_status_says_what_the_upgrade_waits_for() {
    use Stage::{Checking, Done, Failed, Preparing, Ready, Skipped};
    for (members, state, detail) in [
        ([(Ready, true), (Preparing, true)], "running", Some("waiting for m1 to fetch and verify its package")),
        ([(Done, false), (Ready, true)], "running", Some("waiting for m0, which is down")),
        ([(Done, true), (Checking, true)], "running", Some("upgrading m1")),
        ([(Failed, true), (Ready, false)], "stopped", Some("the upgrade stopped at m0: it has failed")),
        (
            [(Skipped, true), (Ready, true)],
            "stopped",
            Some("the upgrade stopped at a machine that has since been removed"),
        ),
        ([(Done, true), (Done, false)], "complete", None),
    ] {
        let status = survey(members).status();
        assert_eq!((status.state.as_str(), status.detail.as_deref()), (state, detail));
    }
    let behind = Survey { straggler: Some("m7".into()), ..survey([(Ready, true)]) };
    assert_eq!(behind.step(peer(0), Local::Staged), Step::Wait);
}

#[test]
fn the_largest_plan_fits_into_a_setting() {
    let signature = format!("{:<SIGNATURE_BYTES_MAX$}", "-----BEGIN SSH SIGNATURE-----");
    let signed = SignedPackage::new(format!("{:>128}", "_amd64.deb"), "0".repeat(128), signature);
    let package = Package::describe(signed, b"!<arch>\ndebian-binary").unwrap();
    let plan = Plan::new("0".repeat(32), vec![package; PACKAGES_MAX], vec![peer(1); MACHINES_MAX], peer(1), u64::MAX);
    assert!(rialto_protocol::base::codec::encode(&plan).len() <= rialto_protocol::model::setting::VALUE_BYTES_MAX);
}
