//! Routes triggers and changes to the components. No decision is made here.
//!
//! - `messages`: messages from other peers and from this peer to itself.
//! - `requests`: requests of clients.
//! - `records`: records that arrive, are restored or have become durable.
//! - `changes`: what a record or a component has changed.

mod changes;
mod messages;
mod records;
mod requests;

use crate::brain::{Brain, agent, copies, volumes};
use crate::model::traffic::Traffic;
use crate::trigger::Trigger;

impl Brain {
    /// Passes a trigger to the component that handles it.
    pub(super) fn route(&mut self, trigger: Trigger) {
        let env = &mut self.env;
        match trigger {
            // The tick that follows does the work that is due.
            Trigger::Woke => {}
            Trigger::Request { id, request } => self.route_request(id, request),

            // Other peers.
            Trigger::Link { peer, up } => {
                env.peers.link_changed(env.cx.now(), &peer, up);
                self.identity.link_changed(&peer, up);
                self.cluster.places.link_changed(peer, up);
                self.gossip.linked(env, peer, up);
            }
            Trigger::Received { from, message, verified } => self.route_message(from, message, verified),
            Trigger::LinkProbed { peer, is_unacknowledged } => {
                env.peers.link_probed(env.cx.now(), &peer, is_unacknowledged)
            }
            Trigger::Place(fact) => self.cluster.places.learn(env, *fact),

            // The store and the key.
            Trigger::Committed { commit, signatures } => self.committed(commit, &signatures),
            Trigger::Stored { token } => self.gossip.stored(&mut env.cx, token),
            Trigger::VitalsSigned { counter, signature } => self.gossip.report_signed(env, counter, signature),

            // Tasks.
            Trigger::Prepared { job, result } => {
                self.copies.job_finished(env, job, result.is_ok());
                self.agent.job_finished(env, job, result);
            }
            Trigger::Task { claim, report } => self.agent.reported(env, claim, report),
            Trigger::Silent { claim } => self.agent.mark_silent(&claim),
            Trigger::KilledForShortage(claim) => self.agent.killed_for_shortage(env, claim),
            Trigger::TasksFound => self.tasks_found(),
            Trigger::RequestsEnded(claim) => self.agent.requests_ended(env, claim),

            // The lock group.
            Trigger::Lease { claim, word } => self.agent.handle_lease(env, claim, word),
            Trigger::Rights { namespace, result } => self.agent.handle_rights(env, &namespace, result),
            Trigger::Permits { name, result } => self.agent.handle_permits(env, &name, result),
            Trigger::SoleVoter(voter) => env.sole_voter = voter,

            // Volumes.
            Trigger::Volumes(scan) => self.resources.volumes_scanned(env, *scan),
            Trigger::Snapshots { volume, record } => volumes::publish_snapshots(env, volume, &record),
            Trigger::Transfer { id, report } => {
                self.copies.handle_transfer(env, id, &report);
                self.moves.handle_transfer(env, id, report);
            }
            Trigger::Copy { volume, report } => self.copies.reported(volume, *report),
            Trigger::CopySupport(support) => copies::set_support(env, support),

            // Measurements.
            Trigger::Tried { ability, result } => self.agent.tried(env, ability, result),
            Trigger::Measured { load_millis, images, disk_full } => {
                self.agent.measured(env, load_millis, images, disk_full)
            }
            Trigger::CpuMeasured { tasks } => agent::report_cpu(env, tasks),
            Trigger::Sample(sample) => self.agent.sampled(env, &sample),
            Trigger::DiskMeasured { namespace, measured } => self.agent.disk_measured(env, &namespace, &measured),
            Trigger::DiskFree(bytes) => self.agent.free_space_measured(env, bytes),
            Trigger::VolumeDiskFree(bytes) => self.agent.volume_space_measured(bytes),
            Trigger::Traffic(samples) => {
                self.agent.proxy_sampled(env, samples);
                self.steward.resize_by_traffic(env);
            }
            Trigger::Demand { app, service } => self.agent.report_traffic(env, vec![Traffic::of(app, service)]),

            // Only the simulator sends these.
            Trigger::ConfineRuns(bug) => {
                env.confinement.is_forced = true;
                env.confinement.bug = bug;
            }
            Trigger::IgnoreHostOwners => env.state.ignore_host_owners(),
            Trigger::Inject(bug) => env.cx.inject_copy_bug(bug),
            Trigger::InjectGangBug(bug) => env.cx.gang_bug = Some(bug),
            Trigger::InjectHoldBug(bug) => env.cx.hold_bug = Some(bug),
            Trigger::InjectOutageBug(bug) => env.cx.outage_bug = Some(bug),
            Trigger::InjectResizeBug(bug) => env.cx.resize_bug = Some(bug),
            Trigger::InjectResultBug(bug) => env.cx.result_bug = Some(bug),
            Trigger::InjectRetryBug(bug) => env.cx.retry_bug = Some(bug),
            Trigger::InjectSleepBug(bug) => env.cx.sleep_bug = Some(bug),
            Trigger::InjectSpareBug(bug) => self.agent.inject_spare_bug(bug),
            Trigger::InjectSummaryBug(bug) => env.cx.summary_bug = Some(bug),
        }
    }

    /// Resumes this machine's tasks once the executor has reported them, unless the daemon is unsure of its identity.
    pub(super) fn tasks_found(&mut self) {
        if !self.identity.defers_tasks() {
            self.copies.start(&mut self.env, &mut self.agent);
            self.agent.resume_tasks(&mut self.env);
            self.deliver_changes();
            self.cluster.switch_on(&mut self.env, &mut self.agent);
            self.cluster.refute_when_known(&mut self.env, &mut self.agent);
        }
    }
}
