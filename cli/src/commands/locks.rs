//! `rialto locks`: inspects and repairs locks and the lock group.

use rialto_client::Client;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{self, LockEntry, LockQueue};
use serde::Serialize;

use crate::args::Locks;
use crate::exit::{Exit, Failure};
use crate::listing::{self, Listing};
use crate::output::{Output, report};
use crate::{human, prompt, table};

const UNAVAILABLE: &str = "locks are unavailable: too few voters are reachable";

pub async fn locks(client: &Client, out: Output, locks: Locks) -> Result<(), Failure> {
    match locks {
        Locks::Run(_) => unreachable!("`dispatch` runs it, because it has an exit code of its own"),
        Locks::Status => {
            let group = group(client).await?;
            out.data(
                &group,
                || if group.unanswered.is_empty() { shown(&group.found) } else { remembered(&group.found) },
            )
        }
        Locks::Voters => {
            let Gathered { found: group, unanswered, .. } = group(client).await?;
            if !unanswered.is_empty() {
                report("warning: no voter answers; these are the voters that this peer last knew of");
            }
            let voters = Voters { leader: group.leader.clone(), voters: group.voters.clone(), quorum: group.quorum };
            out.data(&Gathered::new(voters, unanswered), || voters_shown(&group))
        }
        Locks::Ls { all_namespaces } => list(client, out, all_namespaces).await,
        Locks::Show { name } => {
            let queue = client.lock_queue(&name).await?.data;
            if queue.holder.is_none() {
                return Err(Failure::new(Exit::NotFound, format!("lock {name} is not held")));
            }
            out.data(&queue, || queue_shown(&queue))
        }
        Locks::Break(broken) => {
            let queue = client.lock_queue(&broken.name).await?.data;
            let Some(holder) = queue.holder else {
                return Err(Failure::new(Exit::NotFound, format!("lock {} is not held", broken.name)));
            };
            if let Some(token) = broken.holder_token.filter(|token| *token != holder.token) {
                return Err(Failure::new(
                    Exit::NotFound,
                    format!("lock {} is not held with token {token}", broken.name),
                ));
            }
            let question =
                format!("take lock {} from {}? Its command may keep running briefly.", broken.name, who(&holder));
            prompt::confirm(&question, broken.yes)?;
            let holder = client.break_lock(&broken.name, holder.token).await?.data;
            report(format!("took lock {} from {}", broken.name, who(&holder)));
            out.data(&holder, String::new)
        }
        Locks::ForceNewGroup(force) if !force.yes_i_lose_leases => {
            let message = "recreating the lock group discards leases that this peer has not seen";
            Err(Failure::new(Exit::Refused, message)
                .hint("if the other voters are permanently lost, pass --yes-i-lose-leases"))
        }
        Locks::ForceNewGroup(_) => {
            client.force_new_lock_group().await?;
            report("recreated the lock group with this peer as its only voter");
            Ok(())
        }
    }
}

async fn group(client: &Client) -> Result<Gathered<api::Locks>, Failure> {
    let group = client.locks_gathered().await?.data;
    // Up to protocol 5, a peer outside the group describes its own empty replica.
    if group.found.voters.is_empty() {
        let message = "this peer is not in the lock group, and its version does not ask the voters";
        return Err(Failure::new(Exit::Failed, message).hint("run this on another machine, such as the oldest"));
    }
    Ok(group)
}

fn who(place: &LockEntry) -> String {
    match place.value.as_str() {
        "" => format!("session {}", place.session),
        value => format!("{value} (session {})", place.session),
    }
}

fn left(place: &LockEntry) -> String {
    place.left_ms.map(|ms| human::seconds(ms.div_ceil(1000))).unwrap_or_default()
}

async fn list(client: &Client, out: Output, all_namespaces: bool) -> Result<(), Failure> {
    let mut queues = Listing::default();
    for (namespace, answer) in listing::query(client, all_namespaces, Client::lock_queues).await? {
        queues.add(namespace.as_deref(), answer.data.queues, cells);
    }
    if queues.is_empty() {
        report("no locks are held");
    }
    out.data(&serde_json::json!({ "queues": queues }), || listed(&queues))
}

fn listed(queues: &Listing<LockQueue>) -> String {
    queues.table(&["NAME", "HOLDER", "TOKEN", "VALUE", "LEFT", "WAITING"], &["VALUE", "WAITING"])
}

