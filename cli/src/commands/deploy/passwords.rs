//! Keeps the files with the passwords of an app's backups out of its images and its mounted directories.
//!
//! Such a file lies beside the app's sources. A task that could read it could also read and delete every backup.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rialto_builds::Ignore;
use rialto_protocol::compose::ToSet;
use rialto_protocol::compose::build::{Build, is_remote};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::volume::Content;

use super::local_files::beside;
use super::paths::locate;
use crate::exit::{Exit, Failure};
use crate::output::one_line;

/// The existing files of the backups' secrets, without symlinks in their paths.
#[derive(Clone, Debug, Default)]
pub struct PasswordFiles(BTreeSet<PathBuf>);

impl PasswordFiles {
    pub fn of(spec: &AppSpec, sources: &ToSet) -> Self {
        let volumes = spec.services.values().flat_map(|service| service.options().volumes());
        let secrets = volumes.filter_map(|(_, options)| options.backup.as_ref()?.secret.as_ref());
        let files = secrets.filter_map(|secret| match sources.get(secret)? {
            Content::File(name) => beside("", name).canonicalize().ok(),
            _ => None,
        });
        Self(files.collect())
    }

    /// Those below a directory, relative to it. A file that the app mounts by its own name is meant for the task.
    pub fn below(&self, directory: &Path) -> Vec<PathBuf> {
        let Ok(directory) = directory.canonicalize() else { return Vec::new() };
        let inner = self.0.iter().filter_map(|file| file.strip_prefix(&directory).ok());
        inner.filter(|path| !path.as_os_str().is_empty()).map(PathBuf::from).collect()
    }

    /// Fails if a builder on this computer would copy one of the files. It reads its context itself, so only an ignore
    /// file can hide something from it. `dir` is the app's directory.
    pub fn refuse_build(&self, dir: &Path, service: &str, build: &Build) -> Result<(), Failure> {
        let dockerfile = match &build.inline {
            Some(text) => text.clone(),
            None => dockerfile_of(dir, build).map(|path| text_of(dir, &path)).unwrap_or_default(),
        };

        for context in contexts(dir, build) {
            let ignore = Ignore::parse(&text_of(dir, &context.ignore_file)).unwrap_or_default();
            for file in self.below(&locate(dir, context.path)?) {
                let file = file.to_string_lossy();
                if !ignore.excludes(&file) && may_copy(&dockerfile, context.name, &file) {
                    let message = format!("the build of {service} would copy {file}, which has the backups' password");
                    let hint = format!("add the line {file} to {}", context.ignore_file);
                    return Err(Failure::new(Exit::Refused, one_line(&message)).hint(one_line(&hint)));
                }
            }
        }
        Ok(())
    }
}

/// The ignore files that do not yet hide the file `name` of the app's directory `dir` from Git and from builds.
pub fn lacking_ignore_files<'a>(dir: &Path, name: &str, builds: impl Iterator<Item = &'a Build>) -> Vec<String> {
    // The app's own directory is the usual context, also of a build that is added later.
    let own = PathBuf::from(name);
    let mut files = vec![(".gitignore".to_string(), own.clone()), (ignore_file_in(dir, "."), own)];
    for context in builds.flat_map(|build| contexts(dir, build)) {
        let Ok(root) = locate(dir, context.path) else { continue };
        if let Ok(inner) = dir.join(name).strip_prefix(root) {
            files.push((context.ignore_file, inner.to_path_buf()));
        }
    }

    // For a file at the top of a directory, Git's patterns mean the same as Docker's.
    files.retain(|(file, inner)| {
        !Ignore::parse(&text_of(dir, file)).is_ok_and(|ignore| ignore.excludes(&inner.to_string_lossy()))
    });
    let names: BTreeSet<String> = files.iter().map(|(file, _)| file.trim_start_matches("./").to_string()).collect();
    names.into_iter().collect()
}

/// A local directory that a build gets. Paths are relative to the app's directory.
struct Context<'a> {
    /// `None` for the main context.
    name: Option<&'a str>,
    path: &'a str,
    ignore_file: String,
}

fn contexts<'a>(dir: &Path, build: &'a Build) -> Vec<Context<'a>> {
    // The ignore file that is named after the Dockerfile replaces that of the context.
    let special = dockerfile_of(dir, build).map(|path| format!("{path}.dockerignore")).filter(|path| exists(dir, path));
    let ignore_file = special.unwrap_or_else(|| ignore_file_in(dir, &build.context));
    let mut all = vec![Context { name: None, path: &build.context, ignore_file }];

    for (name, path) in
        build.options.iter().filter_map(|option| option.strip_prefix("--build-context=")?.split_once('='))
    {
        all.push(Context { name: Some(name), path, ignore_file: ignore_file_in(dir, path) });
    }
    all.retain(|context| !is_remote(context.path));
    all
}

/// The ignore file of a context. A new `.dockerignore` would replace the rules of an existing `.containerignore`.
fn ignore_file_in(dir: &Path, context: &str) -> String {
    let of_docker = format!("{context}/.dockerignore");
    let of_buildah = format!("{context}/.containerignore");
    if !exists(dir, &of_docker) && exists(dir, &of_buildah) { of_buildah } else { of_docker }
}

