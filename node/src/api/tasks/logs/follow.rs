//! Following tasks: their states and what they print, on whatever machine they run.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use rialto_protocol::api::{ErrorCode, LogLine, TaskRow};
use rialto_protocol::ids::ClaimId;
use rialto_protocol::view::ClaimAt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cursor::Place;
use super::reader::{Away, print};
use super::store::Part;
use crate::api::Api;
use crate::api::http::error::Problem;
use crate::api::http::ndjson::Lines;
use crate::api::tasks::progress::{Target, has_ended, is_finished, present};
use crate::api::tasks::watch::{Seen, Watching};

/// So many logs of claims that have ended are read at once.
const ENDED_AT_ONCE: usize = 8;

/// What to follow, and how.
pub struct Follow {
    pub target: Target,
    /// What is wanted of what they print.
    pub part: Part,
    /// Whether changes of state are lines, too.
    pub states: bool,
    /// Comes when the app is deployed: until then that there is none of it means nothing.
    pub deployed: Option<oneshot::Receiver<()>>,
}

/// Follows until nothing more can come, nobody listens, or the peer goes down.
pub async fn follow(api: Arc<Api>, what: Follow, mut watching: Watching, lines: Lines, _permit: OwnedSemaphorePermit) {
    let Follow { target, part, states, mut deployed } = what;
    let mut chosen = Chosen::new(target.clone(), part);
    if deployed.is_some() && watching.seen.app.is_none() {
        // Whatever is left of an earlier app of that name is none of this run's.
        chosen.pass_over(&watching.seen);
    }
    let mut told = Told::default();
    let mut printing: JoinSet<(String, Option<Away>)> = JoinSet::new();
    let turns = Arc::new(Semaphore::new(ENDED_AT_ONCE));
    let mut away: Vec<Away> = Vec::new();
    let mut unfinished: BTreeSet<String> = BTreeSet::new();
    let mut over = pin!(time_is_over(&api, part.until));
    loop {
        let fresh = chosen.fresh(&watching.seen).into_iter();
        let fresh = fresh.map(|(claim, part)| (claim, Place::at_the_beginning_of(part)));
        for (claim, place) in fresh.chain(returned(&mut away, &watching.seen)) {
            let name = claim.claim.hex();
            unfinished.insert(name.clone());
            let (api, watching, lines) = (api.clone(), watching.clone(), lines.clone());
            // Of what has ended there may be a thousand logs: all at once would leave others no place, and no memory.
            let turn = has_ended(&claim.row).then(|| turns.clone().acquire_owned());
            printing.spawn(async move {
                let _turn = OptionFuture::from(turn).await;
                let away = print(&api, &claim, place, Some(watching), &lines).await;
                (name, away)
            });
        }
        let is_there = deployed.is_none() || watching.seen.app.is_some();
        if states && is_there && !told.tell(&watching.seen, &target, &unfinished, &lines).await {
            return;
        }
        let seen = &watching.seen;
        if deployed.is_none() && printing.is_empty() && is_over(&target, seen) {
            let present = present(seen.rows.iter().filter(|row| target.means(row)));
            if states && present.is_empty() {
                let message = format!("{} was removed before any of its tasks was placed", target.app());
                lines.fail(Problem::new(ErrorCode::NotFound, message).at("app")).await;
            }
            return;
        }
        tokio::select! {
            changed = watching.changed() => if !changed {
                lines.fail(Problem::going_down()).await;
                return;
            },
            Some(printed) = printing.join_next(), if !printing.is_empty() => match printed {
                Ok((claim, left)) => {
                    unfinished.remove(&claim);
                    away.extend(left);
                }
                Err(_) => unfinished.clear(),
            },
            answered = async { deployed.as_mut().expect("it is asked for only where there is one").await },
                if deployed.is_some() =>
            {
                if answered.is_err() {
                    return;
                }
                deployed = None;
                // What was seen before the deploy is no ground to call anything finished.
                match api.watches.watch(target.app()).await {
                    Some(fresh) => watching = fresh,
                    None => return,
                }
            }
            () = lines.closed() => return,
            () = &mut over => return,
            () = api.closing.cancelled() => {
                lines.fail(Problem::going_down()).await;
                return;
            }
        }
    }
}

