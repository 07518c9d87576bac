//! The daemons' notifiers, and the receiver of all targets.

use std::collections::{BTreeMap, BTreeSet};

use rialto_operations::notify::{
    Delivery, DiskLevel, Facts, Notifier, NotifyEvent, NotifyKind, NotifyMessage, NotifyState, Target,
};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::view::Trouble;

use super::daemons::{Daemons, performs, running};
use super::{DutyBug, IGNORED, Part, once};
use crate::invariants::NOTIFICATIONS;
use crate::invariants::settles::{look, reader};
use crate::{SimRng, World};

/// The interval between a notifier's steps, in ms.
const INTERVAL_MS: u64 = 2_000;

#[derive(Default)]
struct Daemon {
    notifier: Option<Notifier>,
    /// The messages that have arrived. Their sender learns that in its next step.
    unconfirmed: Vec<Delivery>,
    due_ms: u64,
}

/// The driver of notifications.
#[derive(Default)]
#[non_exhaustive]
pub struct Notifications {
    /// What each machine knows about itself.
    pub facts: Vec<Facts>,
    /// The machines that cannot reach the receiver.
    pub offline: BTreeSet<usize>,
    pub received: Vec<NotifyMessage>,
    daemons: Daemons<Daemon>,
    /// By incident, the machine and the daemon run that sent its latest event.
    senders: BTreeMap<String, (usize, u64)>,
    /// The name of the machine whose disk fills after the faults, and the number of events before that.
    filling: Option<(String, usize)>,
    /// Whether each message misses one of the target's other recipients.
    has_dead_recipient: bool,
    bug: Option<DutyBug>,
}

/// Adds a target at a machine. `number` makes its secret's name, and so selects its sender.
pub fn add_target(world: &mut World, at: usize, scope: &str, name: &str, number: u64) {
    let Some(view) = look(world, at) else { return };
    let target = Target::new(&view, scope, number, NotifyKind::Webhook, "receiver".into());
    world.submit(at, IGNORED, ClientRequest::Setting(SettingChange::add("ada", scope, name, &target)));
}

impl Notifications {
    /// A driver for healthy machines.
    pub fn new(world: &World, bug: Option<DutyBug>) -> Self {
        let mut healthy = Facts::default();
        healthy.has_quorum = true;
        Self { facts: vec![healthy; world.machines.len()], bug, ..Self::default() }
    }

    /// Steps the notifiers that are due.
    pub fn drive(&mut self, world: &mut World) {
        running(world).into_iter().for_each(|at| self.drive_one(world, at));
    }

    fn drive_one(&mut self, world: &mut World, at: usize) {
        let Some(view) = look(world, at) else { return };
        let daemon = self.daemons.of(world, at);
        if world.now_ms() < daemon.due_ms {
            return;
        }
        daemon.due_ms = world.now_ms() + INTERVAL_MS;
        let notifier = daemon.notifier.get_or_insert_with(|| Notifier::new(world.machines[at].id));
        for delivery in daemon.unconfirmed.drain(..) {
            match self.has_dead_recipient {
                true => notifier.finish_partly(&delivery, "no such user"),
                false => notifier.finish(&delivery, Ok(())),
            }
        }
        let step = notifier.step(&view, world.now_ms(), self.facts[at]);
        for delivery in step.deliveries {
            if self.bug == Some(DutyBug::DropNotifications) {
                notifier.finish(&delivery, Ok(()));
                continue;
            }
            if self.offline.contains(&at) {
                notifier.finish(&delivery, Err("no route".into()));
                continue;
            }
            for event in &delivery.message.events {
                performs(world, at, NOTIFICATIONS, &format!("sends {} ({})", event.id, event.text));
                self.senders.insert(event.incident.clone(), (at, world.machines[at].process));
            }
            self.received.push(delivery.message.clone());
            daemon.unconfirmed.push(delivery);
        }
        step.reports.into_iter().for_each(|report| world.submit(at, IGNORED, ClientRequest::Setting(report)));
    }

