//! Limits a deploy or a plan to the services on the command line.
//!
//! The whole file is loaded, because a service refers to others and shares local paths with them. The other services
//! then get their deployed specs, and nothing is built, uploaded or set for them.

use std::collections::BTreeSet;
use std::path::Path;

use rialto_client::Client;
use rialto_protocol::api::listed;
use rialto_protocol::model::volume::Content;
use rialto_protocol::model::{AppSpec, PullPolicy};

use super::file::{self, LoadedApp};
use super::{build, deployed_spec};
use crate::args::AppFiles;
use crate::exit::{Exit, Failure};
use crate::output::one_line;

/// The services that a deploy updates.
#[derive(Debug, Default)]
pub struct Selection {
    /// Empty if it updates the whole app.
    pub services: Vec<String>,
    deployed: Option<AppSpec>,
    pub notes: Vec<String>,
}

/// Loads the files. As in Compose, a service that is named needs no `--profile`.
pub fn read(files: &AppFiles, names: &[String]) -> Result<LoadedApp, Failure> {
    let has_all = |loaded: &LoadedApp| names.iter().all(|name| service_of(loaded, name).is_some());
    let loaded = file::read(files);
    let is_repeatable = files.file.iter().all(|path| path != Path::new("-"));
    if names.is_empty() || !is_repeatable || loaded.as_ref().is_ok_and(has_all) {
        return loaded;
    }
    match file::read(&AppFiles { profile: vec!["*".into()], ..files.clone() }) {
        Err(_) if loaded.is_ok() => loaded,
        with_profiles => with_profiles,
    }
}

/// The service that `SERVICE` or `APP.SERVICE` names.
fn service_of<'a>(loaded: &LoadedApp, name: &'a str) -> Option<&'a str> {
    let service = name.strip_prefix(&format!("{}.", loaded.app)).unwrap_or(name);
    loaded.spec.services.contains_key(service).then_some(service)
}

impl Selection {
    /// Selects the named services, and removes the builds and the secrets of the others from `loaded`.
    pub async fn of(client: &Client, loaded: &mut LoadedApp, names: &[String]) -> Result<Self, Failure> {
        let deployed = if names.is_empty() { None } else { deployed_spec(client, &loaded.app).await? };
        Self::new(loaded, names, deployed)
    }

    /// Like [`Selection::of`], with the spec that is deployed.
    pub fn new(loaded: &mut LoadedApp, names: &[String], deployed: Option<AppSpec>) -> Result<Self, Failure> {
        if names.is_empty() {
            return Ok(Self::default());
        }
        let mut selected = BTreeSet::new();
        for name in names {
            selected.insert(service_of(loaded, name).ok_or_else(|| unknown(loaded, name))?.to_string());
        }
        let (mut unvisited, mut notes) = (Vec::from_iter(selected.iter().cloned()), Vec::new());
        while let Some(name) = unvisited.pop() {
            let Some(service) = loaded.spec.services.get(&name) else { continue };
            for needed in service.depends_on.keys().chain(&service.container.network.shared_with) {
                let is_deployed = deployed.as_ref().is_some_and(|spec| spec.services.contains_key(needed));
                if !is_deployed && selected.insert(needed.clone()) {
                    notes.push(format!("{needed} is deployed too, because {name} needs it"));
                    unvisited.push(needed.clone());
                }
            }
        }
        let selection = Self { services: selected.into_iter().collect(), deployed, notes };
        build::keep_only(loaded, selection.deployed.as_ref(), &selection.services);
        let own = selection.part_of(&loaded.spec);
        let files = || own.services.values().flat_map(|service| &service.container.mounts.files);
        let unmounted = || own.services.values().flat_map(|service| service.unmounted_secrets());
        loaded.secrets.retain(|name, _| {
            files().any(|file| matches!(&file.content, Content::Sealed(used) if used == name))
                || unmounted().any(|used| used == name)
        });
        Ok(selection)
    }

