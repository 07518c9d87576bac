//! Prints the results of both detectors as one table.

use crate::trial::{Outcome, Trial};

/// A description of the network model, printed above the table.
pub const MODEL: &str = "Packets are lost independently. A lost datagram is gone. A lost stream packet is retransmitted after 200 ms, \
     doubling,\nor when a later packet arrives, and later packets wait for it. A connection closes after 5 s \
     without an acknowledgement.\nA handshake takes four round trips, retransmits its SYN after 1 s and times out \
     after 4 s. Redials back off from 100 ms\nto 5 s. A pause stops the process but not its kernel. `1 % hear 20 \
     %`: 1 % of the machines lose 80 % of inbound packets.\nours: the real Membership with the brain's push and \
     anti-entropy, and 2-4 ms per commit.\nfoca: version 2.0 with its LAN settings (SWIM with suspicion, without \
     Lifeguard).\nTimes: from a failure until a survivor marks the machine down, over all failures and \
     survivors.\nfalse: healthy machines marked down / total markings. deaf: the same where either machine loses \
     inbound packets.";

/// Prints the table.
pub fn print(trials: &[Trial], outcomes: &[[Option<Outcome>; 2]]) {
    println!();
    println!("| machines | trial | who | p50 | p99 | last | missed | false | deaf | packets/s each |");
    println!("|---:|---|---|---:|---:|---:|---:|---:|---:|---:|");
    for (trial, both) in trials.iter().zip(outcomes) {
        for (who, outcome) in ["ours", "foca"].iter().zip(both) {
            if let Some(outcome) = outcome {
                println!("{}", line(trial, who, outcome));
            }
        }
    }
    let mut reported = None;
    for (trial, [ours, _]) in trials.iter().zip(outcomes) {
        if let Some((fewest, mean, most)) = ours.as_ref().and_then(|ours| ours.links)
            && reported.replace(trial.machines) != Some(trial.machines)
        {
            println!(
                "ours keeps {mean:.1} persistent connections per machine among {}, from {fewest} to {most}",
                trial.machines
            );
        }
    }
}

fn line(trial: &Trial, who: &str, outcome: &Outcome) -> String {
    let time = |share| match outcome.within_s(share) {
        Some(s) if s.is_finite() => format!("{s:.1} s"),
        Some(_) => "never".into(),
        None => String::new(),
    };
    let verdicts =
        |(verdicts, by): (usize, usize)| if verdicts == 0 { "0".into() } else { format!("{verdicts} / {by}") };
    let deaf = if trial.conditions.deaf > 0.0 { verdicts(outcome.deaf_downs) } else { String::new() };
    let sent = outcome.costs.first().map_or(0, |(_, count)| *count);
    format!(
        "| {} | {} | {who} | {} | {} | {} | {} | {} | {deaf} | {:.0} |",
        trial.machines,
        trial.name,
        time(0.5),
        time(0.99),
        time(1.0),
        outcome.missed,
        verdicts(outcome.false_downs),
        sent as f64 / (outcome.lasted_s + 20.0) / trial.machines as f64,
    )
}
