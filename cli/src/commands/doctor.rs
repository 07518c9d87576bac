//! `rialto doctor`: prints the peer's checks of its machine and the results of its network probe.
//!
//! `fix` shows and applies the cures for firewalls.

mod fix;

use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, ProbeCheck};

use crate::args::{Doctor, Format};
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::table;

/// How often `--fix` applies cures and tests again. A firewall can hide another one behind it.
const FIXES_MAX: usize = 4;

pub async fn doctor(client: &Client, out: Output, args: Doctor) -> Result<Exit, Failure> {
    let mut checks = examine(client, &args).await?;
    let (mut applied, mut stopped) = (Vec::new(), None);
    for _ in 0..if args.fix { FIXES_MAX } else { 0 } {
        match fix::apply(&checks, &mut applied, args.yes) {
            Ok(true) => checks = examine(client, &args).await?,
            Ok(false) => break,
            Err(failure) => {
                stopped = Some(failure);
                break;
            }
        }
    }
    out.data(&checks, || rows(&checks))?;
    if out.format == Format::Table {
        out.text(&fix::instructions(&checks, &applied))?;
    }
    let failed = checks.iter().filter(|check| check.result == "failed").count();
    if failed > 0 {
        report(format!("{failed} of {} checks failed", checks.len()));
    }
    stopped.map_or(Ok(if failed > 0 { Exit::Failed } else { Exit::Done }), Err)
}

async fn examine(client: &Client, args: &Doctor) -> Result<Vec<ProbeCheck>, Failure> {
    let local = if args.workers { client.workers().await? } else { client.doctor().await? };
    let mut checks: Vec<ProbeCheck> = local.data.checks.into_iter().map(ProbeCheck::from).collect();
    if args.no_probe || args.workers {
        return Ok(checks);
    }
    let why = match client.probe().await {
        Ok(report) => return Ok([checks, report.data.checks].concat()),
        Err(error) => match error.code() {
            Some(ErrorCode::NotFound) => "this peer's rialtod is too old; upgrade it".into(),
            Some(_) => error.to_string(),
            None => return Err(error.into()),
        },
    };
    checks.push(ProbeCheck::warning("probe", format!("skipped: {why}")));
    Ok(checks)
}

fn rows(checks: &[ProbeCheck]) -> String {
    let cells = |check: &ProbeCheck| vec![check.result.clone(), check.name.clone(), check.text.clone()];
    table::table(&["RESULT", "CHECK", "FOUND"], &[], &checks.iter().map(cells).collect::<Vec<_>>())
}
