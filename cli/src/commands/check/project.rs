//! `rialto check --patch` for the project's files. With `--write`, it saves the patch and all that belongs to it.
//!
//! # Invariants
//!
//! - The new patch repeats the earlier one. That comes from its file, or else from the deployed app, because a shell
//!   empties the file before a redirected command starts.
//! - No file changes until the new patch has loaded. The ignore files are written before the password, and the password
//!   before the patch, so an interrupted command exposes nothing and can be repeated.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rialto_client::Client;
use rialto_operations::findings::{self, FindingRow, PatchOptions, is_patched};
use rialto_protocol::api::findings::{Knowledge, advice};
use rialto_protocol::api::listed;
use rialto_protocol::api::plan::{WordedPlan, plan};
use rialto_protocol::model::AppSpec;
use serde_json::json;

use super::secret_file::{self, SecretFile};
use crate::args::{AppFiles, Check};
use crate::commands::deploy::file::{self, LoadedApp, PatchFile};
use crate::commands::deploy::passwords::lacking_ignore_files;
use crate::commands::deploy::paths::LocalPaths;
use crate::commands::deploy::{deployed_spec, offline, origin, secrets};
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};

const FILE: &str = PatchOptions::FILE;

pub async fn patch(client: &Client, out: Output, check: &Check) -> Result<Exit, Failure> {
    if check.files.file.iter().any(|path| path == Path::new("-")) {
        return Err(Failure::usage("--write puts the patch beside the Compose file, so that cannot be stdin"));
    }

    let plain = load(&check.files, "")?;
    origin::check(client, &plain).await?;
    let deployed = deployed_spec(client, &plain.app).await?;
    let in_file = read_if_present(&plain.dir.join(FILE))?.filter(|text| !text.trim().is_empty());
    let earlier = in_file.clone().or_else(|| recovered(&plain, deployed.as_ref()?));
    if earlier.is_none() && plain.patch == PatchFile::Empty && !check.write {
        super::warn_of_emptied_patch();
    }
    let before = load(&check.files, earlier.as_deref().unwrap_or_default()).map_err(|failure| {
        failure.hint(format!("correct {FILE}, or delete it to start from the settings of the deployed app"))
    })?;

    let rows = findings_of(&before);
    let has_backups = secrets::has_stored_password(client, &before.app).await?
        || [Some(&before.spec), deployed.as_ref()].into_iter().flatten().any(secret_file::has_backups);
    let mut options = super::options_of(check);
    options.has_secret_file = check.write || has_backups;
    super::measure_volumes(client, &rows, &mut options).await;
    let ignore_files = lacking_ignore_files(&before.dir, PatchOptions::SECRET_FILE, before.builds.values());
    if !check.write {
        options.ignore_files = ignore_files;
        return super::print_patch(out, &findings::patch(&before.app, &before.spec, &rows, &options));
    }

    let patch = findings::patch(&before.app, &before.spec, &rows, &options);
    let after = load(&check.files, &patch.yaml)?;
    offline::check(&after)?;
    super::report_steps(&patch);
    require_routes(check, &after.spec)?;
    let secret = SecretFile::prepare(&after, has_backups, check.backup_key.as_deref())?;

    if let Some(secret) = &secret {
        hide_secret_file(&after.dir, &ignore_files)?;
        secret.write()?;
    }
    if let Some(text) = &in_file {
        keep_edits(check, &before, text)?;
    }
    replace(&after.dir, FILE, &patch.yaml)?;
    report(format!("wrote {FILE}"));

    let open = findings_of(&after);
    if !open.is_empty() {
        report(format!("the patch leaves these findings to you:\n{}", super::text(&open).trim_end()));
    }
    if file::read(&check.files)?.patch.is_read() {
        report("`rialto deploy` applies the patch");
    } else {
        report(format!("warning: -f or COMPOSE_FILE names the files, so a deploy must name {FILE} too"));
    }
    out.data(&json!({"patch": patch.yaml, "commands": []}), String::new)?;
    Ok(Exit::Done)
}

/// Loads the project with this text as its patch.
fn load(files: &AppFiles, patch: &str) -> Result<LoadedApp, Failure> {
    let mut loaded = file::read_with_patch(files, Some(patch))?;
    LocalPaths::offline(&mut loaded)?;
    Ok(loaded)
}

