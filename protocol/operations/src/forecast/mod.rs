//! The standing forecast: what would stay down after the loss of each machine and each rack.
//!
//! One peer simulates the losses after the cluster has changed, and publishes the [`Answer`] as a report. Every peer
//! compares the answer's digest with its own ledger, so none shows an outdated answer as current. Each reader adds the
//! ties and the present outages from its own ledger, so those never wait for a check.
//!
//! | Module | Contents |
//! |---|---|
//! | `losses` | The losses to check, and the facts that the ledger lacks |
//! | `outage` | The comparison of the services before and after one loss |
//! | `risk` | The outages of all losses, grouped for users |
//! | `assumptions` | What lies outside the cluster, and cannot be judged |
//! | `pace` | The wait for a settled cluster, and the CPU budget |
//!
//! # Invariants
//!
//! - A new input of placement belongs in that digest, or in the forecast's `Facts`.

mod assumptions;
mod losses;
mod outage;
mod pace;
mod risk;

use std::collections::BTreeSet;

use rialto_protocol::api::findings::Finding;
use rialto_protocol::api::listed;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::setting::{CLUSTER, Topic};
use rialto_protocol::view::{TieKind, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::findings::failing_routes;
pub use losses::{Facts, Job, Loss};
pub use outage::{Cause, Outage, outages};
pub use pace::{Budget, SETTLE_MS, Settling};
pub use risk::{Findings, Risk};

/// The name of the topic, of the report and of the work.
pub const NAME: &str = "forecast";
/// The name of the setting.
pub const MODE: &str = "mode";
/// The most live machines for which [`Mode::Auto`] runs the forecast.
pub const AUTO_MACHINES_MAX: u32 = 50;
/// A check that needs a simulation is slow in a cluster with more services than this.
const QUICK_SERVICES_MAX: usize = 100;
/// The length to which the error of a check is cut, in characters.
const ERROR_MAX: usize = 500;
const TOO_MANY_RISKS: &str = "the last check found too many risks to list them all";

/// When the standing forecast runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "ForecastMode")]
#[non_exhaustive]
pub enum Mode {
    /// Up to 50 machines.
    #[default]
    Auto,
    /// At any size.
    On,
    /// Never.
    Off,
}

/// The body of `PUT /v1/forecast`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ForecastSetting {
    pub mode: Mode,
}

impl ForecastSetting {
    pub fn new(mode: Mode) -> Self {
        Self { mode }
    }
}

impl Topic for ForecastSetting {
    const NAME: &'static str = NAME;
    const MAX: usize = 1;
}

/// The result of one check, which its peer publishes as a report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Answer {
    /// One more than that of the latest answer that its peer knew. An earlier worker's answer therefore never returns.
    version: u64,
    /// When its inputs were read, in ms since the Unix epoch.
    as_of: u64,
    /// The [`View::placement_digest`] of its inputs.
    pub digest: u64,
    /// The [`Facts::digest`] of its inputs. `None` after a failure that may not recur.
    pub facts: Option<u64>,
    findings: Findings,
    error: Option<String>,
    /// Whether something was down, so that the check did not cover it.
    saw_outage: bool,
}

impl Topic for Answer {
    const NAME: &'static str = NAME;
    const MAX: usize = 1;
}

impl Answer {
    /// The successor of the latest answer in `view`.
    pub fn new(view: &View<'_>, as_of: u64, digest: u64, facts: Option<u64>, found: Result<Findings, String>) -> Self {
        let version = latest(view).map_or(0, |answer| answer.version).saturating_add(1);
        let error = found.as_ref().err().map(|error| error.chars().take(ERROR_MAX).collect());
        Self {
            version,
            as_of,
            digest,
            facts,
            findings: found.unwrap_or_default().trimmed(),
            error,
            saw_outage: !view.outages().is_empty(),
        }
    }

