//! Turns a framework's call into operations on its table, or refuses it. A refused call changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::limits::{
    BATCH_MAX, FAILOVER_MS, GRACE_MS_MAX, GROUPS_MAX, PREFERRED_MAX, SPEC_BYTES_MAX, TABLE_BYTES_MAX, TASKS_MAX,
    TEMPLATES_MAX,
};
use super::table::{Group, Session};
use super::task::Overrides;
use super::{Call, GroupRequest, NamedTask, Op, Refusal, Table, TaskState};
use crate::base::codec::encode;
use crate::base::ids::{PeerId, hex};
use crate::model::app::{SERVICE_LOST_AFTER_MS, is_dns_label};
use crate::model::placement::{GANG_MAX, PRIORITY_MAX};
use crate::model::{Mode, Restart, ServiceSpec};

/// The start of the names of templates that belong to no group.
const INLINE_PREFIX: &str = "task-";
/// The maximum length of a group's name. It leaves room for the number in a worker's id.
const GROUP_NAME_MAX: usize = 48;
/// The low bits of an epoch, which tell two leaders apart. The high bits count seconds.
const LEADER_BITS: u32 = 22;
/// The time from which epochs count, in seconds since the Unix epoch. It keeps them below 2^53.
const EPOCH_ORIGIN_S: u64 = 1_700_000_000;

/// The circumstances of a call.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Caller<'a> {
    pub call: u64,
    pub user: &'a str,
    pub leader: PeerId,
    /// In ms since the Unix epoch.
    pub wall: u64,
    /// The incarnation of the namespace.
    pub incarnation: u32,
}

/// The operations of an accepted call.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Admitted {
    pub ops: Vec<Op>,
    /// The templates that the call starts to use, which the namespace's policy must allow.
    pub templates: BTreeMap<String, Arc<ServiceSpec>>,
    pub created: u32,
}

fn invalid<T>(message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::Invalid(message.into()))
}

/// Quotes the start of a user's text for a message.
fn quoted(text: &str) -> String {
    format!("'{}'", text.chars().take(70).collect::<String>().escape_debug())
}

impl Call {
    /// Checks everything that does not depend on the framework's state.
    #[doc(hidden)]
    pub fn validate(&self) -> Result<(), Refusal> {
        match self {
            Call::Open { failover_ms, .. } if !FAILOVER_MS.contains(failover_ms) => {
                invalid(format!("failover_seconds must be from 1 to {}", FAILOVER_MS.end() / 1_000))
            }
            Call::Open { priority: Some(priority), .. } if priority.unsigned_abs() > PRIORITY_MAX.unsigned_abs() => {
                invalid(format!("priority {priority} is out of range: use -{PRIORITY_MAX} to {PRIORITY_MAX}"))
            }
            Call::Group { name, .. }
                if !is_dns_label(name) || name.len() > GROUP_NAME_MAX || name.starts_with(INLINE_PREFIX) =>
            {
                invalid(format!(
                    "invalid group name {}: use up to {GROUP_NAME_MAX} lower-case letters, digits and inner hyphens, \
                     and do not start with '{INLINE_PREFIX}'",
                    quoted(name)
                ))
            }
            Call::Group { request, .. } if (request.want as usize).max(request.remove.len()) > TASKS_MAX => {
                invalid(format!("a group can have at most {TASKS_MAX} workers"))
            }
            Call::Submit { tasks, .. } if tasks.len() > BATCH_MAX => {
                invalid(format!("the batch has {} tasks, and the limit is {BATCH_MAX}; split it", tasks.len()))
            }
            Call::Submit { tasks, .. } => tasks.iter().try_for_each(validate_task),
            Call::Kill { grace_ms: Some(grace_ms), .. } if *grace_ms > GRACE_MS_MAX => {
                invalid(format!("the grace period cannot exceed {} seconds", GRACE_MS_MAX / 1_000))
            }
            _ => Ok(()),
        }
    }
}

