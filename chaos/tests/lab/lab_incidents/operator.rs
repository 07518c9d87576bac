//! Runs the commands of the incidents, and has the witness judge their exit codes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rialto_chaos::netns::{Binaries, Lab, Output, run_within};
use rialto_protocol::api::App;

use super::PEERS;
use super::plan::{Flaw, Incident, Plan, Shape, Step};
use super::relay::Relay;
use super::release::{Release, WEB, WORKER};
use super::witness::{self, Evidence, Promise, Sight};
use crate::polling::eventually;

/// The timeout of a command that must succeed.
const PATIENCE: Duration = Duration::from_secs(90);
/// The timeout of any other command. Some bad releases take minutes to fail, and a timeout is a true answer.
const SHORT_PATIENCE: Duration = Duration::from_secs(15);
/// A command that runs this long has ignored its timeout.
const COMMAND_MAX: Duration = Duration::from_secs(150);
/// How long the tasks must survive a successful command. It exceeds the life of a task that crashes late.
const SURVIVAL: Duration = Duration::from_millis(2_500);
/// The further time in which replaced tasks may still stop, and machines may still update their load balancing.
const GRACE: Duration = Duration::from_secs(10);
/// The exit code of an invalid command line.
const USAGE: i32 = 2;

pub struct Operator {
    seed: u64,
    /// One for each peer, or none if the CLI is near.
    relays: Vec<Relay>,
    lab: Lab,
    rialto: PathBuf,
    shape: Shape,
    /// The version of the latest app file.
    version: u32,
    /// The versions whose deploys have succeeded.
    good: Vec<u32>,
    /// The release and the step under way, for the output.
    situation: String,
}

impl Operator {
    pub fn new(seed: u64, plan: &Plan) -> Result<Self> {
        let mut lab = Lab::new(PEERS + 1)?;
        let migrated = witness::migrated(&lab);
        fs::create_dir(&migrated)?;
        lab.set_flags(&["--allow", &format!("bind={}", migrated.display())]);
        for machine in lab.machines() {
            // No peer looks for the missing image outside the lab.
            fs::write(machine.data().with_file_name("rialtod.toml"), "[registries]\ndefault = \"\"\n")?;
        }
        lab.found_with(PEERS)?;

        let mut relays = Vec::new();
        if plan.is_far {
            for machine in &lab.machines()[..PEERS] {
                relays.push(Relay::start(machine.socket())?);
            }
        }
        let rialto = Binaries::find()?.rialto;
        let situation = "first release".into();
        Ok(Self { seed, relays, lab, rialto, shape: plan.shape, version: 0, good: Vec::new(), situation })
    }

    pub fn perform(&mut self, incidents: &[Incident]) -> Result<()> {
        self.deploy_good(0)?;
        for incident in incidents {
            let release = incident.flaw.map_or("Good".into(), |flaw| format!("{flaw:?}"));
            self.situation = format!("{release} + {:?}", incident.step);
            if incident.step == Step::Overtake {
                self.overtake(incident)?;
            } else {
                self.release_and_step(incident)?;
            }
        }
        Ok(())
    }

    fn release_and_step(&mut self, incident: &Incident) -> Result<()> {
        let release = self.write_release(incident.flaw)?;
        let output = self.deploy(incident.release_at, &release)?;
        if output.code == 0 {
            self.good.push(release.version);
        }

        // A release that the peer has refused leaves nothing for a second step.
        let Some(change) = change_of(&output) else {
            ensure!(release.flaw == Some(Flaw::MissingImage), "the deploy names no change: {output:?}");
            return Ok(());
        };
        let at = match incident.step {
            Step::LoseSteward => self.lose_steward()?,
            _ => incident.step_at,
        };
        self.step(incident.step, at, &release, change)?;

        // Whatever has happened, a good release repairs it.
        self.deploy_good(at)
    }

