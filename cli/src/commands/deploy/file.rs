//! Finds and loads an app's Compose files and the files that they refer to.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};
use std::{env, iter};

use rialto_operations::findings::PatchOptions;
use rialto_protocol::compose::build::Build;
use rialto_protocol::compose::{self, AppFile, FILE_NAMES, OVERRIDE_NAMES, Options, Problem, Source, ToSet};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::container::{SECCOMP_BYTES_MAX, Seccomp};
use serde_json::json;

use super::local_files::{LocalFiles, text};
use super::origin::Origin;
use super::passwords::PasswordFiles;
use super::problems::grouped;
use crate::args::AppFiles;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::report;

/// The name of stdin in messages.
const STDIN: &str = "stdin";

/// An app loaded from its Compose files.
#[derive(Debug)]
pub struct LoadedApp {
    pub app: String,
    /// Its local paths and built images are not resolved yet.
    pub spec: AppSpec,
    /// The absolute directory of the first file.
    pub dir: PathBuf,
    pub origin: Origin,
    /// The images to build, by service.
    pub builds: BTreeMap<String, Build>,
    /// The secrets to set before the deploy.
    pub secrets: ToSet,
    /// A deploy of some services drops secrets, but must still know these files.
    pub passwords: PasswordFiles,
    /// Settings that Rialto ignores. `conditions` holds those that a machine has to allow.
    pub warnings: Vec<Problem>,
    pub conditions: Vec<Problem>,
    pub patch: PatchFile,
}

/// What became of the patch beside the first Compose file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PatchFile {
    #[default]
    Absent,
    /// A shell leaves it so while it redirects a command's output there, and after that command has failed.
    Empty,
    /// It was read with the default files.
    Added,
    /// `-f` or `COMPOSE_FILE` names it.
    Named,
    /// They name a default file without it.
    Skipped,
}

impl PatchFile {
    fn of(paths: &[PathBuf], is_default: bool) -> Self {
        let Ok(found) = patch_beside(&paths[0]).metadata() else { return Self::Absent };
        let has_default_name = paths[0].file_name().is_some_and(|own| FILE_NAMES.iter().any(|name| own == *name));
        match position_of_patch(paths) {
            None if !has_default_name => Self::Absent,
            _ if found.len() == 0 => Self::Empty,
            None => Self::Skipped,
            Some(_) if is_default => Self::Added,
            Some(_) => Self::Named,
        }
    }

    pub fn is_read(self) -> bool {
        matches!(self, Self::Added | Self::Named)
    }

    /// Says what the user cannot tell from the command line.
    pub fn report(self) {
        let file = PatchOptions::FILE;
        match self {
            Self::Absent | Self::Named => {}
            Self::Added => report(format!("also read {file}")),
            Self::Empty => report(format!("warning: {file} is empty")),
            Self::Skipped => report(format!("warning: {file} is not read, because -f or COMPOSE_FILE leaves it out")),
        }
    }
}

fn patch_beside(first: &Path) -> PathBuf {
    first.with_file_name(PatchOptions::FILE)
}

fn position_of_patch(paths: &[PathBuf]) -> Option<usize> {
    let patch = patch_beside(&paths[0]).canonicalize().ok()?;
    paths.iter().position(|path| path.canonicalize().is_ok_and(|path| path == patch))
}

/// Loads a single Compose file with default options, for a simulation.
pub fn read_one(path: &Path) -> Result<(String, AppSpec), Failure> {
    let mut read = read(&AppFiles { file: vec![path.into()], ..AppFiles::default() })?;
    super::paths::LocalPaths::offline(&mut read)?;
    // No simulated machine has the content, and it has no effect on placement.
    read.spec.services.values_mut().for_each(|service| service.container.mounts.shipped.clear());
    Ok((read.app, read.spec))
}

/// Loads the files. The app's name comes from `--app`, then from the files or their variables, then from the first
/// file's directory.
pub fn read(files: &AppFiles) -> Result<LoadedApp, Failure> {
    read_with_patch(files, None)
}

/// Like [`read`]. `new_patch` takes the place of the patch's file, or else follows the other files.
pub fn read_with_patch(files: &AppFiles, new_patch: Option<&str>) -> Result<LoadedApp, Failure> {
    let load = |sources, options: &Options, inputs: &dyn compose::Inputs| {
        compose::load_files(sources, options, inputs).map(|app| (app, ()))
    };
    read_with(files, new_patch, load).map(|(loaded, ())| loaded)
}