fn findings_of(loaded: &LoadedApp) -> Vec<FindingRow> {
    findings::rows(advice(&loaded.app, &loaded.spec, &Knowledge::default()))
}

/// The patch with which an app was deployed, for the services that its files still have.
fn recovered(plain: &LoadedApp, deployed: &AppSpec) -> Option<String> {
    let mut spec = deployed.clone();
    spec.services.retain(|name, _| plain.spec.services.contains_key(name));
    is_patched(&spec).then(|| repeated(&plain.app, &spec))
}

/// A patch that cures no finding, and so only repeats what an earlier one has added.
fn repeated(app: &str, spec: &AppSpec) -> String {
    findings::patch(app, spec, &[], &PatchOptions::default()).yaml
}

/// Fails unless each `--host` has got its route. The patch's steps have said why it has none.
fn require_routes(check: &Check, spec: &AppSpec) -> Result<(), Failure> {
    let routes = || spec.services.values().flat_map(|service| &service.options().routes);
    match check.host.iter().find(|(_, wanted)| routes().all(|route| route.host != wanted.host)) {
        Some((_, route)) => {
            Err(Failure::new(Exit::Refused, format!("cannot add a route for {}; nothing was written", route.host)))
        }
        None => Ok(()),
    }
}

/// Saves the earlier patch if it has settings that no patch repeats, such as those that the user has added to it.
fn keep_edits(check: &Check, before: &LoadedApp, text: &str) -> Result<(), Failure> {
    let LoadedApp { app, dir, .. } = before;
    let patch = repeated(app, &before.spec);

    // The earlier patch may have settings for services whose profile is not active now. Those services may not load here,
    // for example without their variables, and then only the active ones can be compared.
    let all = AppFiles { profile: vec!["*".into()], ..check.files.clone() };
    let with = |patch: &str| load(&all, patch).map(|loaded| loaded.spec);
    let (spec, repeated) = match (with(text), with(&patch)) {
        (Ok(spec), Ok(repeated)) => (spec, repeated),
        _ => (before.spec.clone(), load(&check.files, &patch)?.spec),
    };
    let spec = &spec;
    let changes = WordedPlan::new(plan(app, Some(spec), &repeated), Some(spec), &repeated);

    let removed = spec.services.keys().filter(|name| !repeated.services.contains_key(*name));
    let mut lost: Vec<String> = removed.cloned().collect();
    for (service, fields) in &changes.settings {
        let replaced = fields.iter().filter(|field| field.before.is_some());
        lost.extend(replaced.map(|field| format!("{service}.{}", field.field)));
    }
    if lost.is_empty() {
        return Ok(());
    }

    let copy = format!("{FILE}.old");
    replace(dir, &copy, text)?;
    report(one_line(&format!(
        "warning: the new patch does not repeat {}; move what you need from {copy} to your own Compose file",
        listed(lost)
    )));
    Ok(())
}

fn hide_secret_file(dir: &Path, ignore_files: &[String]) -> Result<(), Failure> {
    for name in ignore_files {
        let path = dir.join(name);
        let opened = OpenOptions::new().append(true).create(true).open(&path);
        // The last line may lack its end.
        let written = opened.and_then(|mut file| write!(file, "\n**/{}\n", PatchOptions::SECRET_FILE));
        written.map_err(|error| unwritable(&path, &error))?;
        report(one_line(&format!("added {} to {name}", PatchOptions::SECRET_FILE)));
    }
    Ok(())
}

/// Replaces a file atomically, so that no deploy reads half a patch.
fn replace(dir: &Path, name: &str, text: &str) -> Result<(), Failure> {
    let path = dir.join(name);
    let write = || -> io::Result<()> {
        let mut file = tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        Ok(())
    };
    write().map_err(|error| unwritable(&path, &error))
}

pub fn read_if_present(path: &Path) -> Result<Option<String>, Failure> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::new(Exit::Failed, format!("cannot read {}: {error}", path.display()))),
    }
}

pub fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, format!("cannot write {}: {error}", path.display()))
}
