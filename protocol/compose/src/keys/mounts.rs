//! The keys of volumes, configs and secrets, at the top level and in a service.

use super::Shape::{Command, Dict, Either, Integer, Map, OneOf, Switch, Text, Words};
use super::{Key, Level, ignored, only, rejected, supported};
use crate::model::copies::COPIES_MAX;
use crate::model::protection::KEPT_MAX;

pub const VOLUME: Level = Level {
    name: "a volume",
    path: "volumes.NAME",
    keys: &[
        supported("external", Either(&[Switch, Map(&VOLUME_EXTERNAL)]), "`true`: the volume must exist already"),
        supported(
            "name",
            Text,
            "a namespace-wide name; apps that use the same name share it; `{{.Task.Slot}}` gives each replica its own",
        ),
        supported(
            "x-rialto",
            Map(&VOLUME_EXTENSION),
            "see [Mirrors](../data/mirrors.md), [Backups](../data/back-up.md) and \
             [Volumes](../data/volumes.md)",
        ),
        only("driver", &["local"], "volumes are local to a machine"),
        supported("driver_opts", Map(&DRIVER_OPTIONS), "a host path or a file system instead of a managed volume"),
        ignored("labels", Dict, "labels are not used"),
    ],
};

pub const VOLUME_EXTENSION: Level = Level {
    name: "x-rialto of a volume",
    path: "volumes.NAME.x-rialto",
    keys: &[
        supported("per_replica", Switch, "each replica has its own volume, named `NAME-SLOT`"),
        supported(
            "size",
            Text,
            "disk space that the volume reserves on its machine, such as `20g`; with `copies` also its limit",
        ),
        supported("copies", COPIES, "the number of machines that store the volume, from 1 to 3"),
        supported("min_copies", COPIES, "`fsync` waits while fewer copies are in sync; default 1"),
        supported("sync", OneOf(&["always"]), "`always`: every write is durable before it returns; needs `copies`"),
        supported("accept", Words, "kinds of findings that `rialto check` does not report for the volume"),
        supported("snapshots", Map(&SNAPSHOTS), "takes snapshots on a schedule"),
        supported(
            "backup",
            Either(&[Switch, Map(&BACKUP)]),
            "scheduled backups; the namespace's default fills unset keys, and `false` turns that off",
        ),
    ],
};

const COPIES: super::Shape = Integer(1, COPIES_MAX as i64);
const KEPT: super::Shape = Integer(0, KEPT_MAX as i64);

pub const SNAPSHOTS: Level = Level {
    name: "snapshots",
    path: "volumes.NAME.x-rialto.snapshots",
    keys: &[
        supported("schedule", Text, "a cron expression in UTC; default `@daily`"),
        supported("keep", Either(&[KEPT, Map(&SNAPSHOTS_KEEP)]), "the number of recent ones, or a mapping; default 7"),
    ],
};

pub const BACKUP: Level = Level {
    name: "backup",
    path: "volumes.NAME.x-rialto.backup",
    keys: &[
        supported("to", Text, "`s3:URL`, `sftp:USER@HOST:PATH` or a directory"),
        supported("secret", Text, "a secret of this file, with the password and the target's credentials"),
        supported("schedule", Text, "a cron expression in UTC; default `@daily`"),
        supported(
            "keep",
            Either(&[KEPT, Map(&BACKUP_KEEP)]),
            "the number of recent ones, or a mapping; by default all stay",
        ),
        supported("dump", Command, "a command whose output is saved instead of the files; `/bin/sh` runs a string"),
    ],
};

pub const SNAPSHOTS_KEEP: Level = Level { name: "keep", path: "volumes.NAME.x-rialto.snapshots.keep", keys: KEEP_KEYS };
pub const BACKUP_KEEP: Level = Level { name: "keep", path: "volumes.NAME.x-rialto.backup.keep", keys: KEEP_KEYS };

const KEEP_KEYS: &[Key] = &[
    supported("last", KEPT, "the most recent ones"),
    supported("hourly", KEPT, "the last one of each of this many hours that have any"),
    supported("daily", KEPT, "the same for days in UTC"),
    supported("weekly", KEPT, "the same for weeks"),
    supported("monthly", KEPT, "the same for months"),
];

pub const DRIVER_OPTIONS: Level = Level {
    name: "driver_opts",
    path: "volumes.NAME.driver_opts",
    keys: &[
        supported(
            "type",
            Text,
            "`nfs`, `nfs4`, `cifs`, `smb3`, `ext4`, `xfs` or `btrfs`; `tmpfs` is ignored with a warning",
        ),
        supported("o", Text, "mount options, such as `addr=SERVER,nfsvers=4`; with `bind`, the device is a host path"),
        supported("device", Text, "`:/EXPORT`, `//SERVER/SHARE`, a block device or a host path"),
        ignored("size", Text, "`x-rialto.size` limits a volume with `copies`"),
    ],
};

