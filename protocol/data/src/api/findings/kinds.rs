//! The kinds of findings. `docs/reference/findings.md` describes each.

use super::{Finding, Severity};

/// What the findings of one kind share.
#[derive(Debug)]
#[non_exhaustive]
pub struct Kind {
    pub name: &'static str,
    pub severity: Severity,
    /// How long a finding must last to be an incident, in seconds. `None` if it never is one.
    pub incident_after: Option<u64>,
    pub cure: &'static str,
}

impl Kind {
    pub fn of(name: &str) -> Option<&'static Self> {
        KINDS.iter().find(|kind| kind.name == name)
    }
}

macro_rules! kinds {
    ($($constant:ident = $name:literal, $severity:ident, $after:expr, $cure:literal;)*) => {
        impl Finding {
            $(pub const $constant: &'static str = $name;)*
        }

        pub const KINDS: &[Kind] =
            &[$(Kind { name: $name, severity: Severity::$severity, incident_after: $after, cure: $cure }),*];
    };
}

kinds! {
    MACHINE_DOWN = "machine_down", Serious, Some(10), "start the machine, or remove it with `rialto machine rm`";
    MACHINE_FAULT = "machine_fault", Warning, None, "run `rialto doctor` on the machine";
    DISK_FILLING = "disk_filling", Serious, Some(10), "free space on the machine, or enlarge its disk";
    QUORUM_LOST = "quorum_lost", Serious, Some(10), "see `rialto locks status`";
    REPLACEMENTS_HELD = "replacements_held", Serious, None, "bring the missing machines back";
    DRAIN_STALLED = "drain_stalled", Warning, None, "add room, or end the drain with `rialto machine undrain`";
    ADDRESS_FAULT = "address_fault", Serious, None, "see `rialto address ls`";
    POOL_FAULT = "pool_fault", Warning, None, "see `rialto pool ls`";
    UPGRADE_STOPPED = "upgrade_stopped", Serious, Some(10), "see `rialto upgrade status`";
    TOKEN_EXPIRING = "token_expiring", Warning, Some(10), "create another token, and revoke this one";
    NOTIFICATION_FAILED = "notification_failed", Serious, None,
        "correct the target, and try it with `rialto notify test`";
    SERVICE_DOWN = "service_down", Serious, Some(25), "see `rialto explain`";
    TASK_BLOCKED = "task_blocked", Serious, None, "see `rialto explain`";
    TASK_FAILING = "task_failing", Serious, Some(10), "see `rialto logs`";
    TASK_EXITING = "task_exiting", Warning, None, "see `rialto logs`";
    TASK_PREEMPTED = "task_preempted", Warning, None, "give its namespace a guarantee or a minimum run time";
    OUT_OF_MEMORY = "out_of_memory", Warning, None, "give it more memory";
    DISK_LIMIT = "disk_limit", Serious, None, "delete data, or raise the limit with `rialto namespace update`";
    ROLLOUT_FAILED = "rollout_failed", Serious, Some(10), "see `rialto rollout status`";
    CHANGE_CONFLICT = "change_conflict", Warning, None, "deploy the app again";
    RESTORE_RUNNING = "restore_running", Warning, None, "wait for it with `rialto app restore --follow`";
    RESTORE_STALLED = "restore_stalled", Serious, Some(25), "run `rialto app restore` again, or `rialto app cancel`";
    RESTORE_FAILED = "restore_failed", Serious, Some(10), "restore or deploy the app again";
    JOB_FAILED = "job_failed", Serious, Some(10), "see `rialto logs`";
    SOURCE_FAILED = "source_failed", Serious, Some(10), "see `rialto source ls`";
    PORT_CONFLICT = "port_conflict", Serious, None, "change one of the ports";
    ROUTE_ERRORS = "route_errors", Serious, Some(35), "see `rialto route ls`";
    ROUTE_UNSERVED = "route_unserved", Serious, Some(25), "correct the route or its secret, and deploy again";
    CERTIFICATE_EXPIRING = "certificate_expiring", Serious, Some(10), "see `rialto route ls`";
    VOLUME_BLOCKED = "volume_blocked", Serious, Some(25), "see `rialto volume inspect`";
    VOLUME_DEGRADED = "volume_degraded", Serious, Some(25),
        "bring the missing machine back, or add one with room for the copy";
    VOLUME_FULL = "volume_full", Serious, Some(10), "delete files, or raise the volume's `size`";
    VOLUME_DAMAGED = "volume_damaged", Serious, Some(10), "restore it with `rialto volume restore`";
    VOLUME_FAULT = "volume_fault", Warning, None, "see `rialto volume inspect`";
    BACKUP_FAILED = "backup_failed", Serious, Some(10), "remove the cause, and start another backup";
    BACKUP_MISSING = "backup_missing", Serious, Some(3_600), "add `x-rialto.backup` to the volume";
    BACKUP_UNPROVEN = "backup_unproven", Warning, Some(86_400), "schedule a drill with `x-rialto.drill`";
    FORECAST = "forecast", Serious, Some(60), "see `rialto forecast status`";
    SINGLE_COPY = "single_copy", Serious, None, "`x-rialto: {copies: 2}` mirrors a volume";
    UNFLUSHED_WRITES = "unflushed_writes", Serious, None,
        "add `sync: always` to the volume, which makes small writes much slower; `rialto check --patch` writes it";
    LOCAL_DATA = "local_data", Serious, None,
        "use a named volume with `copies`, or accept `local_data` if a task may start without this data";
    PINNED = "pinned", Serious, None, "let the constraint allow a second machine";
    REPLICAS_TOGETHER = "replicas_together", Warning, None,
        "expect a pause when that machine fails, or keep the files outside a volume";
    TOO_FEW_MACHINES = "too_few_machines", Serious, None, "add a machine with `rialto machine add`";
    NO_HEALTH_CHECK = "no_health_check", Warning, None, "add a `healthcheck` to the service";
    NO_RESERVATION = "no_reservation", Warning, None,
        "set `deploy.resources.reservations`; `rialto advise` recommends values";
    NO_HTTPS = "no_https", Warning, None,
        "use only a route, and publish the port at 127.0.0.1 at most; `rialto check --patch --host NAME` adds a route";
    NO_ROLLBACK = "no_rollback", Warning, None,
        "set `deploy.update_config.failure_action: rollback`; `rialto check --patch` writes it";
    PLAIN_PASSWORD = "plain_password", Warning, None,
        "take each from a secret with `x-rialto: {secret_env: {VARIABLE: SECRET}}`; the app's history keeps the old value";
    NO_NOTIFICATION = "no_notification", Warning, None, "add a target with `rialto notify create ops --webhook URL`";
    NO_HEARTBEAT = "no_heartbeat", Warning, None, "run `rialto notify create pulse --cluster --heartbeat URL`";
    MACHINE_UNFIT = "machine_unfit", Serious, Some(25), "run `rialto doctor` on the machine";
    SINGLE_IMAGE_COPY = "single_image_copy", Warning, None,
        "free disk space on another machine of the same architecture, or add or upgrade one";
    NO_ROLLBACK_IMAGE = "no_rollback_image", Warning, None, "pull or import the image again";
}

/// The kinds that `x-rialto.accept` takes. A present failure cannot be accepted.
pub const ACCEPTED_BY_SERVICES: &[&str] = &[
    Finding::BACKUP_UNPROVEN,
    Finding::FORECAST,
    Finding::LOCAL_DATA,
    Finding::NO_HEALTH_CHECK,
    Finding::NO_HTTPS,
    Finding::NO_RESERVATION,
    Finding::NO_ROLLBACK,
    Finding::PINNED,
    Finding::PLAIN_PASSWORD,
    Finding::REPLICAS_TOGETHER,
];
pub const ACCEPTED_BY_VOLUMES: &[&str] = &[Finding::BACKUP_MISSING, Finding::SINGLE_COPY, Finding::UNFLUSHED_WRITES];
