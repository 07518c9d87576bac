//! Keys for building and developing images, and other ignored subtrees. They are validated but have no effect.

use super::Shape::{Any, Dict, Either, List, Map, Named, Needs, OneOrMore, Text, Words};
use super::service::{HOOK, ULIMIT};
use super::{Level, Shape, ignored};

/// The shape of `build`.
pub const BUILD_SHAPE: Shape = Either(&[Text, Map(&BUILD)]);

const BUILD: Level = Level {
    name: "build",
    path: "services.NAME.build",
    keys: &[
        ignored("context", Text, ""),
        ignored("dockerfile", Text, ""),
        ignored("dockerfile_inline", Text, ""),
        ignored("entitlements", List(&Text), ""),
        ignored("args", Dict, ""),
        ignored("ssh", Dict, ""),
        ignored("labels", Dict, ""),
        ignored("cache_from", List(&Text), ""),
        ignored("cache_to", List(&Text), ""),
        ignored("no_cache", Text, ""),
        ignored("additional_contexts", Dict, ""),
        ignored("network", Text, ""),
        ignored("provenance", Text, ""),
        ignored("sbom", Text, ""),
        ignored("pull", Text, ""),
        ignored("target", Text, ""),
        ignored("shm_size", Text, ""),
        ignored("extra_hosts", HOSTS, ""),
        ignored("isolation", Text, ""),
        ignored("privileged", Text, ""),
        ignored("secrets", List(&Either(&[Text, Map(&BUILD_SECRET)])), ""),
        ignored("tags", List(&Text), ""),
        ignored("ulimits", Named(&Either(&[Text, Map(&ULIMIT)])), ""),
        ignored("platforms", List(&Text), ""),
    ],
};

/// The shape of `extra_hosts`.
pub const HOSTS: Shape = Either(&[Words, Named(&Either(&[Text, List(&Text)]))]);

const BUILD_SECRET: Level = Level {
    name: "a build secret",
    path: "services.NAME.build.secrets",
    keys: &[
        ignored("source", Text, ""),
        ignored("target", Text, ""),
        ignored("uid", Text, ""),
        ignored("gid", Text, ""),
        ignored("mode", Text, ""),
    ],
};

pub const DEVELOP: Level = Level {
    name: "develop",
    path: "services.NAME.develop",
    keys: &[ignored("watch", List(&Needs(&WATCH, &["path", "action"])), "")],
};

const WATCH: Level = Level {
    name: "a watch",
    path: "services.NAME.develop.watch",
    keys: &[
        ignored("path", Text, ""),
        ignored("action", Shape::OneOf(&["rebuild", "sync", "restart", "sync+restart", "sync+exec"]), ""),
        ignored("ignore", OneOrMore, ""),
        ignored("include", OneOrMore, ""),
        ignored("target", Text, ""),
        ignored("exec", Map(&HOOK), ""),
        ignored("initial_sync", Any, ""),
    ],
};

pub const LOGGING: Level = Level {
    name: "logging",
    path: "services.NAME.logging",
    keys: &[ignored("driver", Text, ""), ignored("options", Named(&Shape::OrNothing(&Text)), "")],
};

pub const BLKIO: Level = Level {
    name: "blkio_config",
    path: "services.NAME.blkio_config",
    keys: &[
        ignored("device_read_bps", List(&Map(&BLKIO_RATE)), ""),
        ignored("device_read_iops", List(&Map(&BLKIO_RATE)), ""),
        ignored("device_write_bps", List(&Map(&BLKIO_RATE)), ""),
        ignored("device_write_iops", List(&Map(&BLKIO_RATE)), ""),
        ignored("weight", Text, ""),
        ignored("weight_device", List(&Map(&BLKIO_WEIGHT)), ""),
    ],
};

const BLKIO_RATE: Level =
    Level { name: "a rate", path: "", keys: &[ignored("path", Text, ""), ignored("rate", Text, "")] };

const BLKIO_WEIGHT: Level =
    Level { name: "a weight", path: "", keys: &[ignored("path", Text, ""), ignored("weight", Text, "")] };
