//! Maps the final state of a run's task to an exit code.

use rialto_protocol::api::{self, TaskRow};

use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};

/// Why this command stopped the task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopped {
    /// This process received a signal.
    Signal(u8),
    /// `--timeout` expired.
    Late,
}

impl Stopped {
    /// Returns the exit status once the task has stopped.
    pub fn exit(self) -> Result<Exit, Failure> {
        match self {
            Stopped::Signal(signal) => Ok(Exit::Task(128 + signal)),
            Stopped::Late => Err(Failure::new(Exit::Own, "timed out; the task was stopped")),
        }
    }
}

/// Returns whether this attempt has ended or its machine was lost.
pub fn has_ended(row: &TaskRow) -> bool {
    row.lost || api::has_ended(row)
}

/// Returns the exit status for a task that has ended.
pub fn exit_status(row: &TaskRow, stopped: Option<Stopped>, has_memory_limit: bool) -> Result<Exit, Failure> {
    if row.lost {
        let machine = row.machine.as_deref().unwrap_or("its machine");
        return Err(Failure::new(Exit::Own, format!("{machine} was lost; the command may have run")));
    }
    if let Some(why) = stopped {
        return why.exit();
    }
    let reason = row.reason.as_deref().map(one_line);
    match (row.state.as_str(), row.exit_code.map(u8::try_from)) {
        ("exited", Some(Ok(code))) => {
            if row.oom_killed {
                report(out_of_memory(has_memory_limit));
            } else if let Some(reason) = reason {
                report(format!("rialto: the task was stopped: {reason}"));
            }
            Ok(Exit::Task(code))
        }
        ("failed", Some(Ok(code))) => {
            report(format!("rialto: {}", reason.unwrap_or_else(|| "the task failed".into())));
            Ok(Exit::Task(code))
        }
        ("failed", _) => Err(Failure::new(Exit::Own, reason.unwrap_or_else(|| "the task could not be started".into()))),
        ("exited", _) => Err(Failure::new(Exit::Own, "the task ended without an exit code")),
        (state, _) => {
            let because = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            Err(Failure::new(Exit::Own, format!("the task was {state}{because}")))
        }
    }
}

fn out_of_memory(has_limit: bool) -> &'static str {
    if has_limit {
        return "rialto: the task ran out of memory and was killed; raise its limit with --memory";
    }
    "rialto: the task was killed because its machine ran out of memory, unless its namespace sets a default limit; \
     reserve what it needs with --memory"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(state: &str, exit_code: Option<i32>) -> TaskRow {
        TaskRow {
            task: "run-1.run.1".into(),
            app: "run-1".into(),
            service: "run".into(),
            slot: "1".into(),
            machine: Some("m2".into()),
            state: state.into(),
            address: None,
            ports: vec![],
            attempt: 1,
            started_at: None,
            exit_code,
            claim: None,
            reason: Some("because".into()),
            oom_killed: false,
            health: None,
            outdated: false,
            lost: false,
            done: false,
            accepted_at: None,
            ended_at: None,
        }
    }

    #[test]
    fn a_run_exits_like_its_task() {
        let own = |message: &str| Err(Failure::new(Exit::Own, message));
        for (state, code, want) in [
            ("exited", Some(0), Ok(Exit::Task(0))),
            ("exited", Some(3), Ok(Exit::Task(3))),
            ("exited", Some(137), Ok(Exit::Task(137))),
            ("exited", Some(-1), own("the task ended without an exit code")),
            ("exited", None, own("the task ended without an exit code")),
            ("failed", Some(127), Ok(Exit::Task(127))),
            ("failed", None, own("because")),
            ("stopped", Some(143), own("the task was stopped: because")),
            ("preempted", None, own("the task was preempted: because")),
        ] {
            assert_eq!(exit_status(&row(state, code), None, false), want, "{state} {code:?}");
        }
    }

    #[test]
    fn only_a_task_with_a_limit_is_told_to_raise_it() {
        assert!(out_of_memory(true).contains("raise its limit"));
        assert!(!out_of_memory(false).contains("raise"));
    }

    #[test]
    fn a_lost_machine_is_a_rialto_failure() {
        let lost = TaskRow { lost: true, ..row("running", None) };
        let want = Err(Failure::new(Exit::Own, "m2 was lost; the command may have run"));
        assert_eq!(exit_status(&lost, None, false), want);
        assert_eq!(exit_status(&lost, Some(Stopped::Signal(2)), false), want);
    }

    #[test]
    fn a_stopped_run_exits_with_the_signal() {
        assert_eq!(exit_status(&row("stopped", Some(0)), Some(Stopped::Signal(2)), false), Ok(Exit::Task(130)));
        assert_eq!(exit_status(&row("exited", Some(0)), Some(Stopped::Signal(15)), false), Ok(Exit::Task(143)));
        assert!(exit_status(&row("stopped", Some(143)), Some(Stopped::Late), false).is_err());
    }
}