    /// The selected services of a spec.
    pub fn part_of(&self, spec: &AppSpec) -> AppSpec {
        let mut part = spec.clone();
        part.services.retain(|name, _| self.services.is_empty() || self.services.contains(name));
        part
    }

    /// Whether a remark begins with the name of a deployed service that stays as it is.
    pub fn is_about_other(&self, remark: &str) -> bool {
        let subject = remark.split([' ', ':']).next().unwrap_or_default();
        self.deployed.as_ref().is_some_and(|spec| spec.services.contains_key(subject))
            && !self.services.iter().any(|name| name == subject)
    }

    /// The name of the app, or those of the selected services.
    pub fn names(&self, app: &str) -> Vec<String> {
        match self.services.is_empty() {
            true => vec![app.into()],
            false => self.services.iter().map(|service| format!("{app}.{service}")).collect(),
        }
    }

    /// Keeps the peer from looking up the images of the other services, because a failed lookup can fail the deploy.
    /// [`Selection::keep_others`] undoes this.
    pub fn skip_lookups_of_others(&self, spec: &mut AppSpec) {
        for (name, service) in &mut spec.services {
            if !self.services.is_empty() && !self.services.contains(name) {
                service.pull = PullPolicy::Never;
            }
        }
    }

    /// Gives the other services their deployed specs, and leaves out those that have none.
    pub fn keep_others(&self, spec: &mut AppSpec) {
        if !self.services.is_empty() {
            spec.keep_others(&self.services, self.deployed.as_ref());
        }
    }
}

fn unknown(loaded: &LoadedApp, name: &str) -> Failure {
    let shown = one_line(name);
    if Path::new(name).is_file() {
        return Failure::usage(format!("{shown} is a file, not a service")).hint(format!("use -f {shown}"));
    }
    Failure::new(Exit::NotFound, format!("the Compose file has no service {shown}"))
        .hint(format!("its services are {}", listed(loaded.spec.services.keys().cloned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "name: shop
services:
  web: {image: web, depends_on: [api], secrets: [key]}
  api: {image: api, depends_on: [db]}
  db: {build: ., secrets: [password]}
  tool: {image: tool, profiles: [tools]}
secrets: {key: {file: key}, password: {file: password}}
";

    fn select(names: &[&str], deployed: Option<AppSpec>) -> Result<(LoadedApp, Selection), Failure> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("compose.yaml", FILE), ("key", "k"), ("password", "p")] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut loaded =
            read(&AppFiles { file: vec![dir.path().join("compose.yaml")], ..AppFiles::default() }, &names)?;
        let selection = Selection::new(&mut loaded, &names, deployed)?;
        selection.keep_others(&mut loaded.spec);
        Ok((loaded, selection))
    }

    #[test]
    fn other_services_keep_their_specs_and_get_no_build_or_secret() {
        let mut deployed = select(&[], None).unwrap().0.spec;
        deployed.services.values_mut().for_each(|service| service.replicas = 7);
        deployed.services.insert("gone".into(), deployed.services["api"].clone());
        let (loaded, selection) = select(&["shop.web"], Some(deployed.clone())).unwrap();
        assert_eq!(selection.services, ["web"]);
        assert!(selection.is_about_other("db runs build 1") && !selection.is_about_other("web runs build 1"));
        deployed.services.get_mut("web").unwrap().replicas = 1;
        assert_eq!(loaded.spec, deployed);
        assert_eq!(loaded.secrets.keys().map(|name| name.of("shop")).collect::<Vec<_>>(), ["shop/key"]);
        assert!(loaded.builds.is_empty());
    }

    #[test]
    fn missing_dependencies_and_named_services_of_profiles_are_selected() {
        assert_eq!(select(&["web"], None).unwrap().1.services, ["api", "db", "web"]);
        assert_eq!(select(&["tool"], None).unwrap().0.spec.services.keys().collect::<Vec<_>>(), ["tool"]);
        assert_eq!(select(&["web", "wbe"], None).unwrap_err().exit, Exit::NotFound);
    }
}
