//! Creates OCI containers with libcontainer.

pub(super) mod container;
mod device_bpf;
mod docker_seccomp;
mod init;
mod prepared_mounts;
pub(super) mod rootfs;
mod seccomp;
pub(super) mod spec;