fn validate_task(task: &NamedTask) -> Result<(), Refusal> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let fault = if !(1..=63).contains(&task.id.len()) || !task.id.bytes().all(is_allowed) {
        "the id must be 1 to 63 letters, digits, hyphens and underscores".into()
    } else if task.group.is_some() == task.template.is_some() {
        "give either a group or a template".into()
    } else if task.environment.keys().any(|name| name.is_empty() || name.contains(['=', '\0'])) {
        "the name of a variable cannot be empty or contain '=' or a null character".into()
    } else if task.command.iter().chain(task.environment.values()).any(|text| text.contains('\0')) {
        "the command and the variables cannot contain a null character".into()
    } else if task.prefer.as_ref().is_some_and(|one| one.machines.len() + one.volumes.len() > PREFERRED_MAX) {
        format!("a task can prefer at most {PREFERRED_MAX} machines and volumes")
    } else {
        return Ok(());
    };
    invalid(format!("task {}: {fault}", quoted(&task.id)))
}

/// Checks a template, and sets the fields that the framework API decides.
fn normalize(template: &ServiceSpec, gang: bool) -> Result<Arc<ServiceSpec>, Refusal> {
    let unsupported = [
        ("schedule", template.schedule.is_some()),
        ("autoscale", template.autoscale.is_some()),
        ("automatic resources", template.auto_resources().is_some()),
        ("depends_on", !template.depends_on.is_empty()),
        ("global mode", template.mode == Mode::Global),
        ("a strict singleton", template.guard().is_some()),
        ("retries", template.batch.retries.is_some()),
        ("restart_together", template.container.options().restart_together),
        ("ends_with", template.ends_with_first()),
        ("an output directory", template.container.options().output_dir.is_some()),
        ("a volume per replica", template.container.mounts.has_per_replica()),
        ("the options of a volume", template.options().volumes().next().is_some()),
        ("a route", !template.options().routes.is_empty()),
        ("stable addresses", template.container.network.stable_address),
        ("an ingress port", template.ingress().next().is_some()),
    ];
    if let Some((feature, _)) = unsupported.into_iter().find(|(_, is_used)| *is_used) {
        return invalid(format!("a framework's template cannot use {feature}; deploy an app instead"));
    }
    let lost_after_ms = template.lost_after_ms.or(Some(SERVICE_LOST_AFTER_MS));
    let template =
        ServiceSpec { replicas: 0, restart: Restart::No, address: None, gang, lost_after_ms, ..template.clone() };
    if encode(&template).len() > SPEC_BYTES_MAX {
        return invalid(format!("the template is larger than {} KiB", SPEC_BYTES_MAX >> 10));
    }
    match template.placement_fault() {
        Some((field, message)) => invalid(format!("template field {field}: {message}")),
        None => Ok(Arc::new(template)),
    }
}

impl Table {
    /// Whether a template belongs to no group.
    #[doc(hidden)]
    pub fn is_inline(name: &str) -> bool {
        name.starts_with(INLINE_PREFIX)
    }

    /// Returns the operations of a validated call.
    #[doc(hidden)]
    pub fn admit(&self, name: &str, call: &Call, caller: Caller<'_>) -> Result<Admitted, Refusal> {
        if !self.is_open() && !matches!(call, Call::Open { epoch: None, .. }) {
            return Err(Refusal::NotFound(format!("framework {name}")));
        }
        if let Some(given) = call.epoch().filter(|given| *given != self.epoch()) {
            return Err(Refusal::StaleEpoch { given, current: self.epoch() });
        }
        let mut admitted = Admitted::default();
        let ops = &mut admitted.ops;
        match call {
            Call::Open { failover_ms, priority, epoch, driver } => {
                let mut session = if epoch.is_some() { self.session().clone() } else { self.next_session(caller, ops) };
                (session.failover_ms, session.priority) = (*failover_ms, priority.or(session.priority));
                if epoch.is_none() {
                    session.driver.clone_from(driver);
                }
                if session.priority != self.session().priority && self.is_open() {
                    admitted.templates.clone_from(&self.templates);
                }
                ops.extend((session != *self.session()).then_some(Op::Session(session)));
            }
            Call::Close { .. } => ops.push(self.close(caller.wall)),
            Call::Group { name, request } => self.admit_group(name, request, caller.wall, &mut admitted)?,
            Call::Submit { tasks, .. } => self.admit_tasks(tasks, &mut admitted)?,
            Call::Kill { id, grace_ms, .. } => match self.find(id) {
                Some((submission, _)) => ops.push(Op::Kill(submission, *grace_ms)),
                None => return Err(Refusal::NotFound(format!("task {} of framework {name}", quoted(id)))),
            },
            Call::Ack { cursor, .. } => {
                let (through, _) = self.locate(cursor)?;
                ops.extend((through > self.header.acked).then_some(Op::Ack(through)));
            }
            Call::Touch => {}
        }
        Ok(admitted)
    }