    /// The text of the event that reports this answer. `None` if it says the same as the one before it.
    pub fn news(&self, view: &View<'_>) -> Option<String> {
        let lines = |answer: &Self| texts(with_ties(view, answer.findings.clone()).risks(view, CLUSTER));
        let before = latest(view).map(|answer| texts(answer.findings.risks(view, CLUSTER))).unwrap_or_default();
        let now = texts(self.findings.risks(view, CLUSTER));
        let text = || match lines(self) {
            all if all.is_empty() => {
                outage(view, CLUSTER, &self.findings).unwrap_or_else(|| self.findings.summary(&[]))
            }
            all => all.join("; "),
        };
        (self.error.is_none() && now != before).then(text)
    }
}

/// How far the standing forecast can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "ForecastState")]
#[non_exhaustive]
pub enum State {
    /// The answer describes the cluster as it is.
    Current,
    /// The cluster has changed since the answer, and a new check follows.
    Outdated,
    /// The first check has not finished.
    Pending,
    /// The last check gave no answer.
    Failed,
    /// It is switched off, or the cluster is too large for `auto`, or only one machine is up.
    Off,
    /// A state of a later version.
    #[serde(other)]
    Unknown,
}

/// The response of `GET /v1/forecast`: what would stay down after the loss of one machine or one rack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct StandingForecast {
    pub mode: Mode,
    pub state: State,
    /// Whether everything works, and still would after the loss of any one machine. It is `null` unless the state is `current`.
    pub survives: Option<bool>,
    /// The state and the answer in one line.
    pub summary: String,
    /// When the last check read the cluster, in RFC 3339.
    pub checked_at: Option<String>,
    /// What that check found, and the risks that need no check.
    pub risks: Vec<Risk>,
    /// What the forecast cannot judge, and takes for granted.
    #[serde(default)]
    pub assumptions: Vec<String>,
    /// Whether `risks` may lack those of some apps.
    #[serde(skip)]
    is_cut: bool,
}

fn mode(view: &View<'_>) -> Mode {
    view.setting::<ForecastSetting>(CLUSTER, MODE).map(|setting| setting.value.mode).unwrap_or_default()
}

