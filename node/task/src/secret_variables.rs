//! Reads the variables that come from a task's secrets.
//!
//! # Invariants
//!
//! - The values come from the secret files in the shim's private tmpfs. Every process of a task therefore gets the
//!   values of the task's start, with or without a daemon.
//! - They go only into the environment of a new process. No plan, OCI configuration or command line has them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use rialto_data::model::TaskSpec;
use rialto_data::model::secret_env::{VALUES_BYTES_MAX, nul_fault, value_of};
use rialto_data::model::volume::SECRET_BYTES_MAX;

use super::dir::Plan;
use super::mounts::staged_file;

/// Names and values. It has no `Debug`, so that it cannot reach a log.
#[derive(Clone, Default)]
pub struct SecretVariables(pub Vec<(String, OsString)>);

/// Checks that the decrypted secrets of a task, which are keyed by file index, can be its variables.
pub fn check(task: &TaskSpec, secrets: &BTreeMap<usize, Vec<u8>>) -> Result<(), String> {
    let mut total = 0;
    for variable in task.container.secret_variables() {
        let secret = secrets.get(&variable.file).map_or(&[][..], Vec::as_slice);
        let unfit = || nul_fault(&variable.secret.of(&task.task.app.name), variable.name);
        total += value_of(secret).ok_or_else(unfit)?.len();
    }

    if total > VALUES_BYTES_MAX {
        return Err(format!("the variables from secrets exceed {} KiB together; use files", VALUES_BYTES_MAX >> 10));
    }
    Ok(())
}

/// Reads the variables of a container. `shim_root` is the root directory of its shim, and `bench` the staging directory
/// in it.
pub fn read(plan: &Plan, shim_root: &File, bench: &Path) -> io::Result<SecretVariables> {
    let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let mut variables = Vec::new();

    for variable in plan.container.secret_variables() {
        // A run, a step or a framework's task has set this variable for itself.
        if plan.environment.contains_key(variable.name) {
            continue;
        }

        let file = File::from(openat2(shim_root, &staged_file(bench, variable.file), how)?);
        let mut secret = Vec::new();
        file.take(SECRET_BYTES_MAX as u64).read_to_end(&mut secret)?;

        let unfit = || io::Error::other(nul_fault(variable.secret.name(), variable.name));
        let value = value_of(&secret).ok_or_else(unfit)?;
        variables.push((variable.name.to_string(), OsString::from_vec(value.to_vec())));
    }
    Ok(SecretVariables(variables))
}
