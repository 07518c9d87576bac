//! Decides from a proxy's counters which routes answer errors. A machine reports only when that set changes.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::findings::Finding;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::setting::{SettingChange, Topic};
use rialto_protocol::view::View;
use serde::{Deserialize, Serialize};

/// A route begins to fail with this many errors, if they are this percentage of its responses.
const ERRORS_MIN: u64 = 3;
const FAILING_PERCENT: u64 = 20;
/// It has recovered below this percentage.
const RECOVERED_PERCENT: u64 = 5;
/// Errors are forgotten after this time without another, in ms. A route without requests cannot show its recovery.
const FORGOTTEN_MS: u64 = 900_000;
/// The most routes in the report of one namespace.
const ROUTES_MAX: usize = 40;
const REPORT: &str = "proxy";

/// The IDs of a namespace's routes that fail at one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct RouteErrors {
    routes: BTreeSet<String>,
}

impl Topic for RouteErrors {
    const NAME: &'static str = "route errors";
    const MAX: usize = 1;
}

/// A route's numbers of responses with the status 1xx to 5xx.
type Responses = [u64; 5];

#[derive(Clone, Copy, Debug, Default)]
struct Route {
    totals: Responses,
    /// The errors of the samples in a row that had too many.
    errors: u64,
    last_error_ms: u64,
    /// Whether the last errors may have ended with a failover: the route had no ready task, or a request also succeeded.
    may_have_ended: bool,
}

impl Route {
    fn add(&mut self, totals: Responses, has_tasks: bool, now_ms: u64) {
        let has_restarted = totals.iter().zip(self.totals).any(|(now, before)| *now < before);
        let before = if has_restarted { Responses::default() } else { self.totals };
        let new: Responses = std::array::from_fn(|class| totals[class] - before[class]);
        let [upgrades, successes, .., errors] = new;
        self.totals = totals;
        let percent = if self.errors >= ERRORS_MIN { RECOVERED_PERCENT } else { FAILING_PERCENT };
        if errors > 0 && errors * 100 >= new.iter().sum::<u64>() * percent {
            self.errors += errors;
            self.last_error_ms = now_ms;
            self.may_have_ended = !has_tasks || upgrades + successes > 0;
        } else if upgrades + successes > 0
            || self.may_have_ended && has_tasks
            || now_ms >= self.last_error_ms + FORGOTTEN_MS
        {
            // The proxy redirects and refuses by itself, so those responses prove nothing about the tasks.
            self.errors = 0;
        }
    }
}

/// One machine's watch over its proxy.
#[derive(Debug, Default)]
pub struct RouteWatch {
    /// `None` before the first sample.
    routes: Option<BTreeMap<String, Route>>,
}

impl RouteWatch {
    /// Takes the totals of each route by its ID, and returns the changes to this machine's reports.
    ///
    /// The first sample is only the baseline, because a proxy outlives its daemon.
    pub fn step(
        &mut self,
        view: &View<'_>,
        me: PeerId,
        now_ms: u64,
        totals: BTreeMap<String, Responses>,
    ) -> Vec<SettingChange> {
        let own = view.reports::<RouteErrors>().into_iter().filter(|report| report.peer == me);
        let reported: BTreeMap<String, RouteErrors> = own.map(|report| (report.scope, report.value)).collect();
        let mut wanted: BTreeMap<String, RouteErrors> = BTreeMap::new();
        let mut routes = BTreeMap::new();
        let unserved = LazyCell::new(|| {
            let mut all = view.routes();
            all.retain(|route| route.backends.is_empty() && !view.sleeps(&route.app, &route.service));
            BTreeSet::from_iter(all.iter().map(|route| route.id()))
        });
        for (id, totals) in totals {
            let namespace = id.split('/').next().unwrap_or_default();
            let mut route = match &self.routes {
                Some(known) => known.get(&id).copied().unwrap_or_default(),
                None => {
                    let was_failing = reported.get(namespace).is_some_and(|report| report.routes.contains(&id));
                    Route {
                        totals,
                        errors: if was_failing { ERRORS_MIN } else { 0 },
                        last_error_ms: now_ms,
                        ..Route::default()
                    }
                }
            };
            let is_in_doubt = route.errors > 0 || totals[4] != route.totals[4];
            route.add(totals, !is_in_doubt || !unserved.contains(&id), now_ms);
            if route.errors >= ERRORS_MIN {
                let failing = &mut wanted.entry(namespace.into()).or_default().routes;
                failing.extend((failing.len() < ROUTES_MAX).then(|| id.clone()));
            }
            routes.insert(id, route);
        }
        self.routes = Some(routes);
        let scopes: BTreeSet<&String> = reported.keys().chain(wanted.keys()).collect();
        let changed = scopes.into_iter().filter(|scope| reported.get(*scope) != wanted.get(*scope));
        changed.map(|scope| SettingChange::report(scope, REPORT, wanted.get(scope))).collect()
    }
}

