//! Routes peer messages and completed commits to the components that handle them.

use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::effect::{BadInput, Output};
use crate::ledger::record::Signature;
use crate::wire::{Message, PeerMessage};

impl Brain {
    pub(super) fn received(&mut self, from: PeerId, message: Message, verified: bool) {
        if !self.state.ledger().is_admitted(&from) {
            return self.cx.report(Some(from), BadInput::Unadmitted);
        }
        if self.state.index().departed.contains_key(&from) {
            return self.gossip.notify_removed(&mut self.cx, &self.state, from);
        }
        if !verified && !self.cx.has(InjectedBug::TrustUnverified) {
            return self.cx.report(Some(from), BadInput::Signature);
        }
        if self.identity.ignores(&message) {
            return;
        }
        match message {
            Message::Heartbeat { life, clock } => self.cluster.record_heartbeat(self.cx.now(), from, life, &clock),
            Message::CheckIn(check_in) => self.take_check_in(from, *check_in),
            Message::Sightings(sightings) => self.take_sightings(from, &sightings),
            Message::Frame(frame) => self.take_frame(from, &frame),
            Message::Vitals(vitals) => self.take_reports(from, vitals),
            Message::Prune => self.gossip.pruned(&mut self.cx, from),
            Message::Have(have) => self.gossip.take_have(&mut self.cx, &self.state, from, &have),
            Message::Graft { after } => self.take_graft(from, &after),
            Message::Want(rings) => self.send_reports(from, &rings),
            Message::Compare { sums, yours } => self.take_compare(from, &sums, yours),
            Message::Digest { of, ranges, owners } => self.take_digest(from, of, &ranges, &owners),
            Message::Pull { after, on } => self.answer_pull(from, &after, on),
            Message::Records(records) => self.take_records(from, records),
            Message::Keep { token, records } => self.keep(from, token, &records),
            Message::Kept { token, applicable } => {
                if !self.handle_confirmation(from, token, applicable) {
                    self.handle_copy_ack(from, token, applicable);
                }
            }
            Message::Framework(message) => self.handle_framework_message(from, *message),
            Message::Told(records) => self.take_forwarded(&records),
            Message::Solicit(solicit) => self.solicited(from, &solicit),
            Message::Release(release) => self.released(&release),
            Message::Award(award) => self.awarded(from, &award),
            Message::Offer(offer) => self.offered(from, offer),
            Message::Go { claim, .. } => self.start_gang(claim),
            Message::Prepare(prepare) => self.handle_prepare(from, &prepare),
            Message::Prepared(prepared) => {
                if from == self.cx.me() {
                    self.move_prepared(&prepared);
                }
                self.handle_prepared(from, prepared);
            }
            Message::Stop { claim, why, .. } => self.handle_stop(from, claim, why),
            Message::Move { app, claim, to } => self.handle_move(app, claim, to),
            Message::CpuReport(tasks) => self.handle_cpu_report(from, &tasks),
            Message::Unfreeze => self.unfreeze(),
            Message::Bid(bid) => self.steward.handle_bid(&mut self.cx, from, bid),
            Message::Decline(decline) => self.steward.handle_decline(&self.cx, from, decline),
            Message::Verdict(verdict) => self.handle_award_result(from, verdict),
        }
    }

    /// Delivers the messages that this peer sent to itself. A steward's own machine bids like any other.
    pub(super) fn deliver_loopback(&mut self) {
        // The longest exchange with itself is solicitation, bid, award and result.
        for _ in 0..16 {
            let me = self.cx.me();
            let own = self.cx.take_loopback();
            if own.is_empty() {
                return;
            }
            for output in own {
                if let Output::Peer { message: PeerMessage::Message(message), .. } = output {
                    self.received(me, message, true);
                }
            }
            self.tick();
        }
    }

    /// Handles a durable commit: adds the records to the ledger, pushes them, and releases the effects that waited.
    pub(super) fn committed(&mut self, commit: u64, signatures: &[Signature]) {
        let Some(durable) = self.cx.complete_commit(commit, signatures) else { return };
        let forgotten = self.state.insert_own(&durable.stored);
        self.drop_collected(&forgotten);
        let me = self.cx.me();
        for frame in durable.frames {
            self.gossip.push(&mut self.cx, &self.cluster, &frame, &me);
        }
        self.cx.emit_all(durable.held);
        self.handle_durable(&durable.stored);
        self.journals_committed();
        self.steward.wake_gangs(&self.cx);
    }
}
