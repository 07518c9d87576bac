//! Confirmation prompts.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::exit::{Exit, Failure};
use crate::output::{end_silence, printable};

/// Returns whether stdin and stderr are terminals, so that a user can answer a prompt.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks for confirmation. Succeeds without asking if `yes` is set or there is no terminal.
///
/// # Errors
///
/// The user declined.
pub fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes || !is_interactive() {
        return Ok(());
    }
    let mut err = io::stderr().lock();
    write!(err, "{} [y/N] ", printable(question))?;
    err.flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    end_silence();
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(Exit::Failed, "cancelled; nothing was changed")),
    }
}
