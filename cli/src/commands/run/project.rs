//! `rialto run --project`: ships a directory without its ignored files, and mounts it as the working directory.
//!
//! `ignore` decides what is left out, with the lines that `patterns` matches. `pip` installs the project's requirements.

mod ignore;
mod patterns;
mod pip;

use std::io;
use std::path::{Path, PathBuf};

use rialto_client::Client;
use rialto_protocol::api::listed;
use rialto_protocol::compose::local_paths::is_local;
use rialto_protocol::model::shipped::ShippedMount;
use rialto_protocol::model::volume::Bind;
use rialto_protocol::model::{AppSpec, Container, ServiceSpec};

use super::local_paths::{STALL_MAX, require_free_name};
use crate::commands::deadline::Deadline;
use crate::commands::deploy::admission;
use crate::commands::deploy::paths::ship::Shipment;
use crate::commands::deploy::paths::{LocalPaths, locate};
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};
use ignore::Ignore;

/// The project's path in the container.
pub const PATH: &str = "/project";
/// The name under which the cluster stores a project. It does not depend on the user's directories.
const SOURCE: &str = "./project";

/// A project that has been read and hashed.
pub struct Project(Shipment);

impl Project {
    /// Reads the project in `dir` for a run's service, and reports what ships. It changes nothing in the cluster.
    pub fn read(dir: &Path, requirements: Option<&Path>, service: &mut ServiceSpec) -> Result<Self, Failure> {
        let refuse = |exit: Exit, error: io::Error| {
            Failure::new(exit, one_line(&format!("cannot ship the project {}: {error}", dir.display())))
        };
        let root = dir.canonicalize().map_err(|error| refuse(Exit::NotFound, error))?;
        if !root.is_dir() {
            return Err(refuse(Exit::Refused, io::Error::other("it is not a directory")));
        }

        let points = mount_points(&service.container, &root);
        let (shipment, left_out) = pack(&root, &points).map_err(|error| {
            refuse(Exit::Refused, error)
                .hint("to leave a path out, list it in .gitignore, or in .rialtoignore if you have one")
        })?;
        if let Some(path) = unmountable_file(&service.container, &points, &shipment) {
            let error = io::Error::other(format!("it is read-only, and has no file to mount {path} over"));
            return Err(refuse(Exit::Refused, error).hint(format!("mount the file outside {PATH}")));
        }
        if let Some(file) = requirements {
            pip::wrap(service, file, &root, &shipment)?;
        }

        let mut summary = format!("project {}: {}", dir.display(), shipment.size());
        if !left_out.is_empty() {
            summary += &format!("; left out {}", listed(left_out.iter().map(|path| path.display().to_string())));
        }
        report(one_line(&summary));
        Ok(Self(shipment))
    }

    /// Uploads the project, and mounts it in the run's service.
    pub async fn ship(self, client: &Client, app: &str, spec: &mut AppSpec) -> Result<(), Failure> {
        let Self(shipment) = self;
        let mut mount = ShippedMount::default();
        mount.path = PATH.into();
        mount.source = SOURCE.into();
        mount.digest = shipment.digest.clone();
        mount.read_only = true;
        for service in spec.services.values_mut() {
            service.container.mounts.shipped.push(mount.clone());
        }

        // Find a refusal before the upload.
        require_free_name(client, app).await?;
        let mut body = admission::describe(spec, &Vec::new(), &LocalPaths::default(), Vec::new());
        body.shipped.insert(format!("sha256:{}", shipment.digest), shipment.bytes());
        admission::require(client, app, &body, false).await?;

        Deadline::enforce(STALL_MAX, async |deadline| shipment.upload(client, app, deadline).await).await
    }
}

/// The directories in the project at which the task gets its output directory or another mount. The project is
/// read-only, so they must ship, as empty ones.
fn mount_points(container: &Container, root: &Path) -> Vec<String> {
    let is_file = |bind: &Bind| {
        let is_local_file = is_local(&bind.host) && locate(Path::new("."), &bind.host).is_ok_and(|path| path.is_file());
        is_local_file || within_project(&bind.path).is_some_and(|inner| root.join(inner).is_file())
    };

    let mounts = &container.mounts;
    let mut paths: Vec<String> = container.output_path("").into_iter().collect();
    paths.extend(mounts.volumes.iter().map(|volume| volume.path.clone()));
    paths.extend(mounts.binds.iter().filter(|bind| !is_file(bind)).map(|bind| bind.path.clone()));
    paths.extend(mounts.filesystems.iter().map(|filesystem| filesystem.path.clone()));
    paths.extend(container.tmpfs.iter().map(|tmpfs| tmpfs.path.clone()));
    paths.iter().filter_map(|path| within_project(path)).map(String::from).collect()
}

