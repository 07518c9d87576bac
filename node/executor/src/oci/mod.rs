//! Creates OCI containers with libcontainer. This code runs in the shim; `rialtod enter` also uses `spec`,
//! `apparmor`, `init` and `unknown_calls`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `container` | Builds the OCI configuration and creates the container |
//! | `spec` | Capabilities, resource limits, devices and tmpfs mounts from a service's options |
//! | `cdi` | The mounts and hooks of GPUs |
//! | `hook_output` | Keeps the messages of those hooks out of the task's log |
//! | `apparmor` | Exempts tasks from the host's AppArmor profiles |
//! | `rootfs` | Mounts the root file system |
//! | `mount_table`, `early_mounts` | Lists the other mounts; makes the standard ones ahead of the library |
//! | `mount_targets` | Follows the symlinks in the paths of mounts |
//! | `prepared_mounts` | Mounts that the shim creates on the container's behalf |
//! | `host_dev` | A bind mount over `/dev` |
//! | `seccomp`, `docker_seccomp` | The default seccomp profile and user-supplied ones |
//! | `compiled_profile` | The default profile as a BPF program that shims share |
//! | `unknown_calls` | The filter that returns ENOSYS for calls that a profile cannot know |
//! | `device_bpf` | The device filter for cgroup v2 |
//! | `hybrid_cgroups` | Joins and limits the v1 cgroups on a host that also mounts v2 |
//! | `program` | The last steps in the container's first process |
//! | `init` | A minimal init process |

pub(super) mod apparmor;
mod cdi;
mod compiled_profile;
pub(super) mod container;
mod device_bpf;
mod docker_seccomp;
mod early_mounts;
mod hook_output;
pub(super) mod host_dev;
mod hybrid_cgroups;
pub(super) mod init;
mod mount_table;
pub(super) mod mount_targets;
mod prepared_mounts;
mod program;
pub(super) mod rootfs;
mod seccomp;
pub(super) mod spec;
pub(super) mod unknown_calls;