fn cells(queue: &LockQueue) -> Vec<String> {
    let Some(holder) = &queue.holder else { return vec![queue.name.clone()] };
    let token = holder.token.to_string();
    let waiting = if queue.waiting.is_empty() { String::new() } else { queue.waiting.len().to_string() };
    vec![queue.name.clone(), holder.session.clone(), token, holder.value.clone(), left(holder), waiting]
}

fn queue_shown(queue: &LockQueue) -> String {
    let row = |place: &LockEntry, part: &str| {
        vec![part.to_owned(), place.session.clone(), place.token.to_string(), place.value.clone(), left(place)]
    };
    let holder = queue.holder.iter().map(|place| row(place, "holding"));
    let rows: Vec<Vec<String>> = holder.chain(queue.waiting.iter().map(|place| row(place, "waiting"))).collect();
    table::table(&["STATE", "SESSION", "TOKEN", "VALUE", "LEFT"], &["VALUE"], &rows)
}

#[derive(Serialize)]
struct Voters {
    leader: Option<String>,
    voters: Vec<String>,
    quorum: bool,
}

fn shown(group: &api::Locks) -> String {
    let can = if group.quorum { "locks are available" } else { UNAVAILABLE };
    let leader = group.leader.as_deref().unwrap_or("none");
    let voters = human::count(group.voters.len() as u64, "voter");
    format!("{can}\n{voters}, leader {leader} (term {}, epoch {})\n{}\n", group.term, group.epoch, store(group))
}

/// Describes the group at a peer that no voter has answered.
fn remembered(group: &api::Locks) -> String {
    // A replica that was never in the group has seen no election.
    let copy = match group.term {
        0 => "this peer has no copy of the lock store".into(),
        _ => format!("this peer's copy of the lock store has {}", store(group)),
    };
    format!("{UNAVAILABLE}\nno voter answers; this peer last knew of {}\n{copy}\n", group.voters.join(", "))
}

fn store(group: &api::Locks) -> String {
    let keys = human::count(group.keys, "key");
    let leases = human::count(group.leases, "lease");
    format!("{keys} in {} bytes, {leases}, revision {}", group.bytes, group.revision)
}

fn voters_shown(group: &api::Locks) -> String {
    let row = |name: &String, role: &str| {
        let leader = if group.leader.as_ref() == Some(name) { ", leader" } else { "" };
        vec![name.clone(), format!("{role}{leader}")]
    };
    let voters = group.voters.iter().map(|name| row(name, "voter"));
    let others = group.learners.iter().map(|name| row(name, "has a copy, but no vote"));
    table::table(&["MACHINE", "ROLE"], &[], &voters.chain(others).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_listed_in_order() {
        let place = |session: &str, token, left_ms| LockEntry {
            session: session.into(),
            token,
            value: String::new(),
            ttl_seconds: 15,
            left_ms,
        };
        let (holder, waiting) = (Some(place("1f", 4, Some(9_001))), vec![place("2a", 7, None)]);
        let queue = LockQueue { name: "nightly".into(), holder, waiting };
        let shown = queue_shown(&queue);
        assert_eq!(shown, "STATE    SESSION  TOKEN  LEFT\nholding  1f       4      10s\nwaiting  2a       7\n");
        let mut queues = Listing::default();
        queues.add(None, vec![queue], cells);
        let shown = listed(&queues);
        assert_eq!(shown, "NAME     HOLDER  TOKEN  LEFT  WAITING\nnightly  1f      4      10s   1\n");
    }

    #[test]
    fn the_status_describes_the_quorum() {
        let group = api::Locks {
            leader: Some("m1".into()),
            voters: vec!["m1".into(), "m2".into(), "m3".into()],
            quorum: true,
            epoch: 1,
            term: 3,
            keys: 1,
            bytes: 70,
            revision: 9,
            ..api::Locks::default()
        };
        let text = shown(&group);
        assert!(text.starts_with("locks are available\n3 voters, leader m1 (term 3, epoch 1)\n1 key"), "{text}");
        assert!(voters_shown(&group).contains("voter, leader"));
        let lost = api::Locks { leader: None, quorum: false, ..group };
        assert!(shown(&lost).contains("locks are unavailable"));
        assert!(remembered(&lost).contains("last knew of m1, m2, m3\nthis peer's copy of the lock store has 1 key"));
        assert!(remembered(&api::Locks { term: 0, ..lost }).ends_with("no copy of the lock store\n"));
    }
}
