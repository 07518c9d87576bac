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
    if yes || !is_interactive() || ask(question)? {
        return Ok(());
    }
    Err(Failure::new(Exit::Failed, "cancelled; nothing was changed"))
}

/// Asks a question whose default answer is no. The caller has checked [`is_interactive`].
pub fn ask(question: &str) -> io::Result<bool> {
    let mut err = io::stderr().lock();
    write!(err, "{} [y/N] ", printable(question))?;
    err.flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    end_silence();
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
