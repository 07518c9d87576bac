//! Translates the mounts and hooks of CDI specifications into OCI settings.

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime as oci;

use crate::executor::task::cdi::{Hook, Mount, RuntimeEdits, Stage};

/// The timeout of a hook whose specification sets none, in seconds.
const HOOK_TIMEOUT_S: u32 = 60;

/// Returns the mounts of the task's devices.
pub fn mounts(edits: &RuntimeEdits) -> Result<Vec<oci::Mount>, OciSpecError> {
    let translate = |mount: &Mount| {
        let mut options = mount.options.clone();
        let kind = if mount.is_bind() { "bind" } else { mount.kind.as_deref().unwrap_or_default() };
        if mount.is_bind() && !options.iter().any(|option| option == "bind" || option == "rbind") {
            options.push("bind".into());
        }
        let builder = oci::MountBuilder::default().typ(kind).source(&mount.host_path);
        builder.destination(&mount.container_path).options(options).build()
    };
    edits.mounts.iter().map(translate).collect()
}

/// Returns the hooks of the task's devices. `poststop` hooks never run, because the library does not remove the
/// container.
pub fn hooks(edits: &RuntimeEdits) -> Result<Option<oci::Hooks>, OciSpecError> {
    if edits.hooks.is_empty() {
        return Ok(None);
    }
    let translate = |hook: &Hook| {
        let timeout = hook.timeout.filter(|seconds| *seconds > 0).unwrap_or(HOOK_TIMEOUT_S);
        let builder = oci::HookBuilder::default().path(&hook.path).args(hook.args.clone()).env(hook.env.clone());
        builder.timeout(i64::from(timeout)).build()
    };
    let at = |stages: &[Stage]| {
        let hooks = edits.hooks.iter().filter(|hook| stages.contains(&hook.hook_name));
        hooks.map(translate).collect::<Result<Vec<oci::Hook>, _>>()
    };
    let hooks = oci::HooksBuilder::default()
        // `createRuntime` has replaced `prestart`, and runs at the same point.
        .create_runtime(at(&[Stage::Prestart, Stage::CreateRuntime])?)
        .create_container(at(&[Stage::CreateContainer])?)
        .start_container(at(&[Stage::StartContainer])?)
        .poststart(at(&[Stage::Poststart])?);
    hooks.build().map(Some)
}
