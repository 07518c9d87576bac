//! Passes standard input to the task of a run.
//!
//! The task's output comes from its log as for any run, so nothing is lost before the input is attached.

use std::future::pending;
use std::time::Duration;

use rialto_client::{Client, Wait};
use rialto_protocol::api::session::Open;

use crate::args::Run;
use crate::commands::exec::{DETACH, relay};
use crate::commands::lock_program::Signals;
use crate::exit::{Exit, Failure};
use crate::output::report;
use crate::terminal::{self, Raw};

/// How long a task has to report its end after its input connection has closed.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Says why a run cannot take input, if it cannot.
pub fn obstacle(run: &Run) -> Option<&'static str> {
    if run.detach {
        return Some("a run with --detach takes none");
    }
    // An attempt on another machine could not read the input again.
    let may_repeat = run.retries.unwrap_or(0) > 0 || run.batch.count.is_some();
    may_repeat.then_some("a run with --retries or --count takes none")
}

/// Feeds a running task. It completes only if the user detaches or the input is cut off.
pub async fn feed(client: &Client, task: &str, tty: bool) -> Result<Exit, Failure> {
    let mut input = Some(terminal::input());
    let relayed = async {
        let (reader, writer) =
            client.session(task, Open::Attach { input: true, size: tty.then(terminal::size) }).await?;
        let _raw = tty.then(Raw::begin).transpose()?;
        // The session carries output until the shim has read its first frame. The log has that output too.
        relay(reader, writer, &mut input, tty, Some(DETACH), Signals::of(&[])?, |_, _| Ok(())).await
    };
    match relayed.await {
        Ok(Exit::Done) => {
            report(format!("\ndetached; the task keeps running, and `rialto attach {task}` returns to it"));
            Ok(Exit::Done)
        }
        Ok(_) => pending().await,
        // The connection matters only while there is input to send and a task to read it.
        Err(_) if input.is_none() || client.task(task, Some((Wait::Finished, END_TIMEOUT))).await.is_ok() => {
            pending().await
        }
        Err(failure) => {
            let failure = Failure::new(Exit::Own, format!("cannot pass all input to {task}: {}", failure.message));
            Err(failure.hint(format!("the task may still be running; see `rialto ps {task}`")))
        }
    }
}
