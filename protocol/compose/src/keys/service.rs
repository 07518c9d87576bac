//! The keys of a service.

use super::Shape::{
    Any, Command, Dict, Duration, Either, Integer, List, Map, Named, Needs, OneOf, OneOrMore, OrNothing, Switch, Text,
    Words,
};
use super::build::{BLKIO, BUILD_SHAPE, DEVELOP};
use super::deploy::DEPLOY;
use super::mounts::{FILE, MOUNT, SECRET_FILE};
use super::resources::{AUTO_RESOURCES, DEVICE};
use super::routes::ROUTE;
use super::top::NETWORKS_OF_SERVICE;
use super::{Level, ignored, only, rejected, supported};
use crate::model::autoscale::REQUESTS_MAX;
use crate::model::disruption::UNAVAILABLE_MAX;
use crate::model::limits::REPLICAS_MAX;
use crate::model::placement::PRIORITY_MAX;

pub const SERVICE: Level = Level {
    name: "a service",
    path: "services.NAME",
    keys: &[
        supported(
            "image",
            Text,
            "an imported image, a Docker Hub name, `HOST/NAME` of a registry, or `host` for the machine's own \
                 programs",
        ),
        supported(
            "pull_policy",
            Text,
            "`missing` (default), `always` (resolve the tag at each deploy), `never` (use no registry) or `build`",
        ),
        supported("command", Command, "replaces the image's command; a string is split into arguments without a shell"),
        supported(
            "entrypoint",
            Command,
            "replaces the image's entrypoint and, unless it is `[]`, also drops the image's command",
        ),
        supported("environment", Dict, "a name without a value takes it from the shell or `.env`"),
        supported(
            "env_file",
            Either(&[Text, List(&Either(&[Text, Map(&ENV_FILE)]))]),
            "`environment` overrides these files",
        ),
        supported("extends", Either(&[Text, Map(&EXTENDS)]), "a service of the same or another file"),
        supported(
            "depends_on",
            Either(&[Words, Named(&Needs(&DEPENDENCY, &["condition"]))]),
            "conditions that other services must meet before this one starts",
        ),
        supported("profiles", Words, "activated by `rialto deploy --profile` or `COMPOSE_PROFILES`"),
        supported("deploy", OrNothing(&Map(&DEPLOY)), ""),
        supported("restart", Text, "`always` (default), `unless-stopped` (the same), `on-failure` or `no`"),
        supported(
            "ports",
            List(&Either(&[Text, Map(&PORT)])),
            "published on every machine; see [Networking](../apps/ports-and-dns.md)",
        ),
        supported(
            "expose",
            Words,
            "reported by the [Docker API](../programs/api.md#the-docker-api); it opens and closes no port",
        ),
        supported("labels", Dict, "container labels, reported by the [Docker API](../programs/api.md#the-docker-api)"),
        supported("label_file", OneOrMore, "files of container labels, in the format of `env_file`"),
        supported("use_api_socket", Switch, "mounts `/var/run/docker.sock`, without registry credentials"),
        supported("links", Words, "`SERVICE[:ALIAS]`: a dependency, and a name that only this service resolves"),
        supported("external_links", Words, "`NAME:ALIAS`: an alias for a name on a shared network"),
        supported("network_mode", Text, "`bridge` (the app's `default` network), `host`, `none` or `service:NAME`"),
        supported("networks", NETWORKS_OF_SERVICE, "services reach each other only on a common network"),
        supported(
            "hostname",
            Text,
            "resolves for other tasks; default `SERVICE-SLOT`; see [Host names](../apps/ports-and-dns.md#host-names)",
        ),
        supported("domainname", Text, "completes the host name"),
        supported("container_name", Text, "a further DNS name of the service; commands use `APP.SERVICE.SLOT`"),
        supported("extra_hosts", Either(&[Words, Named(&OneOrMore)]), "`host-gateway` is the task's machine"),
        supported("dns", OneOrMore, "these servers resolve the names outside the cluster"),
        supported("dns_search", OneOrMore, "replaces the search domains of the machine"),
        supported("dns_opt", Words, ""),
        supported("user", Text, ""),
        supported("group_add", Words, ""),
        supported("working_dir", Text, ""),
        supported("read_only", Switch, ""),
        supported(
            "tmpfs",
            OneOrMore,
            "with the options `size`, `mode`, `uid`, `gid`, `nr_inodes`, `exec`, `suid` and `ro`",
        ),
        supported(
            "volumes",
            List(&Either(&[Text, Needs(&MOUNT, &["type"])])),
            "named volumes, bind mounts that the machine allows, and tmpfs; see [Volumes](../data/volumes.md)",
        ),
        supported("configs", List(&Either(&[Text, Map(&FILE)])), ""),
        supported("secrets", List(&Either(&[Text, Map(&SECRET_FILE)])), ""),
        supported("cap_add", Words, "the machine must allow dangerous capabilities"),
        supported("cap_drop", Words, ""),
        supported(
            "security_opt",
            Words,
            "`seccomp` and `no-new-privileges`; tasks have no SELinux label or AppArmor profile",
        ),
        supported("ulimits", Named(&Either(&[Text, Map(&ULIMIT)])), ""),
        supported("sysctls", Dict, "only namespaced sysctls"),
        supported("shm_size", Text, ""),
        supported("pids_limit", Text, ""),
        supported("init", Switch, ""),
        supported("tty", Switch, ""),
        supported("stdin_open", Switch, ""),
        supported("privileged", Switch, "the machine must allow it"),
        supported("devices", List(&Either(&[Text, Map(&DEVICE_FILE)])), "the machine must allow it"),
        supported("healthcheck", Map(&HEALTHCHECK), ""),
        supported("stop_signal", Text, ""),
        supported("stop_grace_period", Text, "default 10 s"),
        supported("pre_start", List(&Map(&STEP)), "steps that run before each task, in containers of their own"),
        supported("pre_stop", List(&Map(&HOOK)), "one hook, with only `command`"),
        supported("scale", Text, "the same as `deploy.replicas`"),
        supported("cpus", Text, "the same as `deploy.resources.limits.cpus`"),
        supported("mem_limit", Text, "the same as `deploy.resources.limits.memory`"),
        supported("mem_reservation", Text, "the same as `deploy.resources.reservations.memory`"),
        supported(
            "gpus",
            Either(&[Text, List(&Map(&DEVICE))]),
            "`all`, or the same as `deploy.resources.reservations.devices`",
        ),
        supported("x-rialto", Map(&EXTENSION), "settings that Compose lacks"),
        supported(
            "build",
            BUILD_SHAPE,
            "built with docker, podman or buildah; see [Building images](../apps/images.md#building-images)",
        ),
        supported("cpu_quota", Text, "a CPU limit, as a share of `cpu_period`"),
        supported("cpu_period", Text, "only its ratio to `cpu_quota` counts"),
        supported("pid", OrNothing(&Text), "`host`, which the machine must allow; not `service:NAME`"),
        supported("ipc", Text, "`private`, `shareable`, or `host`, which the machine must allow; not `service:NAME`"),
        supported("uts", Text, "`host`, which the machine must allow"),
        supported("cgroup", Text, "`private`, or `host`, which the machine must allow"),
        supported(
            "platform",
            Text,
            "`linux/ARCHITECTURE` selects machines; nothing is emulated, and a variant is ignored",
        ),
        supported("volumes_from", Words, "the mounts that the file gives another service, but not those of its image"),
        supported("logging", Map(&LOGGING), "limits [the output that is kept](../apps/logs.md#limiting-a-service)"),
        only("isolation", &["default"], ""),
        supported(
            "runtime",
            Text,
            "`runc`, or `nvidia` for the [GPUs](../apps/placement.md#gpus) in `NVIDIA_VISIBLE_DEVICES`",
        ),
        only("userns_mode", &["host"], "for a user namespace, set `x-rialto.user_namespace`"),
        ignored("annotations", Dict, "annotations are not used"),
        ignored("attach", Text, "use `rialto logs -f` to follow the output of any service"),
        ignored("blkio_config", Map(&BLKIO), "disk I/O is not limited or weighted"),
        ignored("cpu_count", Text, "use deploy.resources.limits.cpus"),
        ignored("cpu_percent", Text, "use deploy.resources.limits.cpus"),
        ignored("cpu_shares", Text, "CPU weight follows the reservation; use deploy.resources.reservations.cpus"),
        ignored("cpuset", Text, "tasks are not pinned to cores"),
        ignored("develop", OrNothing(&Map(&DEVELOP)), "development mode is not supported"),
        ignored("mac_address", Text, "the machine derives the MAC address from the task's IP address"),
        ignored("mem_swappiness", Text, "swap cannot be configured per task"),
        ignored("memswap_limit", Text, "use deploy.resources.limits.memory"),
        ignored("oom_kill_disable", Text, "a task that exceeds its memory limit is killed"),
        ignored("oom_score_adj", Text, "a task that exceeds its memory limit is killed"),
        ignored("pull_refresh_after", Text, "use pull_policy: always, or `x-rialto.follow_image`"),
        ignored("storage_opt", Any, "the writable layer has no size limit; `x-rialto.disk` reserves disk space"),
        ignored("cgroup_parent", Text, "each task has its own cgroup below that of the peer"),
        rejected("cpu_rt_period", "real-time scheduling is not available to tasks"),
        rejected("cpu_rt_runtime", "real-time scheduling is not available to tasks"),
        rejected("credential_spec", "this key is for Windows containers"),
        rejected("device_cgroup_rules", "list the devices under devices"),
        rejected("models", "run the model as a service and connect to it by name"),
        rejected("post_start", "run it at the start of the service's command"),
        rejected("provider", "only containers are supported"),
    ],
};

