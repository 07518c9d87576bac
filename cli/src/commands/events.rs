//! `rialto events`: prints or follows the events of an app or of the connected peer.

use rialto_client::Client;
use rialto_protocol::api::{AppEvent, EventRow};

use super::resume;
use crate::args::{Events, Format};
use crate::exit::Failure;
use crate::human;
use crate::name::Name;
use crate::namespace::in_suggestions;
use crate::output::{Output, one_line, report};

pub async fn events(client: &Client, out: Output, events: Events) -> Result<(), Failure> {
    if let Some(name) = &events.name {
        return of_app(client, out, Name::of(name), &events).await;
    }
    let after = events
        .after
        .map(|id| id.parse().map_err(|_| Failure::usage(format!("'{id}' is not an event ID; expected a number"))));
    let after = after.transpose()?;
    if !events.follow {
        let rows = client.events(after).await?.data.events;
        if rows.is_empty() {
            report("no events since this peer started");
        }
        return out.data(&rows, || rows.iter().map(line).collect());
    }
    let mut lines = client.follow_events(after).await?;
    while let Some(row) = lines.next().await? {
        match out.format {
            Format::Json => out.json_line(&row)?,
            Format::Table => out.text(&line(&row))?,
        }
    }
    Err(Failure::new(crate::exit::Exit::Failed, "the peer is shutting down"))
}

async fn of_app(client: &Client, out: Output, name: Name<'_>, events: &Events) -> Result<(), Failure> {
    if !events.follow {
        let mut rows = client.app_events(name.app, events.after.as_deref()).await?.data.events;
        let next = rows.last_mut().and_then(|row| row.next.take());
        rows.retain(|row| name.concerns(row));
        if let Some(last) = rows.last_mut() {
            last.next = next;
        }
        if rows.is_empty() {
            report(format!("no events for {}", name.whole));
        }
        return out.data(&rows, || rows.iter().map(app_line).collect());
    }
    let mut after = events.after.clone();
    let mut lines = client.follow_app_events(name.app, after.as_deref()).await?;
    loop {
        let reopen = async || client.follow_app_events(name.app, after.as_deref()).await;
        let Some(row) = resume::next(client, &mut lines, reopen).await? else { break };
        after = row.next.clone().or(after);
        match out.format {
            _ if !name.concerns(&row) => {}
            Format::Json => out.json_line(&row)?,
            Format::Table => out.text(&app_line(&row))?,
        }
    }
    Err(Failure::new(crate::exit::Exit::Failed, "the peer is shutting down"))
}

fn app_line(row: &AppEvent) -> String {
    let at = human::time(&row.at);
    let (what, subject, machine) = (one_line(&row.what), one_line(&row.subject), one_line(&row.machine));
    format!("{at}  {what:<11} {subject:<24} {} ({machine})\n", in_suggestions(&one_line(&row.text)))
}

/// Formats an event with fixed column widths, because followed events are printed one at a time.
fn line(row: &EventRow) -> String {
    let at = human::time(&row.at);
    let text = in_suggestions(&one_line(&row.text));
    format!("{:>6}  {at}  {:<11} {:<24} {text}\n", row.id, one_line(&row.what), one_line(&row.subject))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_a_line() {
        let row = |id, what: &str, subject: &str, text: &str| EventRow {
            id,
            at: "2026-01-01T12:00:00.123Z".into(),
            what: what.into(),
            subject: subject.into(),
            text: text.into(),
        };
        let lines = line(&row(7, "placed", "shop.web.1", "on m2")) + &line(&row(123, "down", "m2", "lost\u{1b}[2J"));
        insta::assert_snapshot!(lines);
    }
}
