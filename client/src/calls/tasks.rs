//! The calls for tasks, their output and their resource usage.

use std::time::Duration;

use hyper::Method;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{CountedTasks, Envelope, LogLine, Stats, TaskRow, Tasks};

use super::{Query, escaped, only_found};
use crate::transport::Call;
use crate::{Client, Error, Lines};

/// The state that a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    Running,
    Finished,
}

impl Wait {
    pub(super) fn word(self) -> &'static str {
        match self {
            Wait::Running => "running",
            Wait::Finished => "finished",
        }
    }
}

/// The range of a log to return. The default is the whole log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// Return at most this many past lines of each task.
    pub tail: Option<u32>,
    /// Return output from this time on, in Unix milliseconds.
    pub since: Option<u64>,
    /// Return output before this time, in Unix milliseconds.
    pub until: Option<u64>,
}

fn tasks_call(name: Option<&str>, all: bool) -> Call {
    let mut query = Query::new("/v1/tasks");
    for (key, part) in ["app", "service", "slot"].into_iter().zip(name.into_iter().flat_map(|name| name.splitn(3, '.')))
    {
        query.add(key, Some(part));
    }
    query.add("all", all.then_some("true"));
    Call::get(query.0)
}

impl Client {
    /// Lists tasks (`GET /v1/tasks`).
    ///
    /// `name` selects `app`, `app.service` or `app.service.slot`. `all` includes every retained finished task instead
    /// of the last 100.
    pub async fn tasks(&self, name: Option<&str>, all: bool) -> Result<Envelope<Tasks>, Error> {
        self.call_json(tasks_call(name, all)).await
    }

    /// Like [`Client::tasks`], and also counts the restarts of each task.
    pub async fn counted_tasks(&self, name: Option<&str>, all: bool) -> Result<Envelope<CountedTasks>, Error> {
        self.call_json(tasks_call(name, all)).await
    }

    /// Returns the task `app.service.slot` (`GET /v1/tasks/{task}`).
    ///
    /// With `wait`, the call returns once the task reaches that state. If the duration passes first, it fails with
    /// [`Error::Refused`] and the code `timed_out`.
    pub async fn task(&self, task: &str, wait: Option<(Wait, Duration)>) -> Result<Envelope<TaskRow>, Error> {
        let mut query = Query::new(format!("/v1/tasks/{}", escaped(task)));
        let mut extra = Duration::ZERO;
        if let Some((wait, at_most)) = wait {
            query.add("wait", Some(wait.word()));
            query.add("timeout_ms", Some(&at_most.as_millis().to_string()));
            extra = at_most;
        }
        self.call_json(Call::get(query.0).waiting(extra)).await
    }

    /// Streams the output of a task, a service or an app (`GET /v1/logs/{name}`).
    ///
    /// With `follow`, the stream continues while the tasks run, and an output line without data marks the end of each
    /// task's backlog.
    pub async fn logs(&self, name: &str, follow: bool, part: Part) -> Result<Lines<LogLine>, Error> {
        self.logs_with(name, follow.then_some("follow"), part).await
    }

    /// Streams the output of the attempt before the current one of each task (`GET /v1/logs/{name}?previous=true`).
    pub async fn previous_logs(&self, name: &str, part: Part) -> Result<Lines<LogLine>, Error> {
        self.logs_with(name, Some("previous"), part).await
    }

    async fn logs_with(&self, name: &str, switch: Option<&str>, part: Part) -> Result<Lines<LogLine>, Error> {
        let mut query = Query::new(format!("/v1/logs/{}", escaped(name)));
        if let Some(switch) = switch {
            query.add(switch, Some("true"));
        }
        for (key, value) in [("tail", part.tail.map(u64::from)), ("since", part.since), ("until", part.until)] {
            query.add(key, value.map(|value| value.to_string()).as_deref());
        }
        self.follow(Call::get(query.0)).await
    }

    /// Returns the resource usage of running tasks, optionally of one app or service (`GET /v1/stats`).
    pub async fn stats(&self, app: Option<&str>, service: Option<&str>) -> Result<Envelope<Stats>, Error> {
        self.stats_gathered(app, service).await.map(only_found)
    }

    /// Like [`Client::stats`], and names the machines that did not answer.
    pub async fn stats_gathered(
        &self,
        app: Option<&str>,
        service: Option<&str>,
    ) -> Result<Envelope<Gathered<Stats>>, Error> {
        let mut query = Query::new("/v1/stats");
        query.add("app", app);
        query.add("service", service);
        self.call_json(Call::get(query.0)).await
    }

    /// Restarts one task and returns the attempt that is being stopped (`POST /v1/tasks/{task}/restart`).
    pub async fn restart(&self, task: &str) -> Result<Envelope<TaskRow>, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/tasks/{}/restart", escaped(task)))).await
    }
}