    fn events(&self) -> impl Iterator<Item = &NotifyEvent> {
        self.received.iter().flat_map(|message| &message.events)
    }

    /// Counts the events about the disk that fills after the faults. `None` before it does.
    fn filling_events(&self) -> Option<usize> {
        let (name, earlier) = self.filling.as_ref()?;
        let later = self.events().skip(*earlier);
        Some(later.filter(|event| event.kind == Trouble::DISK_FILLING && event.subject == *name).count())
    }

    /// Compares the receiver's open incidents of one kind with the cluster's troubles.
    fn check_kind(&self, world: &World, troubles: &[Trouble], kind: &str) -> Result<(), String> {
        let down: Vec<_> = troubles.iter().filter(|trouble| trouble.kind == kind).collect();
        let events = self.events().filter(|event| event.kind == kind);
        let latest: BTreeMap<&String, &NotifyEvent> = events.map(|event| (&event.incident, event)).collect();
        let open: Vec<_> = latest.into_values().filter(|event| event.state != NotifyState::Resolved).collect();
        let is_about =
            |event: &NotifyEvent, one: &Trouble| (&event.namespace, &event.subject) == (&one.namespace, &one.subject);
        let mut due = down.iter().filter(|one| kind == Trouble::MACHINE_DOWN || !one.is_uncertain && !one.is_planned);
        if let Some(one) = due.find(|one| !open.iter().any(|event| is_about(event, one))) {
            return Err(format!("{} is down, but the receiver has no open incident for it", one.subject));
        }
        match open.iter().find(|event| !down.iter().any(|one| is_about(event, one)) && self.is_remembered(world, event))
        {
            Some(event) => {
                Err(format!("{} is not down, but its incident {} stays open", event.subject, event.incident))
            }
            None => Ok(()),
        }
    }

    /// Whether the daemon that sent an incident still runs. Otherwise its journal may be lost.
    fn is_remembered(&self, world: &World, event: &NotifyEvent) -> bool {
        let (at, process) = self.senders[&event.incident];
        world.machines[at].belongs() && world.machines[at].process == process
    }
}

impl Part for Notifications {
    fn invariant(&self) -> &'static str {
        NOTIFICATIONS
    }

    /// The hold of a flapping incident, and the back-off after failed deliveries.
    fn longest_delay_ms(&self) -> u64 {
        600_000
    }

    /// The last crashes can make a service flap. Its incident may arrive after the first check, and is then held.
    fn remaining_delay_ms(&self) -> u64 {
        let latest: BTreeMap<&String, &NotifyEvent> = self.events().map(|event| (&event.incident, event)).collect();
        let is_flapping = latest.values().any(|event| event.text.starts_with("again and again"));
        if is_flapping { 300_000 } else { 0 }
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        add_target(world, at, CLUSTER, "all", 0);
        self.has_dead_recipient = world.machines.len().is_multiple_of(2);
    }

    fn step(&mut self, world: &mut World) {
        self.drive(world);
    }

    fn disturb(&mut self, _: &mut World, at: usize, rng: &mut SimRng) {
        if !self.offline.remove(&at) && rng.chance(0.15) {
            self.offline.insert(at);
        }
    }

    fn calm(&mut self) {
        self.offline.clear();
    }

    /// The receiver must know of every machine and service that is down, and of the return of every other.
    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        if self.filling_events() == Some(0) {
            return Err("the receiver has not heard of a disk that fills".into());
        }
        let troubles = reader(world).map(|view| view.troubles()).unwrap_or_default();
        [Trouble::MACHINE_DOWN, Trouble::SERVICE_DOWN]
            .into_iter()
            .try_for_each(|kind| self.check_kind(world, &troubles, kind))
    }

    fn add_work(&mut self, world: &mut World, at: usize) {
        self.facts[at].disk = DiskLevel::Filling;
        self.filling = look(world, at).map(|view| (view.name_of(&world.machines[at].id), self.events().count()));
    }

    fn check_once(&self, _: &World) -> Result<(), String> {
        once("an event was delivered", self.filling_events().unwrap_or(0))
    }
}