/// How a bind mount differs from one with propagation.
pub const NO_PROPAGATION: &str = "the task sees the host's mounts as they are when it starts, and the host never sees \
                                  the task's";

pub const CONFIG: Level = Level {
    name: "a config",
    path: "configs.NAME",
    keys: &[
        supported(
            "file",
            Text,
            "relative to the app file; anything but text of at most 64 KiB ships like a read-only local path",
        ),
        supported("environment", Text, "a variable from the shell or `.env`"),
        supported("content", Text, ""),
        supported("external", Either(&[Switch, Map(&CONFIG_EXTERNAL)]), "`true`: set with `rialto secret create`"),
        supported("name", Text, "the namespace-wide name of an external config"),
        ignored("labels", Dict, "labels are not used"),
        rejected("template_driver", "templates are not supported; provide the final content"),
    ],
};

pub const SECRET: Level = Level {
    name: "a secret",
    path: "secrets.NAME",
    keys: &[
        supported("file", Text, "relative to the app file; at most 64 KiB; stored encrypted"),
        supported("environment", Text, "a variable from the shell or `.env`"),
        supported("external", Either(&[Switch, Map(&SECRET_EXTERNAL)]), "`true`: set with `rialto secret create`"),
        supported("name", Text, "a namespace-wide name; apps that use the same name share it"),
        ignored("labels", Dict, "labels are not used"),
        rejected("driver", "secrets are stored encrypted in the cluster; use `rialto secret create`"),
        rejected("driver_opts", "secrets have no driver options"),
        rejected("template_driver", "templates are not supported; provide the final content"),
    ],
};

/// The legacy syntax `external: {name: …}`.
pub const VOLUME_EXTERNAL: Level = external("volumes.NAME.external");
pub const CONFIG_EXTERNAL: Level = external("configs.NAME.external");
pub const SECRET_EXTERNAL: Level = external("secrets.NAME.external");

const fn external(path: &'static str) -> Level {
    Level { name: "external", path, keys: EXTERNAL_KEYS }
}

const EXTERNAL_KEYS: &[Key] = &[supported("name", Text, "")];

/// An entry of a service's `volumes` in the long syntax.
pub const MOUNT: Level = Level {
    name: "a mount",
    path: "services.NAME.volumes",
    keys: &[
        supported("type", OneOf(&["volume", "bind", "tmpfs"]), ""),
        supported(
            "source",
            Text,
            "a volume of this file, a [local path](../apps/files-and-secrets.md#local-paths), or an absolute path \
             that machines allow",
        ),
        supported("target", Text, ""),
        supported("read_only", Switch, ""),
        supported("volume", Map(&MOUNT_VOLUME), ""),
        supported("bind", Map(&MOUNT_BIND), ""),
        supported("tmpfs", Map(&MOUNT_TMPFS), ""),
        ignored("consistency", Text, "containers and the host always see the same files"),
        rejected("image", "run the image as a service, or copy its files into your image"),
    ],
};

pub const MOUNT_VOLUME: Level = Level {
    name: "volume",
    path: "services.NAME.volumes.volume",
    keys: &[
        supported("nocopy", Switch, "do not initialise the volume from the image"),
        supported("subpath", Text, "a file or directory in the volume; a missing one is created as a directory"),
        ignored("labels", Dict, "labels are not used"),
    ],
};

pub const MOUNT_BIND: Level = Level {
    name: "bind",
    path: "services.NAME.volumes.bind",
    keys: &[
        supported("create_host_path", Switch, "`true`: create the directory if it is missing"),
        ignored("propagation", Text, NO_PROPAGATION),
        ignored(
            "recursive",
            OneOf(&["enabled", "disabled", "writable", "readonly"]),
            "submounts are always included, and are read-only in a read-only mount",
        ),
        ignored("selinux", OneOf(&["z", "Z"]), "files are not relabelled"),
    ],
};

pub const MOUNT_TMPFS: Level = Level {
    name: "tmpfs",
    path: "services.NAME.volumes.tmpfs",
    keys: &[
        supported("size", Text, "by default limited only by the machine's memory"),
        supported("mode", Text, "octal"),
    ],
};

/// An entry of a service's `configs` or `secrets` in the long syntax.
pub const FILE: Level = Level { name: "a file", path: "services.NAME.configs", keys: FILE_KEYS };
pub const SECRET_FILE: Level = Level { name: "a file", path: "services.NAME.secrets", keys: FILE_KEYS };

const FILE_KEYS: &[Key] = &[
    supported("source", Text, "a name from the top-level section"),
    supported("target", Text, "default `/NAME` for a config and `/run/secrets/NAME` for a secret"),
    supported("uid", Text, "numeric; default 0"),
    supported("gid", Text, "numeric; default 0"),
    supported("mode", Text, "octal; 0444"),
];