pub const DEPENDENCY: Level = Level {
    name: "a dependency",
    path: "services.NAME.depends_on.SERVICE",
    keys: &[
        supported(
            "condition",
            OneOf(&["service_started", "service_healthy", "service_completed_successfully"]),
            "a service that must complete successfully defaults to `restart: no`",
        ),
        supported("required", Switch, "`false`: the service may be absent from the app"),
        ignored("restart", Text, "a service is not restarted when its dependency is"),
    ],
};

pub const HEALTHCHECK: Level = Level {
    name: "healthcheck",
    path: "services.NAME.healthcheck",
    keys: &[
        supported("test", Command, "a command for `/bin/sh`, `[CMD, …]`, `[CMD-SHELL, LINE]` or `[NONE]`"),
        supported("interval", Text, "30 s"),
        supported("timeout", Text, "30 s"),
        supported("retries", Text, "3"),
        supported("start_period", Text, "0"),
        supported("start_interval", Text, "5 s"),
        supported("disable", Switch, ""),
    ],
};

pub const LOGGING: Level = Level {
    name: "logging",
    path: "services.NAME.logging",
    keys: &[
        supported("driver", Text, "`json-file`, `local` or `none`; any other driver is ignored with a warning"),
        supported("options", Named(&OrNothing(&Text)), "`max-size` and `max-file`; others are ignored with a warning"),
    ],
};