    /// The operation that closes the framework.
    #[doc(hidden)]
    pub fn close(&self, wall: u64) -> Op {
        Op::Session(Session { closed_at: Some(wall), ..self.session().clone() })
    }

    /// Begins an epoch. It is higher than the present one, and follows the clock so that of two takeovers in a
    /// partition the later one wins.
    fn next_session(&self, caller: Caller<'_>, ops: &mut Vec<Op>) -> Session {
        let seconds = (caller.wall / 1_000).saturating_sub(EPOCH_ORIGIN_S).min(1 << 30);
        let count = seconds.max((self.epoch() >> LEADER_BITS) + 1);
        let epoch = count << LEADER_BITS | caller.leader.ring() >> (64 - LEADER_BITS);
        let mut session = self.session().clone();
        if session.closed_at.is_some() {
            ops.push(Op::Clear);
            session = Session { reopened: epoch, ..Session::default() };
        }
        let Caller { call, user, wall, incarnation, .. } = caller;
        Session { epoch, call, user: user.into(), opened_at: wall, incarnation, ..session }
    }

    fn admit_group(&self, name: &str, request: &GroupRequest, wall: u64, out: &mut Admitted) -> Result<(), Refusal> {
        let held = self.templates.get(name);
        let Some(given) = request.template.as_ref().or(held) else {
            return invalid(format!("group {name} does not exist yet; give a template"));
        };
        if held.is_none() && self.header.groups.len() >= GROUPS_MAX {
            return invalid(format!("a framework can have at most {GROUPS_MAX} groups"));
        }
        let template = normalize(given, request.gang.unwrap_or(held.is_some_and(|held| held.gang)))?;
        if template.gang && request.want > GANG_MAX {
            return invalid(format!("a gang can have at most {GANG_MAX} tasks"));
        }
        if held != Some(&template) {
            out.templates.insert(name.into(), template);
        }
        self.add_templates(&BTreeSet::new(), out)?;

        let removed: BTreeSet<&String> = request.remove.iter().collect();
        let named = removed.iter().filter_map(|id| self.find(id));
        out.ops.extend(named.filter(|(_, task)| task.service == name).map(|(one, _)| Op::Kill(one, None)));
        let mut workers = self.workers(name);
        workers.retain(|(_, task)| !removed.contains(&task.id));
        let want = request.want as usize;
        let pending = workers.iter().rev().filter(|(_, task)| task.state == TaskState::Pending);
        let cancellable = pending.filter(|(_, task)| task.is_unplaced() || task.incomplete_gang().is_some());
        out.ops.extend(cancellable.take(workers.len().saturating_sub(want)).map(|(one, _)| Op::Kill(*one, None)));

        let missing = want.saturating_sub(workers.len());
        self.check_room(missing, missing * Overrides::default().size())?;
        let mut last = self.header.groups.get(name).map_or(0, |group| group.last);
        let overrides = Arc::new(Overrides::default());
        let mut created = Vec::with_capacity(missing);
        while created.len() < missing {
            last += 1;
            let id = format!("{name}-{last}");
            if self.find(&id).is_none() {
                created.push(Op::Submit(id, name.into(), true, overrides.clone()));
            }
        }
        out.created = missing as u32;
        // A new leader may have only the first operations, and must not reuse a worker's number.
        out.ops.push(Op::Group(name.into(), Group { want: request.want, last, changed: (self.epoch(), wall) }));
        out.ops.extend(created);
        Ok(())
    }