/// Why no peer runs the forecast. `None` if one does.
fn why_off(view: &View<'_>) -> Option<&'static str> {
    match (mode(view), view.members_seen()) {
        (Mode::Off, _) => Some("switched off"),
        (_, ..=1) => Some("only one machine is up, so its loss stops everything"),
        (Mode::Auto, machines) if machines > AUTO_MACHINES_MAX => {
            Some("off above 50 machines; `rialto forecast enable` switches it on")
        }
        _ => None,
    }
}

/// Whether some peer must keep the answer current.
pub fn is_on(view: &View<'_>) -> bool {
    why_off(view).is_none()
}

/// Whether the mode rules the forecast out. The loss of all other machines only interrupts it.
pub(crate) fn is_switched_off(view: &View<'_>) -> bool {
    mode(view) == Mode::Off || !is_on(view) && view.members_seen() > 1
}

/// The latest answer of any peer.
pub fn latest(view: &View<'_>) -> Option<Answer> {
    let reports = view.reports_of::<Answer>(CLUSTER, NAME).into_iter();
    reports.max_by_key(|report| (report.value.version, report.peer)).map(|report| report.value)
}

fn with_ties(view: &View<'_>, mut findings: Findings) -> Findings {
    findings.add_ties(view, view.machine_ties(&|_, _| Vec::new()));
    findings
}

fn texts(risks: Vec<Risk>) -> Vec<String> {
    risks.into_iter().map(|risk| risk.text).collect()
}

/// Says what does not work in a scope now.
fn outage(view: &View<'_>, scope: &str, findings: &Findings) -> Option<String> {
    let all = view.outages().into_iter().chain(failing_routes(view));
    let own = all.filter(|one| scope == CLUSTER || one.namespace.as_deref() == Some(scope));
    let mut names: BTreeSet<String> = own.map(|finding| finding.subject).collect();
    names.extend(findings.lacks_quorum.then(|| "the lock group".into()));
    (!names.is_empty()).then(|| format!("no all-clear during the outage of {}", listed(names)))
}

/// The forecast for a namespace, or with [`CLUSTER`] for all.
pub fn standing(view: &View<'_>, scope: &str) -> StandingForecast {
    with_answer(view, scope, latest(view))
}

/// Like [`standing`], for the check of one app. The risks of other apps may have crowded out its own. The forecast then
/// gives no all-clear, and has what arithmetic finds.
pub(crate) fn standing_of_app(view: &View<'_>, scope: &str, app: &str) -> StandingForecast {
    let forecast = standing(view, scope);
    if !forecast.is_cut || forecast.state != State::Current {
        return forecast;
    }

    let mut forecast =
        StandingForecast { state: State::Failed, survives: None, summary: TOO_MANY_RISKS.into(), ..forecast };
    if view.members_seen() > AUTO_MACHINES_MAX {
        return forecast;
    }

    forecast.risks.retain(|risk| risk.concerns(app));
    let view = view.in_namespace(scope);
    with_risks(forecast, risks_by_arithmetic(&view, app, &Job::new(&view, Facts::default())))
}

/// Like [`standing`], but from a check of its own, which is not published. `None` if only the worker can tell.
///
/// It finds the volumes of an image only for the services that `facts` covers.
pub(crate) fn without_simulation(view: &View<'_>, scope: &str, facts: Facts) -> Option<StandingForecast> {
    // The arithmetic occupies the brain, for a time that grows with the number of machines.
    if facts.voters.is_empty() || view.members_seen() > AUTO_MACHINES_MAX {
        return None;
    }

    let job = Job::new(view, facts);
    if job.needs_simulation() {
        return None;
    }

    let answer = Answer {
        as_of: view.cluster_time(),
        digest: view.placement_digest(),
        findings: job.first_findings(),
        ..Answer::default()
    };
    Some(with_answer(view, scope, Some(answer)))
}

/// Whether the next answer is likely to take long. Pending tasks need a simulation, whose time grows with the cluster.
fn is_slow(view: &View<'_>) -> bool {
    let services: usize = view.lasting_apps().map(|(_, spec)| spec.services.len()).sum();
    services > QUICK_SERVICES_MAX || view.has_pending_tasks()
}

/// Like [`standing`] for one app of the view's namespace, with the further risks that arithmetic finds. The state stays as
/// it is, because a simulation may find more.
///
/// `None` if the next answer is worth waiting for: it comes soon, or it decides whether the app has a serious risk.
pub(crate) fn known_so_far(view: &View<'_>, app: &str, facts: Facts) -> Option<StandingForecast> {
    if view.members_seen() > AUTO_MACHINES_MAX || !is_slow(view) {
        return None;
    }

    let scope = view.current_namespace();
    let mut forecast = standing(view, scope);
    forecast.risks.retain(|risk| risk.concerns(app));
    let job = Job::new(view, facts);
    let found = risks_by_arithmetic(view, app, &job);

    let spec = view.app_spec(app)?;
    let is_accepted = |risk: &Risk| {
        let name = risk.service.as_deref().and_then(|service| service.split_once('.')).map(|(_, name)| name);
        name.and_then(|name| spec.services.get(name)).is_some_and(|service| service.accepts(Finding::FORECAST))
    };
    let lacks_room =
        found.iter().any(|risk| risk.cause == Cause::Tight && !risk.machines.is_empty() && !is_accepted(risk));

    // The change may have cured a risk of the last answer.
    let ties = with_ties(view, Findings::default()).risks(view, scope);
    let is_confirmed = |known: &Risk| found.iter().chain(&ties).any(|risk| risk.covers(known));
    let has_room = || job.losses.iter().all(|loss| view.has_room_for_app(app, &loss.machines));
    let is_decided = lacks_room || job.has_quorum_without(&[]) && forecast.risks.iter().all(is_confirmed) && has_room();

    is_decided.then(|| with_risks(forecast, found))
}

/// The risks of one app of the view's namespace that need no simulation.
fn risks_by_arithmetic(view: &View<'_>, app: &str, job: &Job) -> Vec<Risk> {
    let mut findings = job.first_findings();
    for loss in &job.losses {
        for (app, name) in view.services_without_room(app, &loss.machines) {
            findings.add(loss, Outage::of_service(view, &app, &name, Cause::Tight));
        }
    }

    let mut risks = findings.risks(view, view.current_namespace());
    risks.retain(|risk| risk.concerns(app));
    risks
}

fn with_risks(mut forecast: StandingForecast, risks: Vec<Risk>) -> StandingForecast {
    for risk in risks {
        if !forecast.risks.iter().any(|known| known.covers(&risk)) {
            forecast.risks.push(risk);
        }
    }
    forecast
}

fn with_answer(view: &View<'_>, scope: &str, answer: Option<Answer>) -> StandingForecast {
    let mut forecast = StandingForecast {
        mode: mode(view),
        state: State::Pending,
        survives: None,
        summary: "the first check has not finished".into(),
        checked_at: None,
        risks: Vec::new(),
        assumptions: Vec::new(),
        is_cut: false,
    };
    if let Some(reason) = why_off(view) {
        return StandingForecast { state: State::Off, summary: reason.into(), ..forecast };
    }
    let findings = with_ties(view, answer.as_ref().map(|answer| answer.findings.clone()).unwrap_or_default());
    forecast.risks = findings.risks(view, scope);
    forecast.is_cut = findings.is_cut;
    forecast.assumptions = assumptions::of_scope(view, scope);
    let Some(answer) = answer else { return forecast };
    forecast.checked_at = Some(rfc3339(answer.as_of));
    let risks = &forecast.risks;
    (forecast.state, forecast.summary) = match &answer.error {
        // The error can name the tasks of any namespace.
        Some(error) if scope == CLUSTER => (State::Failed, format!("the last check failed: {error}")),
        Some(_) => (State::Failed, "the last check failed".into()),
        None if !findings.is_conclusive(risks) => (State::Failed, TOO_MANY_RISKS.into()),
        None if answer.digest == view.placement_digest() => {
            let outage = outage(view, scope, &findings);
            forecast.survives = Some(outage.is_none() && risks.iter().all(|risk| risk.machines.is_empty()));
            (State::Current, outage.unwrap_or_else(|| findings.summary(risks)))
        }
        None => {
            let found = if risks.is_empty() { "no risk is" } else { "these risks are" };
            (State::Outdated, format!("checking again, because the cluster has changed; {found} known so far"))
        }
    };
    forecast
}

/// One sentence for each risk in a namespace, or with [`CLUSTER`] in all. `None` while there is no answer.
///
/// An answer counts until the next one replaces it, so its risks do not change while a check is in progress.
pub fn risks(view: &View<'_>, scope: &str) -> Option<Vec<String>> {
    let answer = latest(view).filter(|answer| answer.error.is_none() && is_on(view))?;
    let findings = with_ties(view, answer.findings);
    let risks = findings.risks(view, scope);
    findings.is_conclusive(&risks).then(|| texts(risks))
}

/// Whether a scope without [`risks`] may be told that it survives.
pub(crate) fn is_all_clear(view: &View<'_>, scope: &str) -> bool {
    latest(view).is_some_and(|answer| {
        is_on(view)
            && answer.error.is_none()
            && answer.findings.is_conclusive(&[])
            && outage(view, scope, &answer.findings).is_none()
            && (!answer.saw_outage || answer.digest == view.placement_digest())
    })
}

/// Says what the loss of these machines costs beyond the tasks that stay pending.
#[doc(hidden)]
pub fn broken_ties(view: &View<'_>, lost: &[PeerId]) -> Vec<String> {
    let mut ties = view.machine_ties(&|_, _| Vec::new());
    ties.retain(|tie| !matches!(tie.kind, TieKind::Volume | TieKind::Constraint));
    ties.retain(|tie| tie.machines.iter().all(|machine| lost.contains(machine)));
    BTreeSet::from_iter(ties.iter().map(|tie| Outage::of_tie(view, tie).effect(CLUSTER))).into_iter().collect()
}