/// The routes of all namespaces that fail at a machine that is up.
pub(crate) fn failing_routes(view: &View<'_>) -> Vec<Finding> {
    let reports = view.reports::<RouteErrors>();
    if reports.is_empty() {
        return Vec::new();
    }
    let live = view.live_members();
    let current = reports.iter().filter(|report| live.contains(&report.peer));
    let failing: BTreeSet<&String> = current.flat_map(|report| &report.value.routes).collect();
    let mut all = Vec::new();
    for route in view.routes().into_iter().filter(|route| failing.contains(&route.id())) {
        let app = &route.app;
        let spec = view.in_namespace(&app.namespace).app_spec(&app.name);
        // A user has stopped the service.
        if spec.is_none_or(|spec| spec.services.get(&route.service).is_none_or(|service| service.replicas == 0)) {
            continue;
        }
        let service = format!("{}.{}", app.name, route.service);
        let text = format!("the route {} of {service} answers with errors", route.name());
        let mut finding = Finding::new(Finding::ROUTE_ERRORS, Some(&app.namespace), route.name(), text);
        finding.cure = Some(format!("see `{} logs {service}`", cli_for(&app.namespace)));
        finding.cause = Some((Finding::SERVICE_DOWN, service));
        all.push(finding.in_app(&app.name));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the route fails after each sample of successes, redirects and errors.
    fn verdicts<const N: usize>(samples: [(u64, u64, u64); N]) -> [bool; N] {
        let mut route = Route::default();
        samples.map(|(successes, redirects, errors)| {
            let [_, ok, moved, _, failed] = route.totals;
            route.add([0, ok + successes, moved + redirects, 0, failed + errors], true, 0);
            route.errors >= ERRORS_MIN
        })
    }

    #[test]
    fn rare_requests_add_up_and_only_a_success_ends_the_failure() {
        let samples = [(0, 0, 1), (0, 0, 0), (0, 1, 1), (0, 0, 1), (0, 5, 0), (1, 0, 0)];
        assert_eq!(verdicts(samples), [false, false, false, true, true, false]);
    }

    #[test]
    fn a_busy_route_fails_and_recovers_at_different_shares() {
        assert_eq!(verdicts([(90, 0, 10), (50, 0, 50), (90, 0, 10), (99, 0, 1)]), [false, true, true, false]);
    }

    #[test]
    fn the_errors_of_a_failover_end_without_further_requests() {
        assert_eq!(verdicts([(0, 0, 9), (2, 0, 4), (0, 0, 0)]), [true, true, false]);
        let mut route = Route::default();
        let errors = [false, false, true].map(|has_tasks| {
            route.add([0, 0, 0, 0, 9], has_tasks, 0);
            route.errors
        });
        assert_eq!(errors, [9, 9, 0]);
    }

    #[test]
    fn a_failure_outlasts_a_new_proxy_but_not_a_long_silence() {
        let mut route = Route::default();
        route.add([0, 0, 0, 0, 9], true, 0);
        route.add([0; 5], true, 1_000);
        assert_eq!(route.errors, 9);
        route.add([0; 5], true, FORGOTTEN_MS);
        assert_eq!(route.errors, 0);
    }
}
