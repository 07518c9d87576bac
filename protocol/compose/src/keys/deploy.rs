//! The keys of `deploy`.

use super::Shape::{Dict, List, Map, OneOf, Text};
use super::resources::RESOURCES;
use super::{Level, ignored, supported};

pub const DEPLOY: Level = Level {
    name: "deploy",
    path: "services.NAME.deploy",
    keys: &[
        supported("replicas", Text, "default 1, at most 100,000"),
        supported("resources", Map(&RESOURCES), ""),
        supported("placement", Map(&PLACEMENT), ""),
        supported("restart_policy", Map(&RESTART_POLICY), "overrides `restart`"),
        supported("endpoint_mode", Text, "`vip`; `dnsrr` is ignored with a warning, and `tasks.SERVICE` replaces it"),
        supported("labels", Dict, "service labels, reported by the [Docker API](../programs/api.md#the-docker-api)"),
        supported("mode", Text, "`replicated`, `global` (one task per machine), `replicated-job` or `global-job`"),
        supported("update_config", Map(&UPDATE), "the settings of a rolling update"),
        supported("rollback_config", Map(&UPDATE), "the settings of a rollback"),
    ],
};

pub const PLACEMENT: Level = Level {
    name: "deploy.placement",
    path: "services.NAME.deploy.placement",
    keys: &[
        supported(
            "constraints",
            List(&Text),
            "`node.hostname`, `node.labels.NAME`, `node.role`, `node.platform.os` or `node.platform.arch`, with `==` or `!=`",
        ),
        supported("preferences", List(&Map(&PREFERENCE)), ""),
        supported("max_replicas_per_node", Text, ""),
    ],
};

pub const PREFERENCE: Level = Level {
    name: "a preference",
    path: "services.NAME.deploy.placement.preferences",
    keys: &[supported("spread", Text, "`node.labels.NAME`")],
};

pub const RESTART_POLICY: Level = Level {
    name: "restart_policy",
    path: "services.NAME.deploy.restart_policy",
    keys: &[
        supported("condition", Text, "`any` (default), `none` (run once) or `on-failure` (run until success)"),
        ignored("delay", Text, "the steward chooses the restart backoff"),
        supported(
            "max_attempts",
            Text,
            "the same as `x-rialto.retries` with `on-failure`; otherwise ignored with a warning",
        ),
        ignored("window", Text, "the steward chooses the restart backoff"),
    ],
};

pub const UPDATE: Level = Level {
    name: "update_config",
    path: "services.NAME.deploy.update_config",
    keys: &[
        supported("parallelism", Text, "default 1; 0 updates all tasks at once"),
        supported("delay", Text, "the pause between batches of tasks"),
        supported("order", OneOf(&["stop-first", "start-first"]), ""),
        supported("monitor", Text, "the time for which a new task is watched for failure"),
        supported("failure_action", Text, "`pause`, `continue`, `rollback`"),
        supported("max_failure_ratio", Text, "the fraction of tasks that may fail"),
    ],
};
