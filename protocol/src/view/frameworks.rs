//! Frameworks, their tasks and their events.
//!
//! A leader shows only the events that another peer has confirmed. The others could be lost with it.

use std::collections::BTreeMap;

use crate::api::{FrameworkDetail, FrameworkEvent, FrameworkEvents, FrameworkGroup, FrameworkSummary};
use crate::base::ids::AppId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::frameworks;
use crate::framework::{Event, Refusal, Stream, Submission, Table, Task, TaskState};
use crate::model::namespace::quota_amounts;
use crate::model::{Resources, ServiceSpec};
use crate::view::View;

impl View<'_> {
    /// The open frameworks of the namespace.
    pub fn frameworks(&self) -> Vec<FrameworkSummary> {
        let apps = self.brain.state().journals().keys().filter(|app| app.namespace == self.namespace);
        let heads = apps.filter_map(|app| Some((app, self.head(app).ok().filter(|(_, table)| table.is_open())?)));
        heads.map(|(app, (stream, table))| self.summary(app, stream, table)).collect()
    }

    /// An open framework with its tasks.
    pub fn framework(&self, name: &str) -> Result<FrameworkDetail, Refusal> {
        let app = AppId::of_framework(self.namespace, name);
        let (stream, table) = self.head(&app)?;
        if !table.is_open() {
            return Err(Refusal::NotFound(format!("framework {name}")));
        }
        let visible = stream.visible(self.brain.me());
        // The first hidden event of a task tells its state before.
        let hidden: BTreeMap<Submission, TaskState> =
            table.events_after(visible).rev().map(|(_, event)| (event.submission, event.before)).collect();
        let mut tasks: Vec<_> = table.tasks().iter().filter(|(_, task)| task.order <= visible).collect();
        tasks.order_by_key(|(_, task)| task.order);
        let latest = |(submission, task): (&Submission, &Task)| {
            let state = hidden.get(submission).copied().unwrap_or(task.state);
            let cause = task.cause.filter(|_| state >= TaskState::Stopping);
            let event =
                Event { submission: *submission, before: state, state, cause, at: task.at, is_duplicate: false };
            self.event(&app, table.cursor(visible), &event, task)
        };
        Ok(build!(FrameworkDetail {
            summary: self.summary(&app, stream, table),
            tasks: tasks.into_iter().map(latest).collect(),
        }))
    }

    /// At most `most` events after a cursor, or after the last acknowledged event. The events of a closed framework
    /// stay readable for a minute.
    pub fn framework_events(&self, name: &str, after: Option<&str>, most: usize) -> Result<FrameworkEvents, Refusal> {
        let app = AppId::of_framework(self.namespace, name);
        let (stream, table) = self.head(&app)?;
        let (mut last, visible) = (table.resume(after)?, stream.visible(self.brain.me()));
        let mut events = Vec::new();
        for (number, event) in table.events_after(last).take_while(|(number, _)| *number <= visible).take(most) {
            let task = table.tasks().get(&event.submission);
            events.extend(task.map(|task| self.event(&app, table.cursor(number), event, task)));
            last = number;
        }
        let is_over = !table.is_open() && last == table.last_event() && !table.has_unfinished();
        Ok(build!(FrameworkEvents {
            events,
            cursor: table.cursor(last),
            epoch: frameworks::newest_epoch(&self.brain.env, &app),
            is_over,
        }))
    }

    /// The head of a framework, unless it belongs to an earlier namespace of the same name.
    fn head(&self, app: &AppId) -> Result<(&Stream, &Table), Refusal> {
        let head = self.brain.state().journals().get(app).and_then(|journal| journal.head());
        let is_own = |table: &Table| {
            table.is_open() || table.session().incarnation == self.brain.state().incarnation(&app.namespace)
        };
        head.filter(|(_, table)| is_own(table)).ok_or_else(|| Refusal::NotFound(format!("framework {}", app.name)))
    }

    fn event(&self, app: &AppId, cursor: String, event: &Event, task: &Task) -> FrameworkEvent {
        let (is_placed, is_current) = (event.state > TaskState::Pending, event.state == task.state);
        let placement = task.placement.as_ref().filter(|_| is_placed);
        let reason = match event.is_duplicate {
            true => Some("a second copy started during a partition, and is being stopped".to_string()),
            false => task.reason.clone().filter(|_| is_current || event.cause.is_some() && event.cause == task.cause),
        };
        build!(FrameworkEvent {
            cursor,
            id: task.id.clone(),
            task: format!("{}.{}.{}", app.name, task.service, task.id),
            group: Some(&task.service).filter(|name| !Table::is_inline(name)).cloned(),
            state: event.state,
            finished: event.is_final(),
            at: event.at,
            machine: placement.map(|placement| self.name_of(&placement.machine)),
            address: task.address.clone().filter(|_| is_placed),
            exit_code: task.exit_code.filter(|_| is_current),
            cause: event.cause,
            reason,
            rank: task.rank.filter(|_| is_placed).map(|(rank, _)| rank),
            duplicate: event.is_duplicate,
            labels: task.overrides.labels.clone(),
        })
    }

    fn summary(&self, app: &AppId, stream: &Stream, table: &Table) -> FrameworkSummary {
        let (mut counts, mut allocated) = (BTreeMap::<String, u32>::new(), Resources::default());
        let mut workers: BTreeMap<&str, (u32, u32)> = BTreeMap::new();
        for task in table.tasks().values() {
            *counts.entry(task.state.name().into()).or_default() += 1;
            if task.state.is_finished() {
                continue;
            }
            if task.is_worker {
                let (pending, active) = workers.entry(&task.service).or_default();
                *(if task.is_unplaced() { pending } else { active }) += 1;
            }
            self.brain
                .state()
                .claim_of_task(app, task)
                .into_iter()
                .for_each(|claim| allocated.add(&quota_amounts(&claim.need)));
        }
        let group = |(name, want): (&String, u32)| {
            let template: &ServiceSpec = table.template(name)?;
            let (pending, active) = workers.get(name.as_str()).copied().unwrap_or_default();
            Some(build!(FrameworkGroup {
                name: name.clone(),
                image: template.image.clone(),
                want,
                gang: template.gang,
                pending,
                active,
            }))
        };
        let session = table.session();
        build!(FrameworkSummary {
            name: app.name.clone(),
            epoch: session.epoch,
            failover_seconds: session.failover_ms / 1_000,
            priority: session.priority,
            user: session.user.clone(),
            opened_at: rfc3339(session.opened_at),
            leader: self.name_of(&stream.writer),
            groups: table.header().groups.iter().map(|(name, one)| (name, one.want)).filter_map(group).collect(),
            counts,
            share: self.share_of_quota(&allocated),
            allocated,
            cursor: table.cursor(stream.visible(self.brain.me())),
            acknowledged: table.cursor(table.header().acked),
        })
    }

    /// The largest fraction that these amounts take of the namespace's limit, its guarantee or the cluster.
    fn share_of_quota(&self, amounts: &Resources) -> f64 {
        let quota = self.namespace(self.namespace).map(|namespace| namespace.quota.clone()).unwrap_or_default();
        let whole = [quota.limit, quota.guaranteed].into_iter().find(|whole| !whole.0.is_empty());
        let whole = whole.unwrap_or_else(|| self.shared_capacity());
        let fractions =
            whole.0.iter().filter(|(_, all)| **all > 0).map(|(name, all)| amounts.get(name) as f64 / *all as f64);
        fractions.fold(0.0, f64::max)
    }
}