    fn admit_tasks(&self, tasks: &[NamedTask], out: &mut Admitted) -> Result<(), Refusal> {
        let (mut ids, mut inline, mut submits, mut bytes) = (BTreeSet::new(), BTreeSet::new(), Vec::new(), 0);
        let mut previous: Option<(&Arc<ServiceSpec>, String)> = None;
        for task in tasks.iter().filter(|task| self.find(&task.id).is_none() && ids.insert(&task.id)) {
            let service = match (&task.template, &previous) {
                (Some(template), Some((same, name))) if template == *same => name.clone(),
                (Some(given), _) => {
                    let template = normalize(given, false)?;
                    let name = format!("{INLINE_PREFIX}{}", hex(&blake3::hash(&encode(&template)).as_bytes()[..5]));
                    if !self.templates.contains_key(&name) {
                        out.templates.insert(name.clone(), template);
                    }
                    inline.insert(name.clone());
                    previous = Some((given, name.clone()));
                    name
                }
                (None, _) => self.group_of(task)?,
            };
            let NamedTask { command, environment, labels, prefer, .. } = task.clone();
            let overrides = Overrides { command, environment, labels, prefer };
            if overrides.size() > SPEC_BYTES_MAX {
                return invalid(format!("task {} is larger than {} KiB", task.id, SPEC_BYTES_MAX >> 10));
            }
            bytes += overrides.size();
            submits.push(Op::Submit(task.id.clone(), service, false, Arc::new(overrides)));
        }
        self.check_room(submits.len(), bytes)?;
        self.add_templates(&inline, out)?;
        out.created = submits.len() as u32;
        out.ops.extend(submits);
        Ok(())
    }

    /// The group whose template a named task uses.
    fn group_of(&self, task: &NamedTask) -> Result<String, Refusal> {
        let group = task.group.clone().unwrap_or_default();
        match self.templates.get(&group).filter(|_| self.header.groups.contains_key(&group)) {
            None => invalid(format!("task {}: there is no group {}; create it first", task.id, quoted(&group))),
            Some(template) if template.gang => invalid(format!("task {}: group {group} is a gang", task.id)),
            Some(_) => Ok(group),
        }
    }

    /// Adds the operations for new templates. At the limit, it drops the unused ones except those in `needed`.
    fn add_templates(&self, needed: &BTreeSet<String>, out: &mut Admitted) -> Result<(), Refusal> {
        let new = out.templates.keys().filter(|name| !self.templates.contains_key(*name)).count();
        if new > 0 && self.templates.len() + new > TEMPLATES_MAX {
            let mut used = self.used_templates();
            used.extend(needed.iter().chain(out.templates.keys()).cloned());
            if used.len() > TEMPLATES_MAX {
                return Err(Refusal::Busy(format!(
                    "a framework can use {TEMPLATES_MAX} templates at a time; acknowledge finished tasks, or use one \
                     template with a command for each task"
                )));
            }
            out.ops.push(Op::Prune);
            let kept = needed.iter().filter_map(|name| self.templates.get_key_value(name));
            out.ops.extend(kept.map(|(name, template)| Op::Template(name.clone(), template.clone())));
        }
        out.ops.extend(out.templates.iter().map(|(name, template)| Op::Template(name.clone(), template.clone())));
        Ok(())
    }

    fn check_room(&self, tasks: usize, bytes: usize) -> Result<(), Refusal> {
        if tasks > 0 && (self.tasks.len() + tasks > TASKS_MAX || self.bytes() + bytes > TABLE_BYTES_MAX) {
            return Err(Refusal::Busy(format!(
                "the framework has {} unfinished or unacknowledged tasks of {} KiB, and the limits are {TASKS_MAX} \
                 tasks and {} MiB; acknowledge finished tasks, then try again",
                self.tasks.len(),
                self.bytes() >> 10,
                TABLE_BYTES_MAX >> 20
            )));
        }
        Ok(())
    }
}
