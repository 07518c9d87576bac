//! `rialto elect`: campaigns in a leader election, or observes one.

use std::time::Duration;

use rialto_client::Client;
use rialto_protocol::api::{LockEntry, LockQueue};
use serde::Serialize;

use super::lock::{acquire, run};
use super::lock_program::Signals;
use super::lock_session::LockRequest;
use crate::args::{Elect, Format};
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};

/// The `-o json` form of an election's state.
#[derive(Debug, Serialize)]
struct Leads<'a> {
    name: &'a str,
    /// `None` if there is no leader.
    leader: Option<&'a LockEntry>,
}

pub async fn elect(client: &Client, out: Output, elect: Elect) -> Result<Exit, Failure> {
    if elect.observe {
        return observe(client, out, &elect.name).await;
    }
    let value = elect.value.unwrap_or_default();
    let request = LockRequest { name: &elect.name, value: &value, ttl_seconds: elect.lease.ttl, wait: None };
    let (session, token) = acquire(client, &request).await?;
    if !elect.command.is_empty() {
        return run(&elect.command, &request, token, session).await;
    }
    let ttl_seconds = i64::from(elect.lease.ttl);
    let place = LockEntry { session: session.id.clone(), token, value: value.clone(), ttl_seconds, left_ms: None };
    print_leader(out, &elect.name, Some(&place))?;
    let mut signals = Signals::new()?;
    tokio::select! {
        _ = signals.next() => {
            session.end().await;
            report(format!("resigned as leader of {}", elect.name));
            Ok(Exit::Done)
        }
        () = session.is_about_to_end(Duration::ZERO) => {
            Err(Failure::new(Exit::Own, format!("lost the leadership of {}: the lease ended", elect.name)))
        }
    }
}

async fn observe(client: &Client, out: Output, name: &str) -> Result<Exit, Failure> {
    let mut lines = client.follow_lock_queue(name).await?;
    let mut last: Option<Option<LockEntry>> = None;
    let reopen = async || client.follow_lock_queue(name).await;
    while let Some(LockQueue { holder, .. }) = super::resume::next(client, &mut lines, &reopen).await? {
        if last.as_ref() != Some(&holder) {
            print_leader(out, name, holder.as_ref())?;
            last = Some(holder);
        }
    }
    Err(Failure::new(
        Exit::Failed,
        "cannot observe the election any longer: the peer is shutting down or is no longer a voter",
    ))
}

fn print_leader(out: Output, name: &str, leader: Option<&LockEntry>) -> Result<(), Failure> {
    match out.format {
        Format::Json => out.json_line(&Leads { name, leader }),
        Format::Table => out.text(&line(name, leader)),
    }
}

fn line(name: &str, leader: Option<&LockEntry>) -> String {
    match leader {
        Some(place) => format!("{} leads {} (token {})\n", one_line(&place.value), one_line(name), place.token),
        None => format!("nobody leads {}\n", one_line(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_printed_on_one_line() {
        let place =
            LockEntry { session: "1f".into(), token: 9, value: "m1\u{1b}".into(), ttl_seconds: 15, left_ms: None };
        assert_eq!(line("db", Some(&place)), "m1  leads db (token 9)\n");
        assert_eq!(line("db", None), "nobody leads db\n");
    }
}
