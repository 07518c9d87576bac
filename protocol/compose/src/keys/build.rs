//! The keys of `build`, and ignored subtrees that are only validated.

use super::Shape::{Any, Dict, Either, List, Map, Named, Needs, OneOrMore, Text, Words};
use super::service::{HOOK, ULIMIT};
use super::{Level, Shape, ignored, supported};

/// The shape of `build`.
pub const BUILD_SHAPE: Shape = Either(&[Text, Map(&BUILD)]);

pub const BUILD: Level = Level {
    name: "build",
    path: "services.NAME.build",
    keys: &[
        supported("context", Text, "a directory or a Git URL; default `.`"),
        supported("dockerfile", Text, "relative to the context"),
        supported("dockerfile_inline", Text, ""),
        ignored("entitlements", List(&Text), "the build gets no extra privileges"),
        supported("args", Dict, "an argument without a value takes it from the shell or `.env`"),
        supported("ssh", Dict, ""),
        supported("labels", Dict, ""),
        supported("cache_from", List(&Text), "a source that the builder cannot use is skipped"),
        ignored("cache_to", List(&Text), "the builder keeps its cache locally"),
        supported("no_cache", Text, ""),
        supported("additional_contexts", Dict, "directories, URLs and images, but not `service:NAME`"),
        supported("network", Text, ""),
        ignored("provenance", Text, "Rialto stores no attestations"),
        ignored("sbom", Text, "Rialto stores no attestations"),
        supported("pull", Text, ""),
        supported("target", Text, ""),
        supported("shm_size", Text, ""),
        supported("extra_hosts", HOSTS, ""),
        ignored("isolation", Text, "it applies only to Windows"),
        ignored("privileged", Text, "the build gets no extra privileges"),
        supported("secrets", List(&Either(&[Text, Map(&BUILD_SECRET)])), "top-level secrets from a file or a variable"),
        ignored("tags", List(&Text), "Rialto tags the image with its ID"),
        ignored("ulimits", Named(&Either(&[Text, Map(&ULIMIT)])), "the builder uses its own limits"),
        supported("platforms", List(&Text), "one is built: that of the peer if it is listed, or else the first"),
        supported("x-rialto", Map(&BUILD_EXTENSION), "the settings of a [build in the cluster](../apps/builds.md)"),
    ],
};

const BUILD_EXTENSION: Level = Level {
    name: "x-rialto of a build",
    path: "services.NAME.build.x-rialto",
    keys: &[
        supported("builder", Text, "an image with buildah; default: the machine's own buildah"),
        supported("memory", Text, "default `4g`"),
        supported("disk", Text, "default `20g`"),
        supported("deadline", Text, "default `1h`"),
    ],
};

/// The shape of `extra_hosts`.
pub const HOSTS: Shape = Either(&[Words, Named(&Either(&[Text, List(&Text)]))]);

const BUILD_SECRET: Level = Level {
    name: "a build secret",
    path: "services.NAME.build.secrets",
    keys: &[
        supported("source", Text, ""),
        supported("target", Text, "the ID in the Dockerfile"),
        ignored("uid", Text, "set it in the Dockerfile's `RUN --mount`"),
        ignored("gid", Text, "set it in the Dockerfile's `RUN --mount`"),
        ignored("mode", Text, "set it in the Dockerfile's `RUN --mount`"),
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
