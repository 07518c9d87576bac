//! Collects the rows of `rialto ps` in one namespace, and narrows them for the table.

use std::collections::{BTreeMap, BTreeSet};

use rialto_client::{Client, Error};
use rialto_protocol::api::{CountedTasks, Envelope, TaskRow};

use super::brief;
use crate::name::{self, Name};
use crate::output::one_line;

pub struct Found {
    pub answer: Envelope<CountedTasks>,
    /// The tasks that the peer has returned for each name. It knows the short names of a framework's tasks.
    matched: BTreeMap<String, BTreeSet<String>>,
    /// The number of rows that [`Found::shorten`] has dropped.
    pub hidden: usize,
    /// Messages that follow the table.
    pub notes: Vec<String>,
}

fn task_names(tasks: &CountedTasks) -> BTreeSet<String> {
    tasks.list.tasks.iter().map(|row| row.task.clone()).collect()
}

impl Found {
    /// Lists the tasks of these names, or of all apps if there is none.
    pub async fn query(client: &Client, names: &[String], all: bool) -> Result<Self, Error> {
        let names = name::distinct(names);
        let answer = client.counted_tasks(names.first().copied(), all).await?;
        let matched = names.first().map(|name| (name.to_string(), task_names(&answer.data))).into_iter().collect();
        let mut found = Self { answer, matched, hidden: 0, notes: Vec::new() };

        for name in names.iter().skip(1) {
            let more = client.counted_tasks(Some(name), all).await?.data;
            found.matched.insert(name.to_string(), task_names(&more));
            found.add(more);
        }
        Ok(found)
    }

    fn rows(&self) -> &[TaskRow] {
        &self.answer.data.list.tasks
    }

    fn add(&mut self, mut more: CountedTasks) {
        let known = &mut self.answer.data;
        more.list.remarks.retain(|remark| !known.list.remarks.contains(remark));
        known.list.remarks.extend(more.list.remarks);
        known.list.tasks.extend(more.list.tasks);
        known.spare.extend(more.spare);
        known.system.extend(more.system);
    }

    fn means(&self, name: &str, row: &TaskRow) -> bool {
        Name::of(name).includes(&row.task) || self.matched.get(name).is_some_and(|tasks| tasks.contains(&row.task))
    }

    pub fn names_without_tasks<'a>(&self, names: &'a [String]) -> Vec<&'a str> {
        let has_tasks = |name: &str| self.rows().iter().any(|row| self.means(name, row));
        names.iter().map(String::as_str).filter(|name| !has_tasks(name)).collect()
    }

    /// A peer lists only the tasks that have ended recently, but a job stays failed until it runs again.
    pub async fn add_old_failures(&mut self, client: &Client, names: &[String]) {
        if let Err(error) = self.try_old_failures(client, names).await {
            self.notes.push(one_line(&format!("warning: jobs that failed a while ago may be missing: {error}")));
        }
    }

    async fn try_old_failures(&mut self, client: &Client, names: &[String]) -> Result<(), Error> {
        let apps = client.app_list().await?.data;
        let scheduled = apps.failed_runs.iter().map(|run| (&run.app, &run.service));
        let others = apps.unsuccessful_runs.iter().filter(|run| run.counts.failed > 0);

        // There may be thousands of one-off runs, and they are removed soon after their end.
        let one_offs: BTreeSet<&String> =
            apps.list.apps.iter().filter(|app| app.spec.single_run).map(|app| &app.app).collect();
        let failed = scheduled.chain(others.map(|run| (&run.app, &run.service)));
        for (app, service) in failed.filter(|(app, _)| !one_offs.contains(app)) {
            let job = format!("{app}.{service}");
            let is_asked = names.is_empty() || names.iter().any(|name| Name::of(name).includes(&job));
            let is_of_job = |row: &TaskRow| row.app == *app && row.service == *service;
            if !is_asked || self.rows().iter().any(|row| is_of_job(row) && brief::has_failed(row)) {
                continue;
            }

            let whole = client.counted_tasks(Some(&job), true).await?.data;
            self.answer.data.list.tasks.retain(|row| !is_of_job(row));
            self.add(whole);
        }
        Ok(())
    }

    /// Drops the tasks of other apps, and returns `app`. Without a deployed app, it drops nothing.
    pub async fn limit_to_project(&mut self, client: &Client, app: &str) -> Option<String> {
        if self.rows().iter().all(|row| row.app != app) {
            if client.app(app).await.is_err() {
                self.notes.push(format!("{app} is not deployed, so the list has all apps"));
                return None;
            }
            self.notes.push(format!("{app} has no tasks"));
        }

        // The project's builds and backups run as apps of their own.
        let CountedTasks { list, system, .. } = &mut self.answer.data;
        let before = list.tasks.len();
        list.tasks.retain(|row| row.app == app || system.contains(&row.task));
        if list.tasks.len() < before {
            self.notes.push(format!("add -A for the apps other than {app}"));
        }
        Some(app.into())
    }

    /// Keeps what runs or is wrong. A name in `asked` that would have no row keeps its last tasks.
    pub fn shorten(&mut self, asked: &[String]) {
        let rows = self.rows();
        let mut shown = brief::shown(rows, &self.answer.data.system);
        let last = brief::last_attempts(rows);
        for name in asked {
            let own: Vec<usize> = (0..rows.len()).filter(|at| self.means(name, &rows[*at])).collect();
            if own.iter().all(|at| !shown[*at]) {
                own.into_iter().for_each(|at| shown[at] = last[at]);
            }
        }

        self.hidden = shown.iter().filter(|is_shown| !**is_shown).count();
        let mut shown = shown.into_iter();
        self.answer.data.list.tasks.retain(|_| shown.next().unwrap_or(true));
    }
}
