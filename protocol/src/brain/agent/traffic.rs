//! Reports the traffic of this machine's proxy to the stewards that need it.

use std::collections::BTreeMap;

use super::Agent;
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::model::traffic::{SAMPLE_FRESH_MS, Traffic};
use crate::wire::PROTOCOL_POOL;
use crate::wire::traffic::TrafficMessage;

/// The maximum number of services in one report.
const REPORT_SERVICES_MAX: usize = 1_024;

/// What this daemon knows about the use of its proxy. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct ProxyUse {
    /// The times of the first and the latest sample.
    sampled_ms: Option<(u64, u64)>,
    /// When each service that can sleep was last used.
    used_ms: BTreeMap<(AppId, String), u64>,
}

impl Agent {
    /// Handles a periodic sample of the proxy.
    pub(in crate::brain) fn proxy_sampled(&mut self, env: &mut Env, samples: Vec<Traffic>) {
        let now = env.cx.now().ms;
        self.proxy.sampled_ms = Some((self.proxy.sampled_ms.map_or(now, |(first_ms, _)| first_ms), now));
        self.proxy.used_ms.retain(|(app, service), _| env.state.can_sleep(app, service));
        self.report_traffic(env, samples);
    }

    /// Sends each steward the parts of the samples that the options of its services need.
    pub(in crate::brain) fn report_traffic(&mut self, env: &mut Env, samples: Vec<Traffic>) {
        let mut reports: BTreeMap<PeerId, Vec<Traffic>> = BTreeMap::new();
        for sample in samples.into_iter().filter_map(|sample| needed_part(env, sample)) {
            if let Some(document) = env.state.documents().get(&sample.app).filter(|_| sample.is_used) {
                let leader = document.spec.leader(&sample.service).to_string();
                self.proxy.used_ms.insert((sample.app.clone(), leader), env.cx.now().ms);
            }
            if let Some(steward) = env.steward_of(&sample.app).filter(|peer| env.state.supports(peer, PROTOCOL_POOL)) {
                reports.entry(steward).or_default().push(sample);
            }
        }
        for (steward, samples) in reports {
            for some in samples.chunks(REPORT_SERVICES_MAX) {
                env.cx.send(steward, TrafficMessage::Traffic(some.to_vec()));
            }
        }
    }

    /// Tells a steward for how long a service has had no request here. The proxy outlives the daemon, so nothing is known
    /// about the time before the first sample. Without a current sample there is no response.
    pub(in crate::brain) fn report_idle(&self, env: &mut Env, to: PeerId, app: AppId, service: String, round: u64) {
        let now = env.cx.now().ms;
        let sampled = self.proxy.sampled_ms.filter(|(_, last_ms)| now <= last_ms + SAMPLE_FRESH_MS);
        let Some((first_ms, _)) = sampled.filter(|_| env.state.can_sleep(&app, &service)) else { return };
        let used_ms = self.proxy.used_ms.get(&(app.clone(), service.clone())).copied().unwrap_or(first_ms);
        env.cx.send(to, TrafficMessage::Idle { app, service, round, idle_ms: now - used_ms });
    }
}

/// Removes what the service's steward does not need. Returns `None` if nothing is left.
fn needed_part(env: &Env, mut sample: Traffic) -> Option<Traffic> {
    let spec = &env.state.documents().get(&sample.app).filter(|document| !document.deleted)?.spec;
    let (service, leader) = (spec.services.get(&sample.service)?, spec.services.get(spec.leader(&sample.service))?);
    sample.is_used &= leader.can_sleep();
    if leader.autoscale.is_none_or(|policy| policy.requests.is_none()) {
        sample.concurrency_milli = 0;
    }
    let progress = service.options().error_limit.and_then(|_| env.state.progress_of(&sample.app, &sample.service));
    let watched = progress.filter(|held| held.is_on() && !held.back).map(|held| held.to);
    sample.responses.retain(|(revision, responses, _)| Some(*revision) == watched && *responses > 0);
    (sample.is_used || sample.concurrency_milli > 0 || !sample.responses.is_empty()).then_some(sample)
}