fn dockerfile_of(dir: &Path, build: &Build) -> Option<String> {
    if build.inline.is_some() {
        return None;
    }
    let names = build.dockerfile.as_deref().map_or(vec!["Dockerfile", "Containerfile"], |name| vec![name]);
    let mut paths = names.into_iter().map(|name| Path::new(&build.context).join(name).to_string_lossy().into_owned());
    paths.find(|path| exists(dir, path))
}

fn exists(dir: &Path, path: &str) -> bool {
    locate(dir, path).is_ok_and(|file| file.is_file())
}

/// A file that cannot be read counts as empty. The builder reports it.
fn text_of(dir: &Path, path: &str) -> String {
    let bytes = locate(dir, path).ok().and_then(|file| fs::read(file).ok());
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// Whether a `COPY` or an `ADD` may take a file from the context with this name.
fn may_copy(dockerfile: &str, context: Option<&str>, file: &str) -> bool {
    let lines = dockerfile.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let joined = Vec::from_iter(lines).join("\n").replace("\\\n", " ");

    joined.lines().any(|line| {
        let mut words = line.split(|c: char| c.is_whitespace() || "[\",]".contains(c)).filter(|word| !word.is_empty());
        if !words.next().is_some_and(|verb| verb.eq_ignore_ascii_case("copy") || verb.eq_ignore_ascii_case("add")) {
            return false;
        }

        let (flags, mut sources): (Vec<&str>, Vec<&str>) = words.partition(|word| word.starts_with("--"));
        // The last path is the destination.
        sources.pop();
        let from = flags.iter().find_map(|flag| flag.strip_prefix("--from="));
        from == context && sources.iter().any(|source| may_cover(source, file))
    })
}

fn may_cover(source: &str, file: &str) -> bool {
    let is_everything = source.split('/').all(|part| matches!(part, "" | "."));
    // A variable can stand for any path.
    is_everything || source.contains('$') || Ignore::parse(source).is_ok_and(|pattern| pattern.excludes(file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::AppFiles;
    use crate::commands::deploy::file::{self, LoadedApp};
    use crate::commands::deploy::paths::LocalPaths;

    /// An app that builds and mounts its own directory.
    fn project(mount: &str) -> (tempfile::TempDir, LoadedApp) {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "name: shop
services: {{web: {{build: ., volumes: ['data:/data', '{mount}']}}}}
volumes: {{data: {{x-rialto: {{backup: {{to: /nas, secret: key}}}}}}}}
secrets: {{key: {{file: backup.env}}}}"
        );
        fs::write(dir.path().join("compose.yaml"), text).unwrap();
        fs::write(dir.path().join("backup.env"), "RESTIC_PASSWORD=word\n").unwrap();
        let loaded = file::read(&AppFiles { file: vec![dir.path().join("compose.yaml")], ..AppFiles::default() });
        (dir, loaded.unwrap())
    }

    #[test]
    fn a_build_is_refused_until_its_ignore_file_has_the_password() {
        let (_dir, loaded) = project("/cache");
        let write = |name: &str, text: &str| fs::write(loaded.dir.join(name), text).unwrap();
        let is_refused = || loaded.passwords.refuse_build(&loaded.dir, "web", &loaded.builds["web"]).is_err();
        let lacking = || lacking_ignore_files(&loaded.dir, "backup.env", loaded.builds.values());

        write("Dockerfile", "FROM a\nCOPY . .\n");
        assert!(is_refused());
        assert_eq!(lacking(), [".dockerignore", ".gitignore"]);

        write(".dockerignore", "*.env\n");
        write(".gitignore", "/backup.env\n");
        assert!(!is_refused() && lacking().is_empty());

        write("Dockerfile.dockerignore", "target\n");
        assert!(is_refused());
        assert_eq!(lacking(), ["Dockerfile.dockerignore"]);
    }

    #[test]
    fn a_shipped_directory_lacks_the_password() {
        let (_dir, mut loaded) = project(".:/app:ro");
        let notes = LocalPaths::offline(&mut loaded).unwrap().notes.join("\n");
        assert!(notes.contains("(1 file, ") && notes.contains("without backup.env"), "{notes}");
    }

    #[test]
    fn only_a_source_that_covers_the_file_copies_it() {
        for (line, expected) in [
            ("COPY . .", true),
            ("add --chown=1 \\\n  # all\n  ./ /app", true),
            (r#"COPY ["a","*.env","/app/"]"#, true),
            ("COPY $SOURCE /app", true),
            ("COPY package*.json src .", false),
            ("COPY --from=build . .", false),
            ("RUN cp . /app", false),
        ] {
            assert_eq!(may_copy(&format!("FROM a\n{line}\n"), None, "backup.env"), expected, "{line}");
        }
        assert!(may_copy("COPY --from=top deploy /app", Some("top"), "deploy/backup.env"));
    }
}