/// Like [`read_with_patch`], with a loader that has a second result.
pub fn read_with<T>(
    files: &AppFiles,
    new_patch: Option<&str>,
    load: impl FnOnce(Vec<Source>, &Options, &dyn compose::Inputs) -> Result<(AppFile, T), Vec<Problem>>,
) -> Result<(LoadedApp, T), Failure> {
    let options = options_of(files);
    let paths = if files.file.is_empty() { unnamed(&options)? } else { files.file.clone() };
    let patch = PatchFile::of(&paths, !is_named(files));

    let mut sources = Vec::new();
    for path in &paths {
        sources.push(Source { name: shown(path), text: text(path, true).map_err(|error| unreadable(path, &error))? });
    }
    if let Some(text) = new_patch {
        match position_of_patch(&paths) {
            Some(at) => sources[at].text = text.into(),
            None => sources.push(Source { name: shown(&patch_beside(&paths[0])), text: text.into() }),
        }
    }

    let first = paths[0].clone();
    let is_elsewhere = directory_of(&first)? != directory_of(Path::new(""))?;
    let inputs = LocalFiles {
        app: files.app.as_deref(),
        has_outer_variables: files.file.is_empty() && is_elsewhere,
        has_relative_names: first.is_relative(),
    };
    let (read, more) = load(sources, &options, &inputs).map_err(|problems| refused(&shown(&first), &problems))?;
    let AppFile { name, mut spec, secrets, builds, warnings, conditions } = read;
    embed_seccomp_profiles(&mut spec, &first)?;
    let dir = directory_of(&first)?;
    let origin = Origin::new(&dir.join(first.file_name().unwrap_or_default()), files.app.is_none() && name.is_none());
    let app = match files.app.clone().or(name) {
        Some(name) => name,
        None => name_from_dir(&first)?,
    };
    super::build::name_images(&app, &mut spec, &builds);
    let passwords = PasswordFiles::of(&spec, &secrets, &dir);
    Ok((LoadedApp { app, spec, dir, origin, builds, secrets, passwords, warnings, conditions, patch }, more))
}

fn options_of(files: &AppFiles) -> Options {
    Options {
        profiles: files.profile.clone(),
        env_files: files.env_file.iter().map(|path| path.display().to_string()).collect(),
        strict: files.strict,
    }
}

/// Whether `-f` or `COMPOSE_FILE` names the files.
fn is_named(files: &AppFiles) -> bool {
    !files.file.is_empty() || !compose::named_files(&options_of(files), &LocalFiles::default()).is_empty()
}

/// Fails if [`read`] would take a file that nobody has named from a directory above the current one.
pub fn refuse_above(files: &AppFiles) -> Result<(), Failure> {
    let options = options_of(files);
    if is_named(files) || found(Path::new("")).is_some() {
        return Ok(());
    }
    let flags: Vec<String> = unnamed(&options)?.iter().map(|path| format!("-f {}", path.display())).collect();
    let failure = Failure::new(Exit::NotFound, "no Compose file in the current directory");
    Err(failure.hint(format!("to use the one above it, add {}", flags.join(" "))))
}

/// Whether [`read`] would find files without `--file`. Standard input does not count.
pub fn is_here() -> bool {
    unnamed(&Options::default()).is_ok_and(|paths| paths.iter().all(|path| path.is_file()))
}

/// Prints warnings on stderr.
pub fn warn(warnings: &[Problem]) {
    grouped(warnings).iter().for_each(|group| report(format!("warning: {group}")));
}

fn refused(first: &str, problems: &[Problem]) -> Failure {
    let messages = grouped(problems);
    let count = human::count(problems.len() as u64, "error");
    let file = problems.first().map_or(first, |problem| &problem.file);
    let subject = if problems.iter().all(|problem| problem.file == file) { file } else { "the project" };
    let failure = Failure::new(Exit::Refused, format!("{subject} has {count}\n{}", messages.join("\n")));
    failure.with(json!({ "mistakes": as_json(problems) }))
}

