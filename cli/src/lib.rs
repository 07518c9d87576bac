//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! `rialto`, the command-line client of a Rialto cluster.
//!
//! `args` defines the grammar and the help, `commands` implements each command, and `peer` selects the peer to connect
//! to, which may be one of the stored `contexts`. `ssh_context` connects over SSH.
//! `namespace` selects the namespace, `exit` maps errors to exit codes, and `name` parses task names.
//! `listing` lists the objects of one namespace or of all. The other modules handle terminal input and output.

mod amounts;
mod args;
mod commands;
mod contexts;
mod exit;
mod human;
mod listing;
mod live_view;
mod name;
mod namespace;
mod output;
mod peer;
mod prompt;
mod service;
mod ssh_context;
mod table;
mod terminal;
mod unread_input;
mod whole_lines;

use std::process::ExitCode;

use args::Format;
use exit::{Exit, Failure};
use output::Output;

/// Runs the command of this process's arguments. The programs `rialto` and `rialtod` are its only callers.
#[doc(hidden)]
pub fn main(version: &'static str) -> ExitCode {
    let args = match args::parse(version) {
        Ok(args) => args,
        Err(error) => {
            // If printing fails, the exit code still reports the error.
            let _ = error.print();
            let words: Vec<_> = std::env::args_os().collect();
            args::misspelt_group(&words).filter(|_| error.use_stderr()).into_iter().for_each(output::report);
            args::misused_output(&error, &words).into_iter().for_each(output::report);
            return match error.use_stderr() {
                true if args::names_runner(words.into_iter()) => Exit::Own.into(),
                true => Exit::Usage.into(),
                false => Exit::Done.into(),
            };
        }
    };
    if let Some(failure) = args::verb_as_file(&args) {
        return fail(failure, false);
    }
    args::trap(&args).into_iter().for_each(output::report);
    let of_run = args.subcommand.runs_program();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(Failure::new(Exit::Failed, error.to_string()), of_run),
    };
    let out = Output { format: args.output };
    let result = runtime.block_on(commands::perform(args));
    // Do not wait for threads that are blocked reading an archive or the terminal.
    runtime.shutdown_background();
    match result {
        Ok(exit) => exit.into(),
        Err(failure) => {
            if let (Some(data), Format::Json) = (&failure.data, out.format) {
                // Stdout may be closed.
                let _ = out.json(data);
            }
            fail(failure, of_run)
        }
    }
}

/// Prints a failure and returns the exit code. Commands that run a program report all of Rialto's failures as 125,
/// because the other codes belong to the program.
fn fail(failure: Failure, of_run: bool) -> ExitCode {
    failure.print();
    match failure.exit {
        // Stdout was closed. Exit as if terminated by SIGPIPE.
        Exit::Done if of_run => Exit::Task(128 + 13).into(),
        exit if of_run && !exit.is_tasks() => Exit::Own.into(),
        exit => exit.into(),
    }
}
