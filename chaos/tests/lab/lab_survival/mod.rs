//! An app whose `rialto check` is clean keeps every confirmed write when a machine is lost, and returns from its last
//! backup when all disks are lost.
//!
//! Random apps share one cluster. Each gets only what `rialto check --patch` writes and what `rialto check` asks for.
//! `RIALTO_SURVIVAL_SEED` is the seed of the first app, and `RIALTO_SURVIVAL_APPS` is their number.

mod app;
mod trial;
mod writes;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, Machine, Result, can_mirror, run, run_within};
use rialto_protocol::api::{BACKUP_PASSPHRASE_VARIABLE, Envelope, Locks};

use self::app::App;
use self::trial::Trial;
use crate::lab_recovery::{PASSPHRASE, lose_all_and_restore};
use crate::polling::eventually;
use crate::require_lab;
use crate::restic_keys::cheapen_keys;
use crate::seeds::setting;

/// The size of the cluster. As many further machines form the new one.
const PEERS: usize = 3;
/// The number of apps that take a step at once.
const JOBS: usize = 4;
const PASSWORD: &str = "of the volumes";
/// The limit for one command or one wait of an app.
const PATIENCE: Duration = Duration::from_secs(300);
/// The limit for the return of all apps after a failure.
const RECOVERY: Duration = Duration::from_secs(600);

#[test]
#[ignore = "takes many minutes"]
fn apps_with_a_clean_check_survive_a_dead_machine_and_the_loss_of_all_disks() {
    let Ok(()) = can_mirror().map_err(rialto_test_support::skip) else { return };
    if !require_lab() || !rialto_test_support::require_program("restic") {
        return;
    }

    let first = setting("RIALTO_SURVIVAL_SEED").unwrap_or(1);
    let count = setting("RIALTO_SURVIVAL_APPS").unwrap_or(20);
    assert!(count > 0, "RIALTO_SURVIVAL_APPS must be at least 1");

    let mut lab = Lab::new(2 * PEERS).unwrap();
    let target = lab.folder().join("backups").display().to_string();
    let mut trials = Vec::from_iter((first..first + count).map(|seed| Trial::new(App::draw(seed), &lab.folder())));
    create_repositories(&lab, &target, &trials);
    lab.set_flags(&["--allow", &format!("bind={target}/*")]);

    let outcome = make_safe(&mut lab, &target, &mut trials)
        .and_then(|()| lose_a_machine(&mut lab, &mut trials))
        .and_then(|survivor| lose_all_disks(&mut lab, survivor, &target, &mut trials));

    let mut violations = Vec::from_iter(outcome.err().map(|error| format!("the run has ended early: {error}")));
    for trial in trials.iter().filter(|trial| !trial.violations.is_empty()) {
        violations.extend(trial.violations.iter().cloned());
        violations.push(format!("  its file is {}", trial.app.compose_file()));
    }
    assert!(
        violations.is_empty(),
        "{}\nrepeat this with RIALTO_SURVIVAL_SEED={first} RIALTO_SURVIVAL_APPS={count}",
        violations.join("\n")
    );
    println!("{count} apps have kept {} writes", trials.iter().map(Trial::confirmed_count).sum::<usize>());
}

/// Gives each volume an empty repository that is quick to open. Deriving keys would otherwise take most of the time.
fn create_repositories(lab: &Lab, target: &str, trials: &[Trial]) {
    let template = lab.folder().join("repository");
    let mut init = Command::new("restic");
    init.args(["--no-cache", "init", "--repo"]).arg(&template).env("RESTIC_PASSWORD", PASSWORD);
    run_within(&mut init, PATIENCE).unwrap().ok().unwrap();
    cheapen_keys(lab, &template, PASSWORD);

    for path in trials.iter().flat_map(|trial| trial.app.repositories()) {
        let repository = Path::new(target).join(path);
        fs::create_dir_all(repository.parent().unwrap()).unwrap();
        run("cp", &["-a", template.to_str().unwrap(), repository.to_str().unwrap()]).unwrap();
    }
}