    fn step(&mut self, step: Step, at: usize, release: &Release, change: &str) -> Result<()> {
        let is_good = release.flaw.is_none();
        let replicas = self.shape.replicas;
        let only = |role: &'static str, count| Promise::Only { role, versions: release.working(role), count };
        let started = |role: &'static str, count| Promise::Started { role, versions: release.working(role), count };
        let earlier = |role: &'static str, count| Promise::Only { role, versions: vec![release.earlier], count };

        // Some requests leave the broken tasks of a bad release alone.
        let serving = |count| match is_good {
            true => only(WEB, count),
            false => Promise::AtLeast { versions: release.working(WEB), count },
        };

        match step {
            Step::RestartApp => {
                let promises = [only(WEB, replicas), started(WEB, replicas), only(WORKER, 1), started(WORKER, 1)];
                self.judge(at, "restart shop", is_good, &promises)?;
            }
            Step::RestartService => {
                self.judge(at, "restart shop.web", is_good, &[only(WEB, replicas), started(WEB, replicas)])?;
            }
            Step::RestartTask => {
                let count = if is_good { replicas } else { 1 };
                self.judge(at, "restart shop.web.1", is_good, &[serving(count), started(WEB, 1)])?;
            }
            Step::RollBackApp => {
                self.judge(at, "rollback shop --yes --wait", true, &[earlier(WEB, replicas), earlier(WORKER, 1)])?;
            }
            Step::RollBackService => {
                // Otherwise the server may be at the earlier version already, and have no rollout to undo.
                let has_changed = is_good || (release.breaks_web() && self.failure_action() != "rollback");
                let promise = match has_changed {
                    true => earlier(WEB, replicas),
                    false => Promise::AtLeast { versions: self.good.clone(), count: replicas },
                };
                self.judge(at, "rollback shop.web --yes --wait", has_changed, &[promise])?;
            }
            Step::Scale => {
                let count = if replicas == 1 { 3 } else { 1 };
                self.shape.replicas = count;
                self.judge(at, &format!("scale shop.web={count} --wait"), is_good, &[serving(count)])?;
            }
            Step::StopAndStart => {
                self.judge(at, "stop shop.web", true, &[Promise::Stopped])?;
                self.judge(at, "start shop.web", is_good, &[only(WEB, replicas)])?;
            }
            Step::PauseAndResume => {
                // Both fail if there is no rollout. The deploy shows that they have not changed the verdict.
                self.order(at, "rollout pause shop")?;
                self.order(at, "rollout resume shop")?;
                self.deploy(at, release)?;
            }
            Step::Drain => self.drain(at, release)?,
            Step::Repeat => {
                self.deploy(at, release)?;
            }
            Step::LoseSteward => {
                // A success is that of the past, when the lost machine still ran its tasks.
                let promises = if is_good { Vec::new() } else { self.promises_of_deploy(release) };
                self.judge(at, &format!("wait shop --change {change}"), is_good, &promises)?;
            }
            Step::Overtake => unreachable!("this step does not wait for the release"),
        }
        Ok(())
    }

