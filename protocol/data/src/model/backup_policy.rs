//! Validates a volume's backup settings, and combines them with the default of its namespace.

use super::backup_target::Target;
use super::drill::command_fault;
use super::protection::{BackupPolicy, Retention};
use super::schedule::Schedule;
use super::volume::{Named, name_fault};
use crate::base::codec::is_default;

/// The schedule of a policy that names none.
const SCHEDULE_DEFAULT: &str = "@daily";

impl BackupPolicy {
    /// The setting `backup: false`.
    pub fn disabled() -> Self {
        Self { disabled: true, ..Self::default() }
    }

    /// Validates the settings. Returns the invalid key and an error message. An empty field is valid, because the
    /// namespace's default fills it.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        if !self.to.is_empty() {
            if let Err(message) = Target::parse(&self.to) {
                return Some(("to", message));
            }
            if self.secret.is_none() {
                return Some(("secret", "a backup target needs a secret with the repository's password".into()));
            }
        }
        if let Some(message) = self.secret.as_ref().and_then(|secret| name_fault(secret.name())) {
            return Some(("secret", message));
        }
        if let Some(message) = self.cron().fault() {
            return Some(("schedule", message));
        }
        command_fault(&self.dump).map(|message| ("dump", message))
    }

    /// Like [`BackupPolicy::fault`], for the default of a namespace.
    pub(super) fn default_fault(&self) -> Option<String> {
        if self.to.is_empty() {
            return Some("a default backup needs a target; set it with --backup-to".into());
        }
        if self.disabled || !self.dump.is_empty() || matches!(self.secret, Some(Named::Own(_))) {
            return Some("a default backup takes only a target, a shared secret, a schedule and a retention".into());
        }
        self.fault().map(|(_, message)| message)
    }

    /// The policy that applies to a volume with the settings `own`. It lacks a target if neither has one.
    ///
    /// The default's secret is used only for the default's target.
    #[doc(hidden)]
    pub fn effective(own: Option<&Self>, default: Option<&Self>) -> Option<Self> {
        let mut policy = own.or(default).filter(|policy| !policy.disabled)?.clone();
        let Some(default) = default else { return Some(policy) };
        if policy.to.is_empty() {
            policy.to.clone_from(&default.to);
            policy.secret = policy.secret.or_else(|| default.secret.clone());
        }
        if policy.schedule.is_empty() {
            policy.schedule.clone_from(&default.schedule);
        }
        if is_default::<Retention>(&policy.keep) {
            policy.keep = default.keep;
        }
        Some(policy)
    }

    /// The schedule, which is daily if the policy names none.
    pub fn cron(&self) -> Schedule {
        let cron = if self.schedule.is_empty() { SCHEDULE_DEFAULT } else { &self.schedule };
        Schedule { cron: cron.into(), ..Schedule::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(to: &str, secret: &str) -> BackupPolicy {
        let secret = (!secret.is_empty()).then(|| Named::Shared { name: secret.into(), external: true });
        BackupPolicy { to: to.into(), secret, ..BackupPolicy::default() }
    }

    #[test]
    fn each_fault_names_its_key() {
        for (policy, key) in [
            (policy("/srv/b", "key"), None),
            (BackupPolicy { dump: vec!["pg_dumpall".into()], ..policy("", "") }, None),
            (BackupPolicy::disabled(), None),
            (policy("rclone:x:y", "key"), Some("to")),
            (policy("/srv/b", ""), Some("secret")),
            (policy("/srv/b", "../key"), Some("secret")),
            (BackupPolicy { schedule: "often".into(), ..policy("/srv/b", "key") }, Some("schedule")),
            (BackupPolicy { dump: vec![String::new()], ..policy("/srv/b", "key") }, Some("dump")),
        ] {
            assert_eq!(policy.fault().map(|(key, _)| key), key, "{policy:?}");
        }
    }

    #[test]
    fn a_volume_inherits_what_it_leaves_out_or_opts_out() {
        let keep = Retention { daily: 7, ..Retention::default() };
        let default = BackupPolicy { schedule: "@hourly".into(), keep, ..policy("/srv/all", "common") };
        let of = |own: Option<BackupPolicy>| BackupPolicy::effective(own.as_ref(), Some(&default));
        assert_eq!(of(None), Some(default.clone()));
        assert_eq!(of(Some(BackupPolicy::disabled())), None);
        let dump = vec!["pg_dumpall".to_string()];
        let dumping = BackupPolicy { dump: dump.clone(), ..BackupPolicy::default() };
        assert_eq!(of(Some(dumping)), Some(BackupPolicy { dump, ..default.clone() }));
        let own = of(Some(policy("/srv/own", "own"))).unwrap();
        assert_eq!((own.secret, own.keep), (policy("", "own").secret, keep));
        assert_eq!(BackupPolicy::effective(None, None), None);
    }
}