pub const ULIMIT: Level = Level {
    name: "a limit",
    path: "services.NAME.ulimits.LIMIT",
    keys: &[supported("soft", Text, ""), supported("hard", Text, "")],
};

pub const PORT: Level = Level {
    name: "a port",
    path: "services.NAME.ports",
    keys: &[
        supported("target", Text, ""),
        supported("published", Text, ""),
        supported("protocol", Text, "`tcp` or `udp`"),
        supported("name", Text, "used in SRV records, in lower case and with hyphens for other characters"),
        supported("mode", Text, "`ingress` (on every machine) or `host` (only on the task's machine)"),
        supported("host_ip", Text, "the only address at which machines listen, such as `127.0.0.1`"),
        ignored("app_protocol", Text, "the application protocol is not inspected"),
    ],
};

pub const NETWORK_OF_SERVICE: Level = Level {
    name: "a service's network",
    path: "services.NAME.networks.NETWORK",
    keys: &[
        supported("aliases", Words, "further names of the service on this network"),
        ignored("ipv4_address", Text, "a task's address depends on its machine; use the service's name or an alias"),
        ignored("ipv6_address", Text, "tasks have only IPv4 addresses; use the service's name or an alias"),
        ignored("link_local_ips", Words, "a task has one address; use the service's name or an alias"),
        ignored("mac_address", Text, "the machine derives the MAC address from the task's IP address"),
        ignored("driver_opts", Named(&Text), "networks have no driver options"),
        ignored("gw_priority", Integer(i64::MIN, i64::MAX), "a task has one gateway"),
        ignored("interface_name", Text, "a task has one interface"),
        ignored("priority", Integer(i64::MIN, i64::MAX), "a task has one interface"),
    ],
};

pub const ENV_FILE: Level = Level {
    name: "an entry of env_file",
    path: "services.NAME.env_file",
    keys: &[
        supported("path", Text, "relative to the app file"),
        supported("required", Switch, "`false`: the file may be missing"),
        supported("format", Text, "`raw`: no interpolation, and quotes are kept"),
    ],
};

pub const EXTENDS: Level = Level {
    name: "extends",
    path: "services.NAME.extends",
    keys: &[supported("service", Text, ""), supported("file", Text, "relative to the file that contains this key")],
};

