//! Routes the messages of other peers, and those that this peer sent to itself.

use crate::action::Action;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::steward::Steward;
use crate::brain::{Brain, cluster, gossip, journals};
use crate::effect::BadInput;
use crate::wire::failover::FailoverMessage;
use crate::wire::traffic::TrafficMessage;
use crate::wire::{Message, PeerMessage};

impl Brain {
    /// Passes a message to the router of its family.
    pub(super) fn route_message(&mut self, from: PeerId, message: PeerMessage, verified: bool) {
        // The enum belongs to another crate and is not exhaustive, so the lint is what reports a forgotten variant.
        #[deny(clippy::wildcard_enum_match_arm)]
        match message {
            PeerMessage::Message(message) => self.received(from, message, verified),
            PeerMessage::Run(message) => self.confined.receive(&mut self.env, &mut self.agent, from, message),
            PeerMessage::Failover(message) => failover_received(&mut self.env, &mut self.agent, from, message),
            PeerMessage::Traffic(message) => {
                traffic_received(&mut self.env, &mut self.agent, &mut self.steward, from, message)
            }
            _ => unreachable!(),
        }
    }

    /// Routes a message of protocol 3 or older, if it comes from a member and is verified.
    pub(in crate::brain) fn received(&mut self, from: PeerId, message: Message, verified: bool) {
        let env = &mut self.env;
        if !env.state.ledger().is_admitted(&from) {
            return env.cx.report(Some(from), BadInput::Unadmitted);
        }
        if env.state.index().departed.contains_key(&from) {
            return self.gossip.notify_removed(&mut env.cx, &env.state, from);
        }
        if !verified && !env.cx.has(InjectedBug::TrustUnverified) {
            return env.cx.report(Some(from), BadInput::Signature);
        }
        if self.identity.ignores(&message) {
            return;
        }

        match message {
            Message::Heartbeat { life, clock } => {
                env.peers.record_heartbeat(&env.state, env.cx.now(), from, life, &clock);
                env.repeat_suspicion(from);
                if env.peers.members().has_missed_suspicion(env.cx.now(), &from) {
                    self.gossip.request_sync(from);
                }
            }
            Message::CheckIn(check_in) => self.identity.take_check_in(env, from, *check_in),
            Message::Sightings(sightings) => self.identity.take_sightings(env, from, &sightings),
            Message::Frame(frame) => self.take_frame(from, &frame),
            Message::Vitals(vitals) => self.gossip.take_reports(env, from, vitals),
            Message::Prune => self.gossip.pruned(&mut env.cx, from),
            Message::Have(have) => self.gossip.take_have(env, from, &have),
            Message::Graft { after } => self.gossip.take_graft(env, from, &after),
            Message::Want(rings) => gossip::send_reports(env, from, &rings),
            Message::Compare { sums, yours } => gossip::take_compare(env, from, &sums, yours),
            Message::Digest { of, ranges, owners } => self.gossip.take_digest(env, from, of, &ranges, &owners),
            Message::Pull { after, on } => {
                self.identity.pull_before_listing(env, from, &after);
                gossip::answer_pull(env, from, &after, on);
            }
            Message::Records(records) => self.take_records(from, records),
            Message::Keep { token, records } => {
                records.iter().for_each(|record| self.take_alone(record));
                let is_replayed = journals::confirm_segments(&mut self.env, &records);
                self.gossip.acknowledge_copies(&mut self.env, from, token, &records, is_replayed);
            }
            Message::Kept { token, applicable } => {
                if !self.journals.handle_confirmation(env, from, token, applicable) {
                    self.requests.handle_copy_ack(env, from, token, applicable);
                }
            }
            Message::Framework(message) => self.frameworks.handle_framework_message(
                env,
                &mut self.agent,
                &mut self.journals,
                &mut self.steward,
                from,
                *message,
            ),
            Message::Told(records) => records.iter().for_each(|record| self.take_alone(record)),
            Message::Solicit(solicit) => self.agent.solicited(env, from, &solicit),
            Message::Release(release) => self.agent.released(env, &release),
            Message::Award(award) => self.agent.awarded(env, from, &award),
            Message::Offer(offer) => self.steward.offered(env, &mut self.journals, from, offer),
            Message::Go { claim, .. } => self.agent.start_gang(env, claim),
            Message::Prepare(prepare) => self.agent.handle_prepare(env, from, &prepare),
            Message::Prepared(prepared) => {
                if from == env.cx.me() {
                    self.moves.move_prepared(env, &prepared);
                }
                self.steward.handle_prepared(env, from, prepared);
            }
            Message::Stop { claim, why, .. } => self.agent.handle_stop(env, from, claim, why),
            Message::Move { app, claim, to } => self.steward.handle_move(env, app, claim, to),
            Message::CpuReport(tasks) => self.steward.handle_cpu_report(env, from, &tasks),
            Message::Unfreeze => cluster::unfreeze(env),
            Message::Bid(bid) => self.steward.handle_bid(&mut env.cx, from, bid),
            Message::Decline(decline) => self.steward.handle_decline(&env.cx, from, decline),
            Message::Verdict(verdict) => self.steward.handle_award_result(env, &mut self.journals, from, verdict),
        }
    }

    /// Delivers the messages that this peer sent to itself. A steward's own machine bids like any other.
    pub(in crate::brain) fn deliver_loopback(&mut self) {
        // The longest exchange with itself is solicitation, bid, award and result.
        for _ in 0..16 {
            let me = self.env.cx.me();
            let own = self.env.cx.take_loopback();
            if own.is_empty() {
                return;
            }

            for action in own {
                let Action::Send { message, .. } = action else { continue };
                self.route_message(me, message, true);
                self.deliver_changes();
            }
            self.tick();
        }
    }
}

fn is_member(env: &Env, peer: &PeerId) -> bool {
    env.state.ledger().is_admitted(peer) && !env.state.index().departed.contains_key(peer)
}

/// Routes a message about a machine that has stopped answering, unless its sender is no member.
fn failover_received(env: &mut Env, agent: &mut Agent, from: PeerId, message: FailoverMessage) {
    if !is_member(env, &from) {
        return;
    }
    #[deny(clippy::wildcard_enum_match_arm)]
    match message {
        FailoverMessage::Unreachable { subject, life } => {
            env.peers.reported_unreachable(env.cx.now(), &from, &subject, life);
        }
        FailoverMessage::Prefetch(task) => agent.prefetch(env, &from, &task),
        _ => unreachable!(),
    }
}

/// Routes a message about traffic, unless its sender is no member.
fn traffic_received(env: &mut Env, agent: &mut Agent, steward: &mut Steward, from: PeerId, message: TrafficMessage) {
    if !is_member(env, &from) {
        return;
    }
    #[deny(clippy::wildcard_enum_match_arm)]
    match message {
        TrafficMessage::Traffic(samples) => steward.handle_traffic(env, from, &samples),
        TrafficMessage::Peaks(reports) => steward.handle_peaks(env, reports),
        TrafficMessage::IdleQuery { app, service, round } => agent.report_idle(env, from, app, service, round),
        TrafficMessage::Idle { app, service, round, idle_ms } => {
            steward.handle_idle(env, from, (&app, &service), round, idle_ms);
        }
        TrafficMessage::Withdraw { claim } => agent.handle_withdraw(env, from, claim),
        TrafficMessage::Withdrawn { claim } => agent.handle_withdrawn(env, from, claim),
        _ => unreachable!(),
    }
}
