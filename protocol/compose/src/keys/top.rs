//! The top-level keys of a file, and the keys of networks and includes.

use super::Shape::{Dict, List, Map, Named, OneOrMore, OrNothing, Switch, Text, Words};
use super::{Level, Shape, ignored, mounts, only, rejected, service, supported};

pub const TOP: Level = Level {
    name: "an app file",
    path: "",
    keys: &[
        supported("name", Text, "the app's name; `--app` and `COMPOSE_PROJECT_NAME` override it"),
        supported("services", Named(&Map(&service::SERVICE)), "1 to 1,000 services"),
        supported(
            "networks",
            Named(&OrNothing(&Map(&NETWORK))),
            "see [Networks of an app](../apps/ports-and-dns.md#networks-of-an-app)",
        ),
        supported(
            "include",
            List(&Shape::Either(&[Text, Map(&INCLUDE)])),
            "each file is loaded as a separate project and merged in; the including file takes precedence",
        ),
        ignored("version", Text, "the key is obsolete; remove it"),
        supported(
            "volumes",
            Named(&OrNothing(&Map(&mounts::VOLUME))),
            "each volume is on one machine, and its tasks run there",
        ),
        supported("configs", Named(&Map(&mounts::CONFIG)), "files that are stored with the app"),
        supported(
            "secrets",
            Named(&Map(&mounts::SECRET)),
            "files that only the machines running their tasks can decrypt",
        ),
        rejected("models", "run the model as a service and connect to it by name"),
    ],
};

pub const INCLUDE: Level = Level {
    name: "an include",
    path: "include",
    keys: &[
        supported("path", OneOrMore, "several files are merged, and later files take precedence"),
        supported("env_file", OneOrMore, "variables for the included files, instead of the `.env` next to them"),
        supported("project_directory", Text, "the directory that the included paths are relative to"),
    ],
};

pub const NETWORK: Level = Level {
    name: "a network",
    path: "networks.NAME",
    keys: &[
        supported(
            "external",
            Shape::Either(&[Text, Map(&EXTERNAL)]),
            "`true`: services of several apps share the network by name",
        ),
        supported("name", Text, "the name under which apps of the namespace share the network"),
        only(
            "driver",
            &["bridge", "overlay", "default"],
            "every network spans all machines; for an address on a machine's LAN, use network_mode: host",
        ),
        ignored("driver_opts", Named(&Text), "networks have no driver options"),
        ignored("attachable", Text, "only tasks can join a network"),
        ignored("labels", Dict, "labels are not used"),
        supported("enable_ipv4", Switch, "`false` is ignored with a warning"),
        supported("enable_ipv6", Switch, "`true` is ignored with a warning: tasks have only IPv4 addresses"),
        supported("internal", Switch, "a service with only internal networks cannot connect to the outside"),
        ignored("ipam", Map(&IPAM), "each machine has its own subnet for tasks; use service names or aliases"),
    ],
};

/// The legacy syntax `external: {name: …}`.
pub const EXTERNAL: Level =
    Level { name: "external", path: "networks.NAME.external", keys: &[supported("name", Text, "")] };

const IPAM: Level = Level {
    name: "ipam",
    path: "networks.NAME.ipam",
    keys: &[
        ignored("driver", Text, ""),
        ignored("config", List(&Map(&IPAM_CONFIG)), ""),
        ignored("options", Named(&Text), ""),
    ],
};

const IPAM_CONFIG: Level = Level {
    name: "a subnet",
    path: "networks.NAME.ipam.config",
    keys: &[
        ignored("subnet", Text, ""),
        ignored("ip_range", Text, ""),
        ignored("gateway", Text, ""),
        ignored("aux_addresses", Named(&Text), ""),
    ],
};

/// The shape of a service's `networks`: a list of names, or a mapping from names to settings.
pub const NETWORKS_OF_SERVICE: Shape = Shape::Either(&[Words, Named(&OrNothing(&Map(&service::NETWORK_OF_SERVICE)))]);