/// Converts errors or warnings to their `-o json` form.
pub fn as_json(problems: &[Problem]) -> Vec<serde_json::Value> {
    let one = |problem: &Problem| {
        json!({
            "file": problem.file, "line": problem.line, "column": problem.column, "key": problem.key,
            "message": problem.message, "hint": problem.hint,
        })
    };
    problems.iter().map(one).collect()
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let shown = shown(path);
    match error.kind() {
        io::ErrorKind::NotFound => Failure::new(Exit::NotFound, format!("{shown}: no such file")),
        io::ErrorKind::InvalidData => Failure::new(Exit::Refused, format!("{shown}:{error}")),
        _ => Failure::new(Exit::Failed, format!("{shown}: {error}")),
    }
}

fn shown(path: &Path) -> String {
    if path == Path::new("-") { STDIN.into() } else { path.display().to_string() }
}

/// Normalizes a path lexically, as Compose does, so that each file has one name: `a/../b` is `b`.
pub(super) fn direct(path: &Path) -> PathBuf {
    let mut direct = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir && direct.file_name().is_some() {
            direct.pop();
        } else {
            direct.push(part);
        }
    }
    direct
}

/// Embeds the seccomp profiles that the spec refers to. As in Compose, paths are relative to the Compose file.
fn embed_seccomp_profiles(spec: &mut AppSpec, file: &Path) -> Result<(), Failure> {
    let dir = file.parent().filter(|_| file != Path::new("-")).unwrap_or(Path::new(""));
    for (name, service) in &mut spec.services {
        let Seccomp::File(profile) = &service.container.seccomp else { continue };
        let path = dir.join(profile);
        let wrong = |why: String| {
            Failure::new(Exit::Refused, format!("services.{name}.security_opt: {}: {why}", path.display()))
        };
        let mut text = String::new();
        let most = SECCOMP_BYTES_MAX as u64 * 4;
        let read = File::open(&path).and_then(|file| file.take(most).read_to_string(&mut text));
        read.map_err(|error| wrong(error.to_string()))?;
        // Re-serialize to drop the indentation, which is three quarters of Docker's default profile.
        let json: serde_json::Value = serde_json::from_str(&text).map_err(|error| wrong(error.to_string()))?;
        service.container.seccomp = Seccomp::profile(json.to_string()).map_err(wrong)?;
    }
    Ok(())
}

/// Returns the files in `COMPOSE_FILE`, or else the default files of the nearest directory that has one.
fn unnamed(options: &Options) -> Result<Vec<PathBuf>, Failure> {
    let named = compose::named_files(options, &LocalFiles::default());
    if !named.is_empty() {
        return Ok(named.into_iter().map(PathBuf::from).collect());
    }
    let levels = env::current_dir().map_or(1, |here| here.ancestors().count());
    (0..levels).find_map(|up| found(&iter::repeat_n("..", up).collect::<PathBuf>())).ok_or_else(|| {
        let failure = Failure::new(Exit::NotFound, "no Compose file in the current directory or above it");
        failure.hint(format!("specify one with -f FILE; looked for {}", FILE_NAMES.join(", ")))
    })
}

/// Returns the directory's default file, and its override file and its patch, if any.
fn found(dir: &Path) -> Option<Vec<PathBuf>> {
    let first = |names: [&str; 4]| names.into_iter().map(|name| dir.join(name)).find(|path| path.is_file());
    let patch = Some(dir.join(PatchOptions::FILE)).filter(|path| path.is_file());
    Some([first(FILE_NAMES)?].into_iter().chain(first(OVERRIDE_NAMES)).chain(patch).collect())
}

