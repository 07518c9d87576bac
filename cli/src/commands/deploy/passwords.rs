//! Keeps the files with the passwords of an app's backups out of its images and its mounted directories.
//!
//! Such a file lies beside the app's sources. A task that could read it could also read and delete every backup.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rialto_builds::Ignore;
use rialto_operations::findings::PatchOptions;
use rialto_protocol::compose::ToSet;
use rialto_protocol::compose::build::{Build, is_remote};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::volume::Content;

use super::build::Dialect;
use super::local_files::beside;
use super::paths::locate;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};

/// The existing files of the backups' secrets, without symlinks in their paths.
#[derive(Clone, Debug, Default)]
pub struct PasswordFiles(BTreeSet<PathBuf>);

impl PasswordFiles {
    /// `dir` is the app's directory.
    pub fn of(spec: &AppSpec, sources: &ToSet, dir: &Path) -> Self {
        let volumes = spec.services.values().flat_map(|service| service.options().volumes());
        let secrets = volumes.filter_map(|(_, options)| options.backup.as_ref()?.secret.as_ref());
        let files = secrets.filter_map(|secret| match sources.get(secret)? {
            Content::File(name) => beside("", name).canonicalize().ok(),
            _ => None,
        });
        let mut files: BTreeSet<PathBuf> = files.collect();

        // A deploy that leaves out the patch must not expose the patch's password.
        if dir.join(PatchOptions::FILE).exists() {
            files.extend(dir.join(PatchOptions::SECRET_FILE).canonicalize());
        }
        Self(files)
    }

    /// Those below a directory, relative to it. A file that the app mounts by its own name is meant for the task.
    pub fn below(&self, directory: &Path) -> Vec<PathBuf> {
        let Ok(directory) = directory.canonicalize() else { return Vec::new() };
        let inner = self.0.iter().filter_map(|file| file.strip_prefix(&directory).ok());
        inner.filter(|path| !path.as_os_str().is_empty()).map(PathBuf::from).collect()
    }

    /// Hides the files from a builder on this computer, which reads its contexts itself. Returns the rules that must
    /// replace those of the main context, if they let one of the files through. `dir` is the app's directory.
    ///
    /// Fails if the builder takes no rules for a context, and would copy one of the files from it.
    pub fn ignore_rules(
        &self,
        dialect: Dialect,
        dir: &Path,
        service: &str,
        build: &Build,
    ) -> Result<Option<String>, Failure> {
        let mut new_rules: Option<String> = None;
        for context in contexts(dir, build) {
            // The builder reports a context that it cannot find.
            let Ok(root) = locate(dir, context.path) else { continue };
            let ignore_file = ignore_file_for(dialect, dir, build, &context);
            let rules = text_of(dir, &ignore_file);
            let ignore = Ignore::parse(&rules).unwrap_or_default();

            for path in self.below(&root) {
                let file = path.to_string_lossy();
                if ignore.excludes(&file) {
                    continue;
                }

                let subject = format!("{file}, which has the backups' password");
                let cure = format!("add the line {file} to {ignore_file}");
                if context.name.is_none() && dialect != Dialect::LegacyDocker {
                    new_rules.get_or_insert_with(|| rules.clone()).push_str(&rule_for(&file));
                    report(one_line(&format!("note: {service} is built without {subject}")));
                } else if copies(&dockerfile_text(dir, build).unwrap_or_default(), context.name, &file) {
                    let message = format!("the build of {service} would copy {subject}");
                    return Err(Failure::new(Exit::Refused, one_line(&message)).hint(one_line(&cure)));
                } else {
                    report(one_line(&format!("warning: the build of {service} can read {subject}; {cure}")));
                }
            }
        }
        Ok(new_rules)
    }
}

/// The line of an ignore file that leaves out exactly this path.
fn rule_for(file: &str) -> String {
    let mut rule = String::from("\n/");
    for character in file.chars() {
        if matches!(character, '*' | '?' | '[' | '\\') {
            rule.push('\\');
        }
        rule.push(character);
    }
    rule
}

/// The ignore file that a builder reads for the main context, if it exists.
pub fn own_ignore_file(dialect: Dialect, dir: &Path, build: &Build) -> Option<PathBuf> {
    let context = contexts(dir, build).into_iter().find(|context| context.name.is_none())?;
    locate(dir, &ignore_file_for(dialect, dir, build, &context)).ok().filter(|file| file.is_file())
}

