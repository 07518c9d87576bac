//! The keys of resource limits and reservations.

use super::Shape::{Dict, List, Map, Text, Words};
use super::{Level, ignored, supported};

pub const RESOURCES: Level = Level {
    name: "deploy.resources",
    path: "services.NAME.deploy.resources",
    keys: &[
        supported("limits", Map(&LIMITS), "enforced by the kernel"),
        supported("reservations", Map(&RESERVATIONS), "reserved on the machine and used for placement"),
    ],
};

pub const LIMITS: Level = Level {
    name: "limits",
    path: "services.NAME.deploy.resources.limits",
    keys: &[
        supported("cpus", Text, "cores, such as `0.5`"),
        supported("memory", Text, "from 6 MiB"),
        supported("pids", Text, "processes"),
    ],
};

pub const RESERVATIONS: Level = Level {
    name: "reservations",
    path: "services.NAME.deploy.resources.reservations",
    keys: &[
        supported("cpus", Text, ""),
        supported("memory", Text, ""),
        supported("devices", List(&Map(&DEVICE)), "[GPUs](../apps/placement.md#gpus)"),
        supported(
            "generic_resources",
            List(&Map(&GENERIC)),
            "a GPU fraction as `gpu_milli`, or any countable resource",
        ),
    ],
};

pub const AUTO_RESOURCES: Level = Level {
    name: "x-rialto.resources",
    path: "services.NAME.x-rialto.resources",
    keys: &[
        supported("min", Map(&AUTO_MIN), "the least that a task reserves"),
        supported("max", Map(&AUTO_MAX), "the most that a task reserves"),
    ],
};

pub const AUTO_MIN: Level = Level {
    name: "resources.min",
    path: "services.NAME.x-rialto.resources.min",
    keys: &[supported("cpus", Text, "cores, such as `0.1`"), supported("memory", Text, "such as `128m`")],
};

pub const AUTO_MAX: Level = Level {
    name: "resources.max",
    path: "services.NAME.x-rialto.resources.max",
    keys: &[
        supported("cpus", Text, "cores, such as `2`"),
        supported("memory", Text, "such as `4g`; a raised memory limit does not exceed it either"),
    ],
};

pub const DEVICE: Level = Level {
    name: "a device",
    path: "services.NAME.deploy.resources.reservations.devices",
    keys: &[
        supported("capabilities", Words, "`[gpu]`"),
        supported(
            "count",
            Text,
            "a number of exclusive GPUs, or `all` (the default) to share every GPU of the machine",
        ),
        supported("driver", Text, "has no effect, because each machine knows the driver of its GPUs"),
        ignored("options", Dict, "a GPU has no driver options"),
        supported("device_ids", Words, "the numbers, UUIDs or CDI names of GPUs to share"),
    ],
};

pub const GENERIC: Level = Level {
    name: "a generic resource",
    path: "services.NAME.deploy.resources.reservations.generic_resources",
    keys: &[supported("discrete_resource_spec", Map(&DISCRETE), "")],
};

pub const DISCRETE: Level = Level {
    name: "discrete_resource_spec",
    path: "services.NAME.deploy.resources.reservations.generic_resources.discrete_resource_spec",
    keys: &[supported("kind", Text, ""), supported("value", Text, "")],
};