/// The keys of a `pre_start` step.
pub const STEP: Level = Level {
    name: "a step",
    path: "services.NAME.pre_start",
    keys: &[
        supported("command", Command, ""),
        supported("image", Text, "default: the service's image"),
        supported("user", Text, "default: the service's user, or that of the step's own image"),
        supported("working_dir", Text, ""),
        supported("environment", Dict, "in addition to the service's variables"),
        supported("per_replica", Switch, "a step always runs before each task; `true` confirms that"),
        only("privileged", &["false"], "a step has the service's privileges"),
    ],
};

/// The keys of a lifecycle hook.
pub const HOOK: Level = Level {
    name: "a hook",
    path: "services.NAME.pre_stop",
    keys: &[
        supported("command", Command, ""),
        rejected("user", "the hook runs with the service's settings"),
        rejected("privileged", "the hook runs with the service's settings"),
        rejected("working_dir", "the hook runs with the service's settings"),
        rejected("environment", "the hook runs with the service's settings"),
    ],
};

pub const DEVICE_FILE: Level = Level {
    name: "a device file",
    path: "services.NAME.devices",
    keys: &[supported("source", Text, ""), supported("target", Text, ""), supported("permissions", Text, "`rwm`")],
};

/// The keys of `x-rialto`. `docs/x-rialto.schema.json` is generated from them.
pub const EXTENSION: Level = Level {
    name: "x-rialto",
    path: "services.NAME.x-rialto",
    keys: &[
        supported(
            "priority",
            Integer(-(PRIORITY_MAX as i64), PRIORITY_MAX as i64),
            "higher priorities are placed first; a task may preempt tasks that are at least 10 lower",
        ),
        supported(
            "tier",
            OneOf(&["ordinary", "spare"]),
            "`spare`: run in CPU and memory that other tasks do not use, and be evicted when they need it",
        ),
        supported(
            "api",
            OneOf(&["viewer", "deployer", "admin"]),
            "the task's role for the API at `RIALTO_SOCKET`, within its namespace",
        ),
        supported("disk", Text, "disk space to reserve for the task, such as `20g`"),
        supported("gang", Switch, "all tasks start together or not at all"),
        supported("restart_together", Switch, "when one task of a gang fails or is lost, all its tasks start again"),
        supported("ends_with", OneOf(&["all", "first"]), "`first`: the exit of a gang's rank 0 is the job's result"),
        supported("keeps_machine", Switch, "a machine pool does not move the tasks in order to shrink"),
        supported("follow_image", Text, "how often to look for a new digest of the image's tag, such as `5m`"),
        supported("user_namespace", Switch, "root in the task is an unprivileged user of the machine"),
        supported(
            "secret_env",
            Named(&Text),
            "`VARIABLE: SECRET` gives a variable [the value of a secret](../apps/files-and-secrets.md#a-secret-as-an-environment-variable)",
        ),
        supported("output_dir", Text, "the directory of a job's results, which `rialto job fetch` downloads"),
        supported("accept", Words, "kinds of findings that `rialto check` does not report for the service"),
        supported("ordered", Switch, "a new replica starts only when the one before it is healthy"),
        supported("stable_address", Switch, "each replica has an address that outlasts its tasks"),
        supported("apart_from", Words, "never share a machine with these services (`SERVICE` or `APP/SERVICE`)"),
        supported(
            "on_heal",
            OneOf(&["keep_original", "keep_replacement"]),
            "the copy that survives when a partition heals",
        ),
        supported(
            "routing",
            OneOf(&["near", "any"]),
            "`any`: send traffic to the tasks of all sites, not only to near ones",
        ),
        supported("on_unhealthy", OneOf(&["keep", "replace"]), "`replace`: replace unhealthy tasks, one at a time"),
        supported("lost_after", Duration, "the delay between a machine being marked down and its task being replaced"),
        supported(
            "stop_when_isolated",
            Duration,
            "stop the task if its machine has had no contact with other machines for this long",
        ),
        supported(
            "singleton",
            OneOf(&["strict", "no"]),
            "`strict`: at most one task runs at any time, and none without a lock quorum",
        ),
        supported(
            "routes",
            List(&Either(&[Text, Needs(&ROUTE, &["host"])])),
            "the host names at which every machine serves the service over HTTPS: `NAME[/PATH]`, `auto` or a mapping",
        ),
        supported("drain", Duration, "the time between removing a task from load balancing and stopping it"),
        supported(
            "autoscale",
            Needs(&AUTOSCALE, &["max"]),
            "set the number of replicas from the CPU use or the requests",
        ),
        supported(
            "resources",
            Either(&[OneOf(&["auto"]), Map(&AUTO_RESOURCES)]),
            "`auto`, or its bounds: set the reserved CPU and memory from the measured use",
        ),
        supported("schedule", Either(&[Text, Map(&SCHEDULE)]), "run on a cron schedule"),
        supported(
            "count",
            Integer(1, REPLICAS_MAX as i64),
            "the size of an array job; each task gets `RIALTO_TASK_INDEX`",
        ),
        supported(
            "parallelism",
            Integer(0, u32::MAX as i64),
            "the maximum number of an array's tasks that run at once",
        ),
        supported("retries", Integer(0, u32::MAX as i64), "the number of retries for a failed task"),
        supported("deadline", Duration, "the maximum duration of a run"),
        supported(
            "canary",
            Integer(0, u32::MAX as i64),
            "the number of new tasks that start before the rollout must be promoted",
        ),
        supported("canary_share", Text, "the percentage of the routes' requests that the canaries get, such as `10%`"),
        supported(
            "error_limit",
            Either(&[Text, Needs(&ERROR_LIMIT, &["rate"])]),
            "a rollout is rolled back if a larger share of the new tasks' responses has a 5xx status, such as `5%`",
        ),
        supported(
            "max_unavailable",
            Integer(0, UNAVAILABLE_MAX as i64),
            "no rollout, drain, move or preemption stops a task if more replicas would then be down",
        ),
        supported("drill", Map(&DRILL), "restores the app's backups into an isolated copy, and checks that it works"),
        supported("sidecar_of", Text, "run one task next to each task of this service, with its network and volumes"),
        supported("progress_deadline", Duration, "a rollout fails after this long without progress"),
        supported(
            "health",
            Text,
            "a check instead of `healthcheck.test`: `http://:80/healthz`, `https://:443/healthz` or `tcp://:5432`",
        ),
        supported(
            "pre_stop",
            Command,
            "a command that runs in the container before the stop signal, within the grace period",
        ),
    ],
};

