//! The one list of findings. `status` and notifications show its symptoms. `rialto check`, the metrics and the dashboard
//! also show its risks.
//!
//! | Module | Contents |
//! |---|---|
//! | `symptoms` | What is wrong now, beyond [`View::findings`] |
//! | `route_errors` | When a route counts as failing, and each machine's report of that |
//! | `risks` | What one failure would cost: the advice for each app, the forecast, and missing precautions |
//! | `causes` | The finding that explains another |
//! | `patch` | The override file that removes an app's risks |

mod causes;
mod patch;
mod risks;
mod route_errors;
mod symptoms;

use rialto_protocol::api::findings::{Finding, Kind, Severity};
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use patch::{Loss, is_patched};
pub use patch::{Patch, PatchOptions, patch};
pub use route_errors::RouteWatch;
pub(crate) use route_errors::failing_routes;
pub use symptoms::reported_symptoms;

use crate::forecast::{Facts, StandingForecast, State, known_so_far, standing, standing_of_app, without_simulation};

/// The most findings in a response.
const ROWS_MAX: usize = 5_000;

/// The response of `GET /v1/findings`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FindingList {
    /// The serious findings come first, and each consequence follows its cause.
    pub findings: Vec<FindingRow>,
    /// Whether the standing forecast is checking a change, so that the list may soon differ.
    pub is_checking: bool,
    /// Whether that check is likely to take too long to wait for. Only the findings of one app say so.
    #[serde(default)]
    pub is_slow: bool,
}

/// Something that is wrong, or that would go wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FindingRow {
    /// Such as `single_copy`. Later versions can add kinds.
    pub kind: String,
    /// `null` if it belongs to no single namespace.
    pub namespace: Option<String>,
    /// The name of the app, service, volume, route or machine.
    pub subject: String,
    pub severity: Severity,
    pub text: String,
    pub cure: String,
    /// The subject of the finding that explains this one.
    pub cause: Option<String>,
}

/// What is wrong now in a namespace, or with [`CLUSTER`] anywhere. It includes the uncertain findings.
pub(crate) fn symptoms(view: &View<'_>, scope: &str) -> Vec<Finding> {
    let mut all = if scope == CLUSTER { view.cluster_findings() } else { view.in_namespace(scope).findings() };
    all.extend(reported_symptoms(view, scope));
    causes::link(&mut all);
    all
}

/// The symptoms and the risks of a namespace, or with [`CLUSTER`] of everything. With `app`, only those that concern it.
pub fn findings(view: &View<'_>, scope: &str, app: Option<&str>) -> Vec<Finding> {
    select(view, scope, app, &forecast_for(view, scope, app))
}

/// Like [`findings`], as a response. `local` are the findings that only the responding machine knows.
pub fn list(view: &View<'_>, scope: &str, app: Option<&str>, local: Vec<Finding>) -> FindingList {
    let forecast = forecast_for(view, scope, app);
    let mut all = select(view, scope, app, &forecast);
    all.extend(local);
    FindingList { findings: rows(all), is_checking: is_checking(&forecast), is_slow: false }
}

/// The [`list`] of an app of the view's namespace, as it will be once the standing forecast is current. `None` if that
/// needs a simulation. `facts` must have the voters, and the volumes of this app's images.
#[doc(hidden)]
pub fn list_ahead_of_forecast(view: &View<'_>, app: &str, facts: Facts) -> Option<FindingList> {
    let scope = view.current_namespace();
    let forecast = without_simulation(view, scope, facts)?;
    Some(FindingList { findings: rows(select(view, scope, Some(app), &forecast)), is_checking: false, is_slow: false })
}

/// The [`list`] of an app of the view's namespace, with the risks that are known without the next forecast. `None` if that
/// forecast is worth waiting for. The list still warns that room to fail over is not confirmed.
#[doc(hidden)]
pub fn list_despite_slow_forecast(view: &View<'_>, app: &str, facts: Facts) -> Option<FindingList> {
    let forecast = known_so_far(view, app, facts)?;
    let findings = rows(select(view, view.current_namespace(), Some(app), &forecast));
    is_checking(&forecast).then_some(FindingList { findings, is_checking: true, is_slow: true })
}

fn forecast_for(view: &View<'_>, scope: &str, app: Option<&str>) -> StandingForecast {
    app.map_or_else(|| standing(view, scope), |app| standing_of_app(view, scope, app))
}

fn is_checking(forecast: &StandingForecast) -> bool {
    matches!(forecast.state, State::Pending | State::Outdated)
}

fn select(view: &View<'_>, scope: &str, app: Option<&str>, forecast: &StandingForecast) -> Vec<Finding> {
    let mut all = symptoms(view, scope);
    all.retain(|finding| !finding.is_uncertain);
    if let Some(app) = app {
        let is_own = |finding: &Finding| finding.apps.contains(app);
        let causes: Vec<_> = all.iter().filter(|one| is_own(one)).filter_map(|one| one.cause.clone()).collect();
        let is_common = |kind| [Finding::QUORUM_LOST, Finding::NOTIFICATION_FAILED].contains(&kind);
        all.retain(|one| is_own(one) || is_common(one.kind) || causes.contains(&(one.kind, one.subject.clone())));
    }
    risks::add(&mut all, view, scope, app, forecast);
    all
}

/// Orders findings for a reader, and gives each a cure.
pub fn rows(findings: Vec<Finding>) -> Vec<FindingRow> {
    let row = |finding: Finding| {
        let usual = Kind::of(finding.kind).map_or("", |kind| kind.cure);
        let cli = finding.namespace.as_deref().map_or("rialto".into(), |namespace| cli_for(namespace).to_string());
        FindingRow {
            kind: finding.kind.into(),
            cure: finding.cure.unwrap_or_else(|| usual.replace("`rialto ", &format!("`{cli} "))),
            namespace: finding.namespace,
            subject: finding.subject,
            severity: finding.severity,
            text: finding.text,
            cause: finding.cause.map(|(_, subject)| subject),
        }
    };
    causes::ordered(findings).into_iter().take(ROWS_MAX).map(row).collect()
}