pub(super) fn directory_of(path: &Path) -> io::Result<PathBuf> {
    let dir = match path.parent() {
        Some(parent) if path != Path::new("-") && !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    dir.canonicalize()
}

fn name_from_dir(path: &Path) -> Result<String, Failure> {
    let whole = directory_of(path)?;
    let name = compose::label_like(&whole.file_name().unwrap_or_default().to_string_lossy());
    crate::args::app(&name).map_err(|_| {
        let message = format!("cannot derive an app name from the directory {}", whole.display());
        Failure::new(Exit::Refused, message).hint("add `name:` to the Compose file, or pass --app NAME")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "services:\n  web:\n    image: host\n";

    fn files(path: &Path) -> AppFiles {
        AppFiles { file: vec![path.into()], ..AppFiles::default() }
    }

    fn name(dir: &str, text: &str, app: Option<&str>) -> Result<String, Failure> {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join(dir);
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("f.yaml"), text).unwrap();
        let files = AppFiles { app: app.map(Into::into), ..files(&dir.join("f.yaml")) };
        read(&files).map(|read| read.app)
    }

    #[test]
    fn the_name_comes_from_the_flag_then_the_file_then_the_directory() {
        let named = format!("name: own\n{FILE}");
        assert_eq!(name("My Shop", &named, Some("flag")).unwrap(), "flag");
        assert_eq!(name("My Shop", &named, None).unwrap(), "own");
        assert_eq!(name("My Shop", FILE, None).unwrap(), "my-shop");
        assert_eq!(name("日本", FILE, None).unwrap_err().exit, Exit::Refused);
        assert_eq!(name("machine", FILE, None).unwrap_err().exit, Exit::Refused);
    }

    #[test]
    fn the_heading_of_errors_names_the_file_that_has_them() {
        let problems = |file| rialto_protocol::compose::parse("services: {a: {image: a, imgae: a}}", file).unwrap_err();
        let heading = |problems: &[Problem]| refused("compose.yaml", problems).message;
        assert!(heading(&problems("more.yaml")).starts_with("more.yaml has 1 error\n"));
        let of_both = [problems("compose.yaml"), problems("more.yaml")].concat();
        assert!(heading(&of_both).starts_with("the project has 2 errors\n"));
    }

    #[test]
    fn a_utf_16_file_is_read_and_the_flag_sets_the_project_variable() {
        let root = tempfile::tempdir().unwrap();
        let text = "\u{feff}services: {web: {image: host, user: größe-$COMPOSE_PROJECT_NAME}}";
        let path = root.path().join("c.yaml");
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
        let app = read(&AppFiles { app: Some("shop".into()), ..files(&path) }).unwrap();
        assert_eq!(app.spec.services["web"].container.user.as_deref(), Some("größe-shop"));
    }

    #[test]
    fn paths_are_relative_to_the_compose_file() {
        let root = tempfile::tempdir().unwrap();
        let put = |name: &str, text: &str| std::fs::write(root.path().join(name), text).unwrap();
        put(
            "c.yaml",
            "services:\n  web: {image: 'web:${TAG}', env_file: [a.env], extends: {file: base.yaml, service: base}}\n",
        );
        put("over.yaml", "services:\n  web: {user: '5'}\n");
        put("base.yaml", "services:\n  base: {read_only: true}\n");
        put("a.env", "A=1\n");
        put(".env", "TAG=7\n");
        let both =
            AppFiles { file: vec![root.path().join("c.yaml"), root.path().join("over.yaml")], ..AppFiles::default() };
        let web = read(&both).unwrap().spec.services["web"].clone();
        assert_eq!((web.image.as_str(), web.environment["A"].as_str()), ("web:7", "1"));
        assert_eq!((web.container.read_only, web.container.user.as_deref()), (true, Some("5")));
    }

    #[test]
    fn any_override_file_applies_to_the_default_file() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(found(root.path()), None);
        let both = ["docker-compose.yml", "compose.override.yaml"].map(|name| root.path().join(name));
        both.iter().for_each(|path| std::fs::write(path, FILE).unwrap());
        assert_eq!(found(root.path()).unwrap(), both);
    }

    #[test]
    fn paths_are_normalized() {
        for (path, short) in [
            ("a/../b/c.yaml", "b/c.yaml"),
            ("a/./b", "a/b"),
            ("../a/../../b", "../../b"),
            ("/a/../b", "/b"),
            ("./a", "./a"),
        ] {
            assert_eq!(direct(Path::new(path)), Path::new(short), "{path}");
        }
    }

    #[test]
    fn unreadable_files_report_the_cause() {
        assert_eq!(read(&files(Path::new("/nowhere/f.yaml"))).unwrap_err().exit, Exit::NotFound);
        let bad = name("a", "services: {web: {image: a, imgae: b}}\n", None).unwrap_err();
        assert_eq!(bad.exit, Exit::Refused);
        assert!(bad.message.contains("f.yaml has 1 error\n") && bad.message.contains("did you mean 'image'?"));
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("f"), [0xff, 0xfe]).unwrap();
        assert_eq!(read(&files(&root.path().join("f"))).unwrap_err().exit, Exit::Refused);
    }
}