pub const AUTOSCALE: Level = Level {
    name: "autoscale",
    path: "services.NAME.x-rialto.autoscale",
    keys: &[
        supported(
            "min",
            Integer(0, REPLICAS_MAX as i64),
            "the smallest number of replicas; default 1; with 0 an idle service sleeps",
        ),
        supported("max", Integer(1, REPLICAS_MAX as i64), "the largest number of replicas"),
        supported(
            "cpu",
            Text,
            "the target use as a share of the reserved CPU: `70%`, `70` or `0.7`; default 80%, or none with `requests`",
        ),
        supported(
            "requests",
            Integer(1, REQUESTS_MAX as i64),
            "the target number of concurrent requests for each task",
        ),
        supported(
            "idle",
            Duration,
            "the time without requests after which a service with `min: 0` sleeps; default `10m`",
        ),
        supported("scale_down_delay", Duration, "how long the load must stay low before tasks stop; default `5m`"),
    ],
};

pub const DRILL: Level = Level {
    name: "drill",
    path: "services.NAME.x-rialto.drill",
    keys: &[
        supported("schedule", Text, "a cron expression in UTC for the drills of the whole app"),
        supported(
            "command",
            Command,
            "a command that must succeed in the copy of the service; `/bin/sh` runs a string",
        ),
        supported("load", Command, "a command that reads the dump of the service's volume from its input"),
        supported("timeout", Duration, "the time for the copy to become healthy, and for `command`; default 5m"),
    ],
};

pub const ERROR_LIMIT: Level = Level {
    name: "error_limit",
    path: "services.NAME.x-rialto.error_limit",
    keys: &[
        supported("rate", Text, "the highest share of 5xx responses: `5%` or `0.05`"),
        supported(
            "min_requests",
            Integer(1, u32::MAX as i64),
            "the number of requests from which it counts; default 20",
        ),
    ],
};

pub const SCHEDULE: Level = Level {
    name: "schedule",
    path: "services.NAME.x-rialto.schedule",
    keys: &[
        supported("cron", Text, ""),
        supported("time_zone", Text, "such as `Europe/Vienna`; default UTC"),
        supported(
            "overlap",
            Text,
            "`allow`, `forbid` or `replace`: the policy for a run that is due while another is active",
        ),
        supported("catch_up", Text, "`skip`, `last` or `all`: the policy for missed runs"),
        supported("starting_deadline", Duration, "a run that cannot start within this time is skipped"),
        supported(
            "exactly_once",
            Switch,
            "claim each run in the lock group before it starts; runs wait while there is no quorum",
        ),
    ],
};