/// Takes out those whose machines have come back since they were down.
fn returned(away: &mut Vec<Away>, seen: &Seen) -> Vec<(ClaimAt, Place)> {
    let is_back = |away: &Away, claim: &ClaimAt| claim.claim == away.claim && claim.reachable && seen.at > away.seen_at;
    let mut back = Vec::new();
    away.retain(|away| {
        let claim = seen.claims.iter().find(|claim| is_back(away, claim));
        back.extend(claim.map(|claim| (claim.clone(), away.place)));
        claim.is_none()
    });
    back
}

/// Waits until this moment of this peer's clock, ms; for ever where there is none.
async fn time_is_over(api: &Api, until: Option<u64>) {
    let Some(until) = until else { return pending().await };
    let wall = api.handle.read(|_, now| now.wall).await.unwrap_or(until);
    sleep(Duration::from_millis(until.saturating_sub(wall))).await;
}

/// Whether nothing more will come.
fn is_over(target: &Target, seen: &Seen) -> bool {
    match target {
        Target::Tasks { .. } => is_finished(target, seen.app.as_ref(), &seen.rows),
        Target::Claim { claim, .. } => {
            let claim = seen.claims.iter().find(|other| other.claim.hex() == *claim);
            claim.is_none_or(|claim| has_ended(&claim.row))
        }
    }
}

/// Which claims' output is wanted: of each task those that live and the newest that has begun when the following
/// begins, and every later one.
pub struct Chosen {
    target: Target,
    part: Part,
    seen: BTreeSet<ClaimId>,
    begun: bool,
}

impl Chosen {
    pub fn new(target: Target, part: Part) -> Self {
        Self { target, part, seen: BTreeSet::new(), begun: false }
    }

    /// Takes everything that there is for read.
    fn pass_over(&mut self, seen: &Seen) {
        self.begun = true;
        self.seen.extend(seen.claims.iter().map(|claim| claim.claim));
    }

    /// Claims that are to be read and were not yet, each with what is wanted of it.
    pub fn fresh(&mut self, seen: &Seen) -> Vec<(ClaimAt, Part)> {
        let first = !std::mem::replace(&mut self.begun, true);
        let mut settled = BTreeSet::new();
        let mut fresh: Vec<(ClaimAt, Part)> = Vec::new();
        let is_one = matches!(self.target, Target::Claim { .. });
        let counts = |row: &TaskRow| row.started_at.is_some() && row.state != "superseded";
        let others: BTreeSet<&str> =
            seen.claims.iter().filter(|claim| counts(&claim.row)).map(|claim| claim.row.task.as_str()).collect();
        for claim in seen.claims.iter().filter(|claim| self.target.means(&claim.row)) {
            let (ended, begun) = (has_ended(&claim.row), claim.row.started_at.is_some());
            // A claim that ended without having begun never printed anything; a copy that gave way says nothing of the
            // task that another does not, unless that very copy is meant.
            let gave_way = claim.row.state == "superseded" && others.contains(claim.row.task.as_str()) && !is_one;
            if ended && (!begun || gave_way) || !self.seen.insert(claim.claim) {
                continue;
            }
            let newest = !begun || settled.insert(&claim.row.task);
            if !first {
                fresh.push((claim.clone(), Part { tail: None, ..self.part }));
            } else if newest || !ended && claim.reachable {
                fresh.push((claim.clone(), self.part));
            }
        }
        fresh.sort_by(|(a, _), (b, _)| (&a.row.task, a.row.attempt).cmp(&(&b.row.task, b.row.attempt)));
        fresh
    }
}

/// What was told of each task.
#[derive(Default)]
struct Told(BTreeMap<String, TaskRow>);

