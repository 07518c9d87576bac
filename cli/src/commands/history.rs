//! `rialto history`: lists the revisions of an app.

use rialto_client::Client;
use rialto_protocol::api::credentials::masked_conflict;
use rialto_protocol::api::{ChangeResult, ChangeState, TypedHistory, TypedRevision};

use crate::args::History;
use crate::exit::Failure;
use crate::output::{Output, one_line, report};
use crate::{human, table};

const HEADER: [&str; 6] = ["REVISION", "WHEN", "WHO", "AT", "WHAT", "RESULT"];
/// The number of trailing digits shown of a revision ID. The leading digits are a timestamp and rarely differ.
pub const DIGITS: usize = 10;

pub async fn history(client: &Client, out: Output, history: History) -> Result<(), Failure> {
    let found = client.typed_history(&history.app, history.all).await?.data;
    for conflict in &found.conflicts {
        report(format!("conflict: {}; the next deploy resolves it", one_line(&masked_conflict(conflict))));
    }
    out.data(&found, || rows(&found))
}

fn rows(history: &TypedHistory) -> String {
    let cells = |revision: &TypedRevision| {
        let row = &revision.row;
        let at = human::time(&row.at);
        let summary = match row.generation == history.generation {
            true => one_line(&row.summary),
            false => format!("{} (generation {})", one_line(&row.summary), row.generation),
        };
        let result = revision.result.as_ref().map_or("-", result_name);
        vec![short(&row.revision).into(), at, one_line(&row.author), one_line(&row.machine), summary, result.into()]
    };
    table::table(&HEADER, &[], &history.revisions.iter().map(cells).collect::<Vec<_>>())
}

fn result_name(result: &ChangeResult) -> &'static str {
    match result.state {
        ChangeState::Open if !result.paused.is_empty() => "paused",
        ChangeState::Open if !result.awaits_promotion.is_empty() => "awaits promotion",
        state => state.name(),
    }
}

/// Returns the short form of a revision ID.
pub fn short(revision: &str) -> &str {
    revision.get(revision.len().saturating_sub(DIGITS)..).unwrap_or(revision)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_history_is_a_table() {
        let row = |n: u8, summary: &str, generation: u32, state: Option<&str>| {
            json!({
                "revision": format!("0199f3c0a1b27def8{n:015x}"), "at": format!("2026-01-01T00:00:0{n}.000Z"),
                "author": "admin", "machine": "m1", "summary": summary, "generation": generation,
                "result": state.map(|state| json!({ "state": state })),
            })
        };
        let revisions = [
            row(1, "deploy", 1, None),
            row(2, "deploy", 2, Some("rolled_back")),
            row(3, "scale web to 5", 2, Some("open")),
        ];
        let history = json!({ "app": "shop", "generation": 2, "revisions": revisions, "conflicts": [] });
        let history: TypedHistory = serde_json::from_value(history).unwrap();
        insta::assert_snapshot!(rows(&history));
    }
}