/// The ignore file that a builder reads for a context. It may not exist.
fn ignore_file_for(dialect: Dialect, dir: &Path, build: &Build, context: &Context<'_>) -> String {
    let mut stems = Vec::new();
    if context.name.is_none() && dialect != Dialect::LegacyDocker {
        stems.extend(dockerfile_of(dir, build));
    }
    stems.push(format!("{}/", context.path));

    let mut files = Vec::new();
    for stem in stems {
        if !dialect.is_docker() {
            files.push(format!("{stem}.containerignore"));
        }
        files.push(format!("{stem}.dockerignore"));
    }
    files.into_iter().find(|file| exists(dir, file)).unwrap_or_else(|| format!("{}/.dockerignore", context.path))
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

/// `None` if the Dockerfile cannot be read. The builder reports that.
pub fn dockerfile_text(dir: &Path, build: &Build) -> Option<String> {
    if build.inline.is_some() {
        return build.inline.clone();
    }
    let path = locate(dir, &dockerfile_of(dir, build)?).ok()?;
    fs::read(path).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

fn dockerfile_of(dir: &Path, build: &Build) -> Option<String> {
    if build.inline.is_some() {
        return None;
    }
    let names =
        build.dockerfile.as_deref().map_or(vec!["Dockerfile", "dockerfile", "Containerfile"], |name| vec![name]);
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

/// Whether a `COPY` or an `ADD` takes a file from the context with this name. It does not expand variables.
fn copies(dockerfile: &str, context: Option<&str>, file: &str) -> bool {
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
        from == context && sources.iter().any(|source| covers(source, file))
    })
}

fn covers(source: &str, file: &str) -> bool {
    let is_everything = source.split('/').all(|part| matches!(part, "" | "."));
    is_everything || Ignore::parse(source).is_ok_and(|pattern| pattern.excludes(file))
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
    fn a_builder_gets_its_own_rules_and_one_for_the_password() {
        let (_dir, loaded) = project("/cache");
        let write = |name: &str, text: &str| fs::write(loaded.dir.join(name), text).unwrap();
        let rules = |dialect| loaded.passwords.ignore_rules(dialect, &loaded.dir, "web", &loaded.builds["web"]).ok();
        let lacking = || lacking_ignore_files(&loaded.dir, "backup.env", loaded.builds.values());
        let extended = |own: &str| Some(Some(format!("{own}\n/backup.env")));

        write("Dockerfile", "FROM a\nCOPY . .\n");
        assert_eq!(rules(Dialect::Buildx), extended(""));
        assert_eq!(rules(Dialect::LegacyDocker), None, "it takes no rules, so its build is refused");
        assert_eq!(lacking(), [".dockerignore", ".gitignore"]);

        write(".dockerignore", "*.env\n");
        write(".gitignore", "/backup.env\n");
        assert_eq!(
            [Dialect::Buildx, Dialect::LegacyDocker, Dialect::Buildah].map(rules),
            [Some(None), Some(None), Some(None)]
        );
        assert!(lacking().is_empty());

        write(".containerignore", "cache");
        assert_eq!([Dialect::Buildx, Dialect::Buildah].map(rules), [Some(None), extended("cache")]);

        write("Dockerfile.dockerignore", "target");
        assert_eq!([Dialect::Buildx, Dialect::LegacyDocker].map(rules), [extended("target"), Some(None)]);
        assert_eq!(lacking(), ["Dockerfile.dockerignore"]);
    }

    #[test]
    fn a_rule_matches_only_its_file() {
        let ignore = Ignore::parse(&rule_for("#a*[1].env")).unwrap();
        assert!(ignore.excludes("#a*[1].env") && !ignore.excludes("#ab1.env"));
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
            ("COPY ${JAR_FILE} app.jar", false),
            ("ADD https://a.test/$VERSION.tar /opt", false),
            ("COPY package*.json src .", false),
            ("COPY --from=build . .", false),
            ("RUN cp . /app", false),
        ] {
            assert_eq!(copies(&format!("FROM a\n{line}\n"), None, "backup.env"), expected, "{line}");
        }
        assert!(copies("COPY --from=top deploy /app", Some("top"), "deploy/backup.env"));
    }
}