    fn failure_action(&self) -> &'static str {
        self.shape.update.map_or("continue", |update| update.failure_action)
    }

    /// Drains a machine with a working server, if there is one.
    fn drain(&self, at: usize, release: &Release) -> Result<()> {
        let is_good = release.flaw.is_none();
        let versions = release.working(WEB);
        let sight = Sight::take(&self.lab);
        let servers = sight.of(WEB, &versions);
        let machine = servers.first().map_or(0, |task| task.machine);

        // A rollout that is still moving may stop working tasks, which is not the drain's fault.
        let has_halted = self.failure_action() == "pause" && release.flaw != Some(Flaw::LateCrash);
        let mut promises = vec![Promise::Empty(machine)];
        if is_good {
            promises.extend(self.promises_of_deploy(release));
        } else if !servers.is_empty() && (has_halted || !release.breaks_web()) {
            promises.push(Promise::AtLeast { versions, count: servers.len() });
        }

        let name = self.lab.machine(machine).name();
        self.judge(at, &format!("machine drain {name} --wait"), is_good, &promises)?;
        self.order(at, &format!("machine undrain {name}"))?.ok()?;
        Ok(())
    }

    /// Powers off the steward's machine. Returns another peer, once that has noticed.
    fn lose_steward(&mut self) -> Result<usize> {
        let app: App = self.lab.machine(0).api("/v1/apps/shop")?;
        let steward = app.steward.and_then(|name| self.lab.index_of(&name)).context("the app has no steward")?;
        self.lab.die(steward)?;

        let survivor = (steward + 1) % PEERS;
        self.lab.machine(survivor).sees(PEERS as u32 - 1, PATIENCE)?;
        Ok(survivor)
    }

    /// Deploys a good release as soon as the incident's release has started a task.
    fn overtake(&mut self, incident: &Incident) -> Result<()> {
        let first = self.write_release(incident.flaw)?;
        let second = self.write_release(None)?;
        let line = deploy_line(&first);

        let (output, at_exit) = std::thread::scope(|scope| -> Result<(Output, Sight)> {
            let overtaken = scope.spawn(|| -> Result<(Output, Sight)> {
                let output = self.run(incident.release_at, &line)?;
                Ok((output, Sight::take(&self.lab)))
            });
            eventually("a task of the first release", PATIENCE, || {
                let sight = Sight::take(&self.lab);
                let has_begun = sight.tasks.iter().any(|task| task.version == first.version);
                if has_begun || overtaken.is_finished() { Ok(()) } else { Err(sight.to_string()) }
            })?;
            self.deploy(incident.step_at, &second)?;
            overtaken.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        self.good.push(second.version);

        // The first command may have won the race. Its tasks were then replaced, so only their presence can be checked.
        self.print(incident.release_at, &line, &output, &at_exit.to_string());
        let has_run = first.flaw.is_none() && at_exit.of(WEB, &[first.version]).len() >= self.shape.replicas;
        ensure!(output.code != 0 || has_run, "the overtaken deploy exited with 0 beside {at_exit}: {output:?}");
        Ok(())
    }

    fn write_release(&mut self, flaw: Option<Flaw>) -> Result<Release> {
        self.version += 1;
        let release = Release { version: self.version, earlier: self.good.last().copied().unwrap_or(0), flaw };
        let app = release.app(&self.shape, &witness::migrated(&self.lab));
        fs::write(self.lab.folder().join(release.file_name()), app.to_string())?;
        Ok(release)
    }

    fn deploy_good(&mut self, at: usize) -> Result<()> {
        let release = self.write_release(None)?;
        self.deploy(at, &release)?;
        self.good.push(release.version);
        Ok(())
    }

    fn deploy(&self, at: usize, release: &Release) -> Result<Output> {
        self.judge(at, &deploy_line(release), release.flaw.is_none(), &self.promises_of_deploy(release))
    }

    fn promises_of_deploy(&self, release: &Release) -> Vec<Promise> {
        let mut promises = vec![
            Promise::Only { role: WEB, versions: vec![release.web_version()], count: self.shape.replicas },
            Promise::Only { role: WORKER, versions: vec![release.version], count: 1 },
        ];
        if self.shape.awaits_migration {
            promises.push(Promise::Migrated(release.version));
        }
        promises
    }

    /// Runs a command that waits. It is an error if it exits with 0 and breaks a promise, or fails although it must not.
    fn judge(&self, at: usize, line: &str, must_succeed: bool, promises: &[Promise]) -> Result<Output> {
        let patience = if must_succeed { PATIENCE } else { SHORT_PATIENCE };
        let before = Sight::take(&self.lab);
        let output = self.run(at, &format!("{line} --timeout {}s", patience.as_secs()))?;
        let at_exit = Sight::take(&self.lab);

        if output.code != 0 {
            let answers = witness::ask(&self.lab, at);
            self.print(at, line, &output, &format!("{answers:?} from {at_exit}"));
            ensure!(!must_succeed, "WRONG FAILURE of `{line}`\n{}", self.details(at, &output));
            return Ok(output);
        }

        std::thread::sleep(SURVIVAL);
        let mut seen = String::new();
        let verdict = eventually("its promises", GRACE, || {
            let answers = witness::ask(&self.lab, at);
            let later = Sight::take(&self.lab);
            seen = format!("{answers:?} from {later}");

            let evidence = Evidence { before: &before, at_exit: &at_exit, later: &later, answers: &answers };
            match promises.iter().find(|promise| !promise.holds(&evidence)) {
                Some(broken) => Err(format!("{seen}, and {at_exit} at the exit, which breaks {broken:?}")),
                None => Ok(()),
            }
        });
        self.print(at, line, &output, &seen);
        verdict.map_err(|error| anyhow!("WRONG SUCCESS of `{line}`: {error}\n{}", self.details(at, &output)))?;
        Ok(output)
    }

    /// Runs a command that does not wait, and so promises nothing about the tasks.
    fn order(&self, at: usize, line: &str) -> Result<Output> {
        let output = self.run(at, line)?;
        self.print(at, line, &output, &Sight::take(&self.lab).to_string());
        Ok(output)
    }

    fn run(&self, at: usize, line: &str) -> Result<Output> {
        let socket = self.relays.get(at).map_or_else(|| self.lab.machine(at).socket(), |relay| relay.socket.clone());
        let mut command = Command::new(&self.rialto);
        command.arg("--socket").arg(socket).args(line.split(' '));
        command.current_dir(self.lab.folder()).env_remove("RIALTO_API").env_remove("RIALTO_SOCKET");

        let output = run_within(&mut command, COMMAND_MAX)?;
        ensure!(output.code != USAGE, "the command line is invalid: {output:?}");
        Ok(output)
    }

    fn print(&self, at: usize, line: &str, output: &Output, seen: &str) {
        let link = if self.relays.is_empty() { "near" } else { "far" };
        let Output { code, took, .. } = output;
        let Self { seed, situation, .. } = self;
        println!("seed {seed} {link} | {situation} | m{}: {line} | exit {code} after {took:.1?} | {seen}", at + 1);
    }

    /// What the command printed, and Rialto's own account. It explains a wrong exit code, and judges nothing.
    fn details(&self, at: usize, output: &Output) -> String {
        let report = |arguments: &[&str]| match self.lab.machine(at).cli(arguments) {
            Ok(answer) => answer.stdout + &answer.stderr,
            Err(error) => error.to_string(),
        };
        let history = report(&["history", "shop"]);
        let tasks = report(&["ps", "-a", "shop"]);
        format!("{}{}\n{history}\n{tasks}", output.stderr, output.stdout)
    }
}

fn deploy_line(release: &Release) -> String {
    format!("deploy --yes -f {}", release.file_name())
}

/// The ID that a command has printed for its change.
fn change_of(output: &Output) -> Option<&str> {
    let mut candidates = output.stderr.lines().filter_map(|line| line.strip_prefix("change "));
    candidates.find(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
