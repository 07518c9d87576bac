//! `rialto rebalance`: shows or starts the moves that even out load.

use rialto_client::Client;
use rialto_protocol::api::{self, MoveRow};

use crate::args::Rebalance;
use crate::exit::Failure;
use crate::output::{Output, report};
use crate::{human, table};

pub async fn rebalance(client: &Client, out: Output, rebalance: Rebalance) -> Result<(), Failure> {
    let proposal = client.rebalance(!rebalance.dry_run).await?.data;
    match (proposal.moves.len(), proposal.begun) {
        (0, _) => report("no move would gain more than a restart costs"),
        (_, false) => report("dry run: no task was moved"),
        (_, true) => report("moving tasks one at a time, each once its replacement runs; follow with `rialto ps`"),
    }
    if proposal.moves.iter().any(|row| row.task.starts_with("volume ")) {
        report("the tasks of a volume pause while it switches over");
    }
    out.data(&proposal, || shown(&proposal))
}

fn shown(proposal: &api::Rebalance) -> String {
    if proposal.moves.is_empty() {
        return String::new();
    }
    let moves = human::count(proposal.moves.len() as u64, "move");
    let percent = |permille: u64| format!("{} %", permille / 10);
    let (before, after) = (&proposal.before, &proposal.after);
    let mut text = format!(
        "{moves}: the fullest machine goes from {} to {}, the emptiest from {} to {}\n",
        percent(before.fullest_permille),
        percent(after.fullest_permille),
        percent(before.emptiest_permille),
        percent(after.emptiest_permille),
    );
    if before.stranded_gpu_milli > 0 {
        let gpus = [before, after].map(|at| human::cores(at.stranded_gpu_milli));
        text += &format!("GPUs unusable by typical tasks: {} before, {} after\n", gpus[0], gpus[1]);
    }
    let cells = |row: &MoveRow| vec![row.task.clone(), row.from.clone(), row.to.clone(), row.pays.to_string()];
    let rows: Vec<Vec<String>> = proposal.moves.iter().map(cells).collect();
    text + "\n" + &table::table(&["TASK", "FROM", "TO", "GAIN"], &[], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::api::EvennessRow;

    #[test]
    fn moves_are_a_table_with_what_they_come_to() {
        let row = |task: &str, pays| MoveRow { task: task.into(), from: "m1".into(), to: "m3".into(), pays };
        let at = |fullest_permille, emptiest_permille, stranded_gpu_milli| EvennessRow {
            fullest_permille,
            emptiest_permille,
            stranded_gpu_milli,
        };
        let proposal = api::Rebalance {
            moves: vec![row("shop.web.1", 400), row("shop.db.1", 150)],
            before: at(925, 0, 1500),
            after: at(612, 540, 250),
            begun: false,
        };
        insta::assert_snapshot!(shown(&proposal));
        assert_eq!(shown(&api::Rebalance { moves: vec![], ..proposal }), "");
    }
}