impl Told {
    /// Tells what is new; that a claim has ended is told after everything it printed.
    async fn tell(&mut self, seen: &Seen, target: &Target, printing: &BTreeSet<String>, lines: &Lines) -> bool {
        for (task, row) in present(seen.rows.iter().filter(|row| target.means(row))) {
            let ended = has_ended(row) || row.lost;
            let held_back = ended && row.claim.as_ref().is_some_and(|claim| printing.contains(claim));
            if held_back || self.0.get(task) == Some(row) {
                continue;
            }
            self.0.insert(task.to_string(), row.clone());
            if !lines.send(&LogLine::State(Box::new(row.clone()))).await {
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::ids::PeerId;

    fn claim(number: u8, attempt: u32, state: &str, begun: bool) -> ClaimAt {
        let claim = ClaimId([number; 16]);
        let mut row = crate::api::tasks::progress::tests::row("1", state, attempt);
        row.claim = Some(claim.hex());
        row.started_at = begun.then(|| "2026-01-01T00:00:00.000Z".to_string());
        ClaimAt { claim, owner: PeerId([1; 32]), owner_name: "m1".into(), reachable: true, row }
    }

    fn numbers(chosen: &mut Chosen, claims: &[ClaimAt]) -> Vec<(u8, Option<usize>)> {
        let seen = Seen { claims: claims.to_vec(), ..Default::default() };
        chosen.fresh(&seen).into_iter().map(|(claim, part)| (claim.claim.0[0], part.tail)).collect()
    }

    #[test]
    fn the_newest_that_has_begun_is_read_and_everything_after_it() {
        let mut chosen = Chosen::new(Target::of("shop"), Part { tail: Some(5), ..Part::default() });
        let old = [claim(1, 1, "exited", true), claim(2, 2, "exited", true), claim(3, 3, "failed", false)];
        let mut now = vec![claim(4, 4, "accepted", false), old[2].clone(), old[1].clone(), old[0].clone()];
        assert_eq!(numbers(&mut chosen, &now), [(2, Some(5)), (4, Some(5))]);
        now.insert(0, claim(5, 5, "running", true));
        assert_eq!(numbers(&mut chosen, &now), [(5, None)]);
        assert_eq!(numbers(&mut chosen, &now), []);
    }

    #[test]
    fn a_copy_that_gave_way_is_not_read_beside_the_one_that_counts() {
        let claims = [claim(2, 2, "superseded", true), claim(1, 1, "exited", true)];
        assert_eq!(numbers(&mut Chosen::new(Target::of("shop"), Part::default()), &claims), [(1, None)]);
        assert_eq!(numbers(&mut Chosen::new(Target::of("shop"), Part::default()), &claims[..1]), [(2, None)]);
        let named = Target::Claim { app: "shop".into(), claim: claims[0].claim.hex() };
        assert_eq!(numbers(&mut Chosen::new(named, Part::default()), &claims), [(2, None)]);
    }

    #[test]
    fn both_of_a_pair_are_read() {
        let mut chosen = Chosen::new(Target::of("shop.web.1"), Part::default());
        let pair = [claim(1, 2, "running", true), claim(2, 2, "running", true), claim(3, 1, "exited", true)];
        assert_eq!(numbers(&mut chosen, &pair).len(), 2);
    }

    #[test]
    fn a_lost_claim_is_read_only_while_nothing_has_taken_its_place() {
        let lost = ClaimAt { reachable: false, ..claim(1, 1, "running", true) };
        let next = |begun| claim(2, 2, if begun { "running" } else { "accepted" }, begun);
        let mut chosen = Chosen::new(Target::of("shop"), Part::default());
        assert_eq!(numbers(&mut chosen, &[next(false), lost.clone()]).len(), 2);
        let mut chosen = Chosen::new(Target::of("shop"), Part::default());
        assert_eq!(numbers(&mut chosen, &[next(true), lost]), [(2, None)]);
    }

    #[test]
    fn a_log_is_read_on_when_its_machine_is_seen_again() {
        let place = Place::at_the_beginning_of(Part::default());
        let mut away = vec![Away { claim: ClaimId([1; 16]), place, seen_at: 5 }];
        let back = claim(1, 1, "running", true);
        let down = ClaimAt { reachable: false, ..back.clone() };
        for (at, claim, count) in [(5, &back, 0), (6, &down, 0), (7, &back, 1), (8, &back, 0)] {
            let seen = Seen { claims: vec![claim.clone()], at, ..Default::default() };
            assert_eq!(returned(&mut away, &seen).len(), count, "{at}");
        }
    }

    #[test]
    fn a_new_run_does_not_tell_of_an_old_one_of_its_name() {
        let mut chosen = Chosen::new(Target::of("shop"), Part::default());
        let old = claim(1, 7, "exited", true);
        chosen.pass_over(&Seen { claims: vec![old.clone()], ..Default::default() });
        assert_eq!(numbers(&mut chosen, &[claim(2, 1, "running", true), old]), [(2, None)]);
    }
}
