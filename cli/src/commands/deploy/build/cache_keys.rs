//! Corrects the cache of podman and buildah on this computer, with the keys that a build in the cluster gets.

use std::cell::OnceCell;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rialto_builds::{BuildRequest, with_cache_keys};
use rialto_protocol::base::ids::hex;
use rialto_protocol::compose::build::{Build, is_remote};
use rialto_protocol::model::ServiceSpec;
use sha2::{Digest, Sha256};

use super::cluster::{Files, pack};
use super::context::Context;
use crate::commands::deploy::passwords::{PasswordFiles, dockerfile_text};
use crate::commands::deploy::paths::locate;

const DIGEST_BYTES: usize = 8;

/// The Dockerfile with its keys. Returns `None` if it needs none, or if only the builder can read it.
pub fn keyed_dockerfile(dir: &Path, build: &Build, passwords: &PasswordFiles, platform: &str) -> Option<String> {
    // buildah passes a file with this ending through the C preprocessor.
    let is_template = build.dockerfile.as_ref().is_some_and(|name| name.ends_with(".in"));
    if is_template || (is_remote(&build.context) && build.inline.is_none()) {
        return None;
    }

    // Unlike Docker, these builders prefer a Containerfile.
    let mut build = build.clone();
    if build.dockerfile.is_none() && locate(dir, &build.context).is_ok_and(|at| at.join("Containerfile").is_file()) {
        build.dockerfile = Some("Containerfile".into());
    }
    let build = &build;
    let text = dockerfile_text(dir, build)?;

    let unique = rialto_client::new_change().hex();
    let all_inputs = OnceCell::new();
    let mounted = |path: Option<&str>| {
        if let Some(digest) = path.and_then(|path| file_digest(dir, build, path)) {
            return digest;
        }
        // Inputs that cannot be read may have changed, so the step runs again.
        all_inputs.get_or_init(|| inputs_digest(dir, build, passwords).unwrap_or_else(|| unique.clone())).clone()
    };
    with_cache_keys(&text, &build.options, platform, &unique, &mounted)
}

/// Returns `None` unless the path is a regular file in the main context.
fn file_digest(dir: &Path, build: &Build, path: &str) -> Option<String> {
    let context = locate(dir, &build.context).ok()?.canonicalize().ok()?;
    let file = context.join(path.trim_start_matches('/')).canonicalize().ok()?;
    if !file.starts_with(&context) || !file.is_file() {
        return None;
    }

    let mut hash = Sha256::new();
    hash.update(format!("{path} {}\n", file.metadata().ok()?.mode()));
    hash.update(fs::read(file).ok()?);
    Some(hex(&hash.finalize()[..DIGEST_BYTES]))
}

/// The digest of the Dockerfile, the options and the contexts.
fn inputs_digest(dir: &Path, build: &Build, passwords: &PasswordFiles) -> Option<String> {
    // Only the files are wanted, and the cluster would refuse some of the other options.
    let mut files = build.clone();
    files.options.retain(|option| option.starts_with("--build-context="));
    files.secrets.clear();
    let (request, directories) = BuildRequest::read(&files, &ServiceSpec::default(), &Files(dir)).ok()?;
    let context = Context::new(dir, directories, passwords.clone()).ok()?;

    let inputs = format!("{:?}", (&request.dockerfile, &build.options, pack(&context, None).ok()?));
    Some(hex(&Sha256::digest(inputs)[..DIGEST_BYTES]))
}
