//! The state of an upgrade as one peer sees it, and each machine's next step.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::setting::{CLUSTER, Setting};
use rialto_protocol::view::View;

use super::{CURRENT, Plan, Progress, Stage, UpgradeMachineRow, UpgradeStatus};

/// A plan, and what is known about its machines.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Survey {
    pub plan: Plan,
    pub(super) user: String,
    pub(super) at: u64,
    /// The plan's machines, without those that were removed from the cluster.
    pub(super) members: Vec<Member>,
    /// A machine that is up and still has its turn in an earlier upgrade.
    pub(super) straggler: Option<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Member {
    pub peer: PeerId,
    pub name: String,
    pub is_up: bool,
    pub progress: Progress,
}

/// What a machine has done for the current plan, according to its own memory and disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Local {
    /// Nothing since its peer started. An interrupted trial counts as nothing.
    Unprepared,
    /// The new program is verified and can start.
    Staged,
    /// The new version has passed its trial and is installed.
    Installed,
    /// The new version has failed its trial.
    Rejected,
}

/// What a machine does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    Wait,
    /// Fetch and verify the package, and report the stage `Ready`.
    Prepare,
    /// Report the stage `Restarting`, and start the trial.
    Restart,
    /// Report the stage `Done` once the installed version is healthy.
    Confirm,
    /// Report the stage `Failed`.
    Fail,
    /// Report the stage `Skipped`.
    Skip,
}

impl Survey {
    /// Returns `None` if there is no upgrade.
    pub fn read(view: &View<'_>) -> Option<Self> {
        let Setting { value: plan, user, at, .. } = view.setting::<Plan>(CLUSTER, CURRENT)?;
        let states = view.machines().into_iter().filter_map(|row| Some((PeerId::from_hex(&row.id)?, row.state)));
        let states: BTreeMap<PeerId, String> = states.collect();
        // A backup has brought the plan of another cluster.
        if !plan.machines.iter().any(|peer| states.contains_key(peer)) {
            return None;
        }
        let is_up =
            |peer: &PeerId| states.get(peer).is_some_and(|state| !["suspect", "down"].contains(&state.as_str()));
        let (mut reports, mut straggler) = (BTreeMap::new(), None);
        for report in view.reports_of::<Progress>(CLUSTER, CURRENT) {
            if report.value.upgrade == plan.id {
                reports.insert(report.peer, report.value);
            } else if report.value.stage.has_turn() && is_up(&report.peer) {
                straggler = Some(view.name_of(&report.peer));
            }
        }
        let members = plan.machines.iter().filter(|peer| !view.has_departed(peer)).map(|peer| {
            let progress = reports.remove(peer).unwrap_or_default();
            Member { peer: *peer, name: view.name_of(peer), is_up: is_up(peer), progress }
        });
        let members = members.collect();
        Some(Self { plan, user, at, members, straggler })
    }

    fn first(&self, is_meant: impl Fn(Stage) -> bool) -> Option<&Member> {
        self.members.iter().find(|member| is_meant(member.progress.stage))
    }

    /// Whether the upgrade has neither stopped nor completed.
    pub fn is_running(&self) -> bool {
        self.first(Stage::has_stopped).is_none() && self.first(|stage| stage != Stage::Done).is_some()
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.first(Stage::has_stopped)?;
        let Some(Member { name, progress, .. }) = self.first(|stage| stage == Stage::Failed) else {
            return Some("the upgrade stopped at a machine that has since been removed".into());
        };
        Some(format!("the upgrade stopped at {name}: {}", progress.reason.as_deref().unwrap_or("it has failed")))
    }

    /// Whether `other` has the same packages and machines, so that starting it only resumes this upgrade.
    pub fn is_same_as(&self, other: &Plan) -> bool {
        let digests = |plan: &Plan| plan.packages.iter().map(|one| one.digest.clone()).collect::<BTreeSet<_>>();
        let members: BTreeSet<&PeerId> = self.members.iter().map(|member| &member.peer).collect();
        digests(&self.plan) == digests(other) && members == other.machines.iter().collect::<BTreeSet<_>>()
    }

    /// The machines that are up and may have a package.
    pub fn holders(&self) -> Vec<PeerId> {
        let prepared = self.members.iter().filter(|member| member.is_up && member.progress.stage != Stage::Preparing);
        prepared.map(|member| member.peer).collect()
    }

    /// Returns the machine whose turn it is, or else what the upgrade waits for. A package that any machine refuses
    /// thus restarts none, and no machine restarts while another is down.
    fn turn(&self) -> Result<&Member, String> {
        if let Some(Member { name, .. }) = self.members.iter().find(|member| !member.is_up) {
            return Err(format!("waiting for {name}, which is down"));
        }
        if let Some(Member { name, progress, .. }) = self.first(|stage| stage == Stage::Preparing) {
            let reason = progress.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
            return Err(format!("waiting for {name} to fetch and verify its package{reason}"));
        }
        if let Some(name) = &self.straggler {
            return Err(format!("waiting for {name} to leave an earlier upgrade"));
        }
        self.first(|stage| stage != Stage::Done).ok_or_else(String::new)
    }

    /// The next step of the machine `me`, whose peer does not run on trial.
    pub fn step(&self, me: PeerId, local: Local) -> Step {
        let Some(own) = self.members.iter().find(|member| member.peer == me) else { return Step::Wait };
        match local {
            _ if own.progress.stage == Stage::Done || own.progress.stage.has_stopped() => Step::Wait,
            Local::Installed => Step::Confirm,
            Local::Rejected => Step::Fail,
            _ if !self.is_running() => Step::Skip,
            Local::Unprepared => Step::Prepare,
            // The report was refused.
            Local::Staged if own.progress.stage == Stage::Preparing => Step::Prepare,
            Local::Staged if self.turn().is_ok_and(|next| next.peer == me) => Step::Restart,
            Local::Staged => Step::Wait,
        }
    }

    pub fn status(&self) -> UpgradeStatus {
        let (state, detail) = match self.failure() {
            Some(failure) => ("stopped", Some(failure)),
            None if !self.is_running() => ("complete", None),
            None => ("running", Some(self.turn().map_or_else(|wait| wait, |next| format!("upgrading {}", next.name)))),
        };
        let row = |Member { peer, name, is_up, progress }: &Member| UpgradeMachineRow {
            name: name.clone(),
            id: peer.hex(),
            stage: progress.stage.name().into(),
            up: *is_up,
            version: Some(progress.version.clone()).filter(|version| !version.is_empty()),
            reason: progress.reason.clone(),
        };
        UpgradeStatus {
            state: state.into(),
            id: Some(self.plan.id.clone()),
            detail,
            user: Some(self.user.clone()),
            started_at: Some(rfc3339(self.at)),
            packages: self.plan.packages.iter().map(|package| package.name.clone()).collect(),
            machines: self.members.iter().map(row).collect(),
        }
    }
}