/// The path of a file that is to be mounted in the project, where no file ships.
fn unmountable_file(container: &Container, mount_points: &[String], shipment: &Shipment) -> Option<String> {
    let has_place = |inner: &Path| shipment.contains(inner) || mount_points.iter().any(|dir| inner.starts_with(dir));
    let mut paths = container.mounts.binds.iter().map(|bind| bind.path.clone());
    paths.find(|path| within_project(path).is_some_and(|inner| !has_place(Path::new(inner))))
}

/// The rest of a path in the container that is below [`PATH`].
fn within_project(path: &str) -> Option<&str> {
    Path::new(path).strip_prefix(PATH).ok()?.to_str().filter(|inner| !inner.is_empty())
}

/// Returns what ships of the directory `root`, and what is left out with the uppermost paths first.
fn pack(root: &Path, mount_points: &[String]) -> io::Result<(Shipment, Vec<PathBuf>)> {
    let mut ignore = Ignore::new(root);
    let shipment = Shipment::read_project(SOURCE, root, mount_points, &mut |path, found| ignore.keeps(path, found))?;

    let mut left_out = ignore.left_out;
    left_out.extend(mount_points.iter().map(PathBuf::from).filter(|path| root.join(path).exists()));
    left_out.sort_by_key(|path| path.components().count());
    Ok((shipment, left_out))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn project(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    fn left_out(root: &Path) -> String {
        let (_, paths) = pack(root, &[]).unwrap();
        listed(paths.iter().map(|path| path.display().to_string()))
    }

    #[test]
    fn ignored_files_environments_and_the_repository_are_left_out() {
        let root = project(&[
            (".git/HEAD", ""),
            (".gitignore", "*.csv\ndata/\n!data/keep\n!env\n"),
            ("a.csv", ""),
            ("data/keep", ""),
            ("env/pyvenv.cfg", ""),
            ("src/.gitignore", "!small.csv\n/notes"),
            ("src/notes", ""),
            ("src/small.csv", ""),
            ("tests/notes", ""),
            ("tests/small.csv", ""),
        ]);
        symlink("/usr/bin/python3", root.path().join("env/python")).unwrap();
        assert_eq!(left_out(root.path()), ".git, a.csv, data, env, src/notes, tests/small.csv");

        fs::write(root.path().join(".rialtoignore"), "tests").unwrap();
        assert_eq!(left_out(root.path()), ".git, env, tests");

        symlink("/usr/bin/python3", root.path().join("python")).unwrap();
        assert!(pack(root.path(), &[]).is_err());
    }

    #[test]
    fn a_mount_has_a_place_in_the_project_or_is_refused() {
        let root = project(&[(".gitignore", "data\n.env"), (".env", ""), ("data/large", ""), ("settings", "")]);
        let mut container = Container::default();
        for name in ["data", "new/cache", "settings", ".env"] {
            let path = format!("{PATH}/{name}");
            container.mounts.binds.push(Bind { host: "/srv".into(), path, read_only: true, create: false });
        }

        let points = mount_points(&container, root.path());
        assert_eq!(points, ["data", "new/cache"]);
        let (shipment, _) = pack(root.path(), &points).unwrap();
        assert_eq!(unmountable_file(&container, &points, &shipment).as_deref(), Some("/project/.env"));
    }

    #[test]
    fn fetched_outputs_do_not_ship_again() {
        let mut container = Container { working_dir: Some(PATH.into()), ..Container::default() };
        let mut options = container.options().clone();
        options.output_dir = Some("runs/out".into());
        container.set_options(options);

        let root = project(&[("runs/out/1/model", ""), ("train.py", "")]);
        let (shipment, left_out) = pack(root.path(), &mount_points(&container, root.path())).unwrap();
        assert!(shipment.contains(Path::new("runs/out")) && !shipment.contains(Path::new("runs/out/1")));
        assert_eq!(left_out, [PathBuf::from("runs/out")]);
    }
}