/// Takes a step for each app that is still in the test. A failure is a violation, and does not stop the other apps.
fn for_each(trials: &mut [Trial], what: &str, step: impl Fn(&mut Trial) -> Result<()> + Sync) {
    let began = Instant::now();
    let waiting = Mutex::new(trials.iter_mut().filter(|trial| !trial.is_abandoned));
    let next = || waiting.lock().unwrap().next();

    std::thread::scope(|scope| {
        for _ in 0..JOBS {
            scope.spawn(|| {
                while let Some(trial) = next() {
                    if let Err(error) = step(trial) {
                        trial.report(&format!("{what} has failed: {error}"));
                        trial.is_abandoned = true;
                    }
                }
            });
        }
    });
    println!("{what} took {:.0?}", began.elapsed());
}

/// Runs a command that concerns the whole cluster.
fn operate(machine: &Machine, arguments: &[&str]) -> Result<()> {
    let mut command = machine.cli_command(arguments);
    run_within(command.env(BACKUP_PASSPHRASE_VARIABLE, PASSPHRASE), PATIENCE)?.ok().map(drop)
}

fn make_safe(lab: &mut Lab, target: &str, trials: &mut [Trial]) -> Result<()> {
    lab.found_with(PEERS)?;
    let machine = lab.machine(0);
    let has_voters = || match machine.api::<Envelope<Locks>>("/v1/locks") {
        Ok(locks) if locks.data.voters.len() == PEERS && locks.data.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    eventually("three voters", PATIENCE, has_voters)?;
    operate(machine, &["backups", "enable", target])?;

    for_each(trials, "the deploy of the patch", |trial| {
        trial.deploy_with_patch(machine, target)?;
        trial.make_clean(machine)
    });
    // A later app may have taken the room that an earlier one needs for its failover.
    for_each(trials, "the last check", |trial| trial.make_clean(machine));
    Ok(())
}

/// Kills the machine with the most tasks while all apps write. Returns the index of a machine that survives.
fn lose_a_machine(lab: &mut Lab, trials: &mut [Trial]) -> Result<usize> {
    let mut tasks = lab.machine(0).ps()?;
    tasks.retain(|task| task.state == "running" && trials.iter().any(|trial| trial.app.name == task.app));
    let load = |at: usize| tasks.iter().filter(|task| task.machine.as_deref() == Some(lab.machine(at).name())).count();
    let victim = (0..PEERS).max_by_key(|at| load(*at)).unwrap();
    let survivor = (victim + 1) % PEERS;
    println!("{} dies with {} of {} tasks", lab.machine(victim).name(), load(victim), tasks.len());

    let machine = lab.machine(survivor);
    for_each(trials, "the start of the writers", |trial| trial.start_writing(machine, "failover"));
    lab.die(victim)?;

    // The writers on the other machines go on while their mirrors lose a copy.
    let machine = lab.machine(survivor);
    machine.sees(PEERS as u32 - 1, PATIENCE)?;
    trials.iter_mut().for_each(Trial::stop_writing);

    let deadline = Instant::now() + RECOVERY;
    for_each(trials, "the failover", |trial| trial.verify(machine, "the loss of a machine", deadline));
    operate(machine, &["machine", "rm", lab.machine(victim).name(), "--yes"])?;
    Ok(survivor)
}

/// Backs everything up, and then takes the steps of `docs/recovery/everything-gone.md`.
fn lose_all_disks(lab: &mut Lab, survivor: usize, target: &str, trials: &mut [Trial]) -> Result<()> {
    let machine = lab.machine(survivor);
    for_each(trials, "the last backup", |trial| trial.back_up(machine));
    operate(machine, &["backups", "create"])?;

    let token = lose_all_and_restore(lab, PEERS, target).invite(&["--uses", &(PEERS - 1).to_string()])?;
    for at in PEERS + 1..2 * PEERS {
        lab.machine_mut(at).start(&["--join", &token])?;
    }

    let machine = lab.machine(PEERS);
    let deadline = Instant::now() + RECOVERY;
    for_each(trials, "the restore", |trial| trial.verify(machine, "the loss of all disks", deadline));
    Ok(())
}
