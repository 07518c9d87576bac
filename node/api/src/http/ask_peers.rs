//! Queries many peers, a bounded number at a time and within one deadline.
//!
//! Every machine is either among the answers or among the missing ones. A listing must name the missing ones.

use std::fmt::Display;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use rialto_protocol::api::MachineRow;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::View;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use super::forward::{self, CallError};
use crate::Shared;

/// The maximum number of machines that one request queries at once.
pub const QUERIES_MAX: usize = 32;
/// The time for all queries of a listing on a LAN.
pub const LISTING_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Machine {
    pub peer: PeerId,
    pub name: String,
    /// The machine has failed or its peer has stopped. It is missing without being asked.
    pub is_down: bool,
}

impl Machine {
    /// A machine that is asked whatever its state.
    pub fn of(view: &View<'_>, peer: PeerId) -> Self {
        Self { peer, name: view.name_of(&peer), is_down: false }
    }
}

/// Selects members of the cluster, including those that are down.
pub fn members(view: &View<'_>, is_wanted: impl Fn(&MachineRow) -> bool) -> Vec<Machine> {
    let machine = |row: MachineRow| {
        let peer = PeerId::from_hex(&row.id).filter(|peer| !view.has_departed(peer))?;
        Some(Machine { peer, name: row.name, is_down: matches!(row.state.as_str(), "down" | "left") })
    };
    view.machines().into_iter().filter(is_wanted).filter_map(machine).collect()
}

/// Whether a machine may have tasks and logs. One whose test container fails is `no-executor` too, but keeps its own.
pub fn may_have_tasks(view: &View<'_>, row: &MachineRow) -> bool {
    row.state != "no-executor" || PeerId::from_hex(&row.id).is_some_and(|peer| view.has_executor(&peer))
}

/// The result of a query. Both lists are in the order of the machines' names.
pub struct Asked<T> {
    pub answers: Vec<T>,
    /// The machines without an answer, each with the reason.
    pub missing: Vec<(Machine, String)>,
}

impl<T> Asked<T> {
    pub fn missing_names(&self) -> Vec<String> {
        self.missing.iter().map(|(machine, _)| machine.name.clone()).collect()
    }
}

/// Calls `ask` for each machine that is not down. After `within`, it drops the open queries and starts no more.
pub async fn ask_peers<T, E: Display, F: Future<Output = Result<T, E>>>(
    machines: Vec<Machine>,
    within: Duration,
    ask: impl Fn(PeerId) -> F,
) -> Asked<T> {
    let deadline = Instant::now() + within;
    let ask = &ask;
    let queries = machines.into_iter().map(|machine| async move {
        let outcome = if machine.is_down {
            Err("the machine is down".into())
        } else if Instant::now() >= deadline {
            Err("no time was left to ask it".into())
        } else {
            match timeout_at(deadline, ask(machine.peer)).await {
                Ok(answer) => answer.map_err(|why| why.to_string()),
                Err(_) => Err(CallError::TimedOut.to_string()),
            }
        };
        (machine, outcome)
    });
    let mut outcomes: Vec<_> = stream::iter(queries).buffer_unordered(QUERIES_MAX).collect().await;
    outcomes.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
    let mut asked = Asked { answers: Vec::new(), missing: Vec::new() };
    for (machine, outcome) in outcomes {
        match outcome {
            Ok(answer) => asked.answers.push(answer),
            Err(why) => asked.missing.push((machine, why)),
        }
    }
    asked
}

/// Sends one GET request to other machines on the caller's behalf, and parses their JSON responses.
pub async fn read_peers<T: DeserializeOwned>(api: &Shared, machines: Vec<Machine>, path: &str) -> Asked<T> {
    let within = api.handle.exchange_time(LISTING_TIMEOUT);
    ask_peers(machines, within, |peer| forward::read(&*api.peers, peer, path.into())).await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn machines(count: usize) -> Vec<Machine> {
        (0..count).map(|at| Machine { peer: PeerId([at as u8; 32]), name: format!("m{at}"), is_down: false }).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_machine_answers_or_is_named_with_a_reason() {
        let mut machines = machines(5);
        machines[2].is_down = true;
        let ask = |peer: PeerId| async move {
            match peer.0[0] {
                0 => sleep(SECOND).await,
                1 => std::future::pending().await,
                2 => panic!("a machine that is down was asked"),
                3 => return Err("refused"),
                _ => {}
            }
            Ok(peer.0[0])
        };
        let asked = ask_peers(machines, 2 * SECOND, ask).await;
        assert_eq!(asked.answers, [0, 4]);
        assert_eq!(asked.missing_names(), ["m1", "m2", "m3"]);
        let reasons: Vec<_> = asked.missing.iter().map(|(_, why)| why).collect();
        assert_eq!(reasons, ["request timed out", "the machine is down", "refused"]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_covers_the_machines_that_wait_for_their_turn() {
        let began = Instant::now();
        let started = Cell::new(0);
        let ask = |_| async {
            started.set(started.get() + 1);
            sleep(2 * SECOND).await;
            Ok::<_, String>(())
        };
        let asked = ask_peers(machines(4 * QUERIES_MAX), 3 * SECOND, ask).await;
        assert_eq!(began.elapsed(), 3 * SECOND);
        assert_eq!(started.get(), 2 * QUERIES_MAX);
        assert_eq!((asked.answers.len(), asked.missing.len()), (QUERIES_MAX, 3 * QUERIES_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_machine_delays_no_other() {
        let began = Instant::now();
        let ask = |peer: PeerId| async move {
            sleep(if peer.0[0] == 0 { 10 * SECOND } else { SECOND }).await;
            Ok::<_, String>(())
        };
        let asked = ask_peers(machines(4 * QUERIES_MAX), LISTING_TIMEOUT, ask).await;
        assert_eq!((asked.answers.len(), began.elapsed()), (4 * QUERIES_MAX, 10 * SECOND));
    }
}
