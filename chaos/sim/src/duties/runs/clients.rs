//! The clients of single runs. Like the API, a client looks its run up before it deploys or removes it. It tries another
//! peer if it gets no response.

use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::{OnLost, Restart, ServiceSpec};

use super::{Run, task};
use crate::invariants::settles::{honest, look};
use crate::{SimRng, World};

/// A client tries another peer after this time, in ms.
const PATIENCE_MS: u64 = 4_000;
/// The tickets of the requests start above this one.
const TICKET_BASE: u64 = 1 << 61;

/// A request without a response.
struct Open {
    at: usize,
    ticket: u64,
    is_lookup: bool,
    /// When the client gives up on it, in ms.
    until_ms: u64,
}

/// A run and its client.
#[non_exhaustive]
pub struct Client {
    pub run: Run,
    /// The most containers that the run needs without faults.
    pub attempts: usize,
    pub is_retried: bool,
    /// When the client removes the run, in ms.
    remove_ms: Option<u64>,
    open: Option<Open>,
    /// The number of copies with which the run was acknowledged.
    copies: Option<u32>,
    is_removed: bool,
}

impl Client {
    pub(super) fn new(run: Run) -> Self {
        Self { run, attempts: 1, is_retried: false, remove_ms: None, open: None, copies: None, is_removed: false }
    }

    /// Draws a run, which may last long, fail at first or be removed.
    pub fn draw(namespace: &str, name: &str, now_ms: u64, rng: &mut SimRng) -> Self {
        let mut spec = task(rng.exponential(700));
        let mut attempts = 1;
        match rng.below(8) {
            0 => spec = task(rng.between(8_000, 14_000)),
            1 => {
                attempts = rng.between(2, 3) as usize;
                let command = vec!["until".into(), attempts.to_string(), "true".into()];
                spec = ServiceSpec { command, restart: Restart::OnFailure, on_lost: OnLost::Replace, ..spec };
            }
            2 => spec.on_lost = OnLost::Replace,
            _ => {}
        }
        let remove_ms = rng.chance(0.15).then(|| now_ms + rng.exponential(3_000));
        Self { attempts, remove_ms, ..Self::new(Run::in_namespace(namespace, name, spec)) }
    }

    /// Checks a run at a peer that has looked it up, after the loss of `lost` machines.
    ///
    /// # Errors
    ///
    /// Fails unless the run has a true outcome or is removed.
    pub fn check(&self, world: &World, at: usize, lost: usize) -> Result<(), String> {
        let app = &self.run.app;
        let outcome = self.run.outcome(world, at);
        let containers = self.run.containers(world);
        let fail = |text: &str| {
            let holders = self.run.in_stage(world, "confined");
            Err(format!(
                "{app} {text}: {containers:?}, m{at} shows {:?}, holders: {holders:?}",
                self.run.rows(world, at)
            ))
        };
        let Some(copies) = self.copies else { return fail("was never acknowledged") };
        let exists = look(world, at).is_some_and(|view| view.in_namespace(&app.namespace).app(&app.name).is_some());
        if self.remove_ms.is_none() && outcome.is_none() && (copies as usize > lost || exists) {
            return fail("has no outcome");
        }
        // An acknowledged removal may have had its only copies on the lost machines.
        let may_exist = self.remove_ms.is_none() || self.is_removed && lost > 0;
        if exists && !may_exist {
            return fail("is not removed");
        }
        let has_succeeded = containers.iter().any(|one| matches!(one.ended, Some((_, Some(0)))));
        if outcome.is_some_and(|row| row.exit_code == Some(0)) && !has_succeeded {
            return fail("has an outcome that no task had");
        }
        Ok(())
    }

    fn is_due(&self, now_ms: u64) -> bool {
        let must_remove = !self.is_removed && self.remove_ms.is_some_and(|ms| ms <= now_ms);
        self.open.is_none() && (self.copies.is_none() || must_remove)
    }
}

/// The clients of a cluster.
#[derive(Default)]
#[non_exhaustive]
pub struct Clients {
    pub all: Vec<Client>,
    sent: u64,
}

impl Clients {
    /// Sends a request and returns its ticket. [`Clients::serve`] takes its response.
    pub fn send(&mut self, world: &mut World, at: usize, request: ClientRequest) -> u64 {
        self.sent += 1;
        world.submit(at, TICKET_BASE + self.sent, request);
        TICKET_BASE + self.sent
    }

    /// Sends the requests that are due, and handles the responses.
    pub fn serve(&mut self, world: &mut World, rng: &mut SimRng) {
        let now_ms = world.now_ms();
        for number in 0..self.all.len() {
            let client = &mut self.all[number];
            client.is_retried |= client.open.take_if(|open| open.until_ms <= now_ms).is_some();
            if client.is_due(now_ms)
                && let Some(at) = rng.pick(&Vec::from_iter(honest(world))).copied()
            {
                let ticket = self.send(world, at, self.all[number].run.lookup());
                let until_ms = now_ms + world.stretched(PATIENCE_MS);
                self.all[number].open = Some(Open { at, ticket, is_lookup: true, until_ms });
            }
        }
        while let Some(place) =
            world.answers.iter().position(|one| (TICKET_BASE..=TICKET_BASE + self.sent).contains(&one.ticket))
            && let Some(response) = world.answers.remove(place)
        {
            let waits = |client: &Client| client.open.as_ref().is_some_and(|open| open.ticket == response.ticket);
            if let Some(number) = self.all.iter().position(waits) {
                self.answered(world, number, response.reply);
            }
        }
    }

    fn answered(&mut self, world: &mut World, number: usize, reply: Result<Reply, RequestError>) {
        let client = &mut self.all[number];
        let Some(open) = client.open.take() else { return };
        world.trace.line(world.now_us, || format!("duty: m{} responds about {}: {reply:?}", open.at, client.run.app));
        match reply {
            _ if open.is_lookup => {
                let request = if client.copies.is_none() { client.run.deploy() } else { client.run.remove() };
                let ticket = self.send(world, open.at, request);
                self.all[number].open = Some(Open { ticket, is_lookup: false, ..open });
            }
            Ok(Reply::Changed { copies, .. }) if client.copies.is_none() => client.copies = Some(copies),
            Ok(Reply::Changed { .. }) => client.is_removed = true,
            Err(RequestError::NotFound(_)) if client.copies.is_some() => {
                client.remove_ms = Some(world.now_ms() + PATIENCE_MS)
            }
            _ => {}
        }
    }
}
