//! Applies the edits of a definition to the deployed app.
//!
//! This is a three-way merge. A field that both files state alike keeps its deployed value, even if the files cannot
//! express that value, or if somebody has changed it since the definition was read.

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_protocol::api::ErrorCode;
use rialto_protocol::compose::local_paths::is_local;
use rialto_protocol::compose::{self, FILE_BYTES_MAX, ToSet};
use rialto_protocol::model::shipped::WritableCopy;
use rialto_protocol::model::volume::{Bind, Content, VolumeMount};
use rialto_protocol::model::{AppSpec, ServiceSpec};
use serde_json::{Map, Value, json};

use super::FILE;
use crate::http::error::Problem;

/// The fields of a service that only group other fields. They are absent while all of those have their defaults.
const GROUPS: [&str; 8] = ["container", "mounts", "network", "metadata", "options", "placement", "rollout", "batch"];

/// The deployed app, and the definition that the user started from.
pub struct Update {
    pub deployed: Arc<AppSpec>,
    base: AppSpec,
    base_secrets: ToSet,
}

impl Update {
    pub fn new(deployed: Arc<AppSpec>, definition: &str) -> Result<Self, Problem> {
        let parsed = (definition.len() <= FILE_BYTES_MAX).then(|| compose::parse(definition, FILE).ok()).flatten();
        let invalid = || Problem::invalid("the base is not a valid definition").at("base").hint("read it again");
        let compose::AppFile { spec: mut base, secrets: base_secrets, .. } = parsed.ok_or_else(invalid)?;
        keep_shipped(&mut base, &deployed, &|_| false);
        Ok(Self { deployed, base, base_secrets })
    }

    /// Drops the secrets whose variable in the definition is still unset, so that they keep their values.
    pub fn keep_secrets(&self, to_set: &mut ToSet) {
        to_set.retain(|name, source| {
            !matches!(source, Content::Variable(_)) || self.base_secrets.get(name) != Some(&*source)
        });
    }

    /// Returns the deployed spec with the edits. With `resolve`, no service keeps its digest.
    pub fn apply(&self, edited: &AppSpec, resolve: bool) -> Result<AppSpec, Problem> {
        let mut spec = AppSpec::clone(&self.deployed);
        spec.services.retain(|name, _| edited.services.contains_key(name) || !self.base.services.contains_key(name));
        for (name, edited) in &edited.services {
            let service = match (self.base.services.get(name), self.deployed.services.get(name)) {
                (Some(base), _) if base == edited => continue,
                (Some(base), Some(deployed)) => merge_service(base, edited, deployed).ok_or_else(|| {
                    let message = format!("your changes to {name} conflict with a change that was deployed since");
                    Problem::new(ErrorCode::Conflict, message).hint("start again from the current definition")
                })?,
                _ => edited.clone(),
            };
            spec.services.insert(name.clone(), service);
        }
        spec.services.values_mut().filter(|_| resolve).for_each(|service| service.image_digest = None);
        Ok(spec)
    }
}

fn merge_service(base: &ServiceSpec, edited: &ServiceSpec, deployed: &ServiceSpec) -> Option<ServiceSpec> {
    let merged = merge("", &json!(base), &json!(edited), &json!(deployed));
    let mut service: ServiceSpec = serde_json::from_value(merged).ok()?;
    if service.image != deployed.image {
        service.image_digest = None;
    }
    // The original spelling of a renamed service is an alias that no key states.
    for alias in deployed.membership.aliases.iter().filter(|alias| alias.network.is_none()) {
        if !service.membership.aliases.contains(alias) {
            service.membership.aliases.push(alias.clone());
        }
    }
    Some(service)
}

/// Merges one field. Null stands for an absent one, and a list is one value.
fn merge(field: &str, base: &Value, edited: &Value, deployed: &Value) -> Value {
    if base == edited {
        return deployed.clone();
    }
    let has_fields = |value: &Value| value.is_object() || (value.is_null() && GROUPS.contains(&field));
    if base == deployed || !has_fields(edited) || !has_fields(deployed) {
        return edited.clone();
    }
    let names: BTreeSet<&String> =
        [edited, deployed].into_iter().filter_map(Value::as_object).flat_map(Map::keys).collect();
    let merged = names.into_iter().map(|name| (name.clone(), merge(name, &base[name], &edited[name], &deployed[name])));
    Value::Object(merged.filter(|(_, value)| !value.is_null()).collect())
}

/// Gives the mounts of local paths the content that the deployed app ships, unless the upload replaces that path.
pub fn keep_shipped(spec: &mut AppSpec, deployed: &AppSpec, is_uploaded: &dyn Fn(&str) -> bool) {
    for (name, service) in &mut spec.services {
        let find = |bind: &Bind| {
            let services = deployed.services.get(name).into_iter().chain(deployed.services.values());
            let all = services.map(|service| &service.container.mounts);
            let mut all = all.flat_map(|mounts| mounts.shipped.iter().map(move |shipped| (mounts, shipped)));
            all.find(|(_, shipped)| shipped.source == bind.host && (bind.read_only || shipped.copy.is_some()))
        };
        let mounts = &mut service.container.mounts;
        for bind in std::mem::take(&mut mounts.binds) {
            let is_kept = is_local(&bind.host) && !is_uploaded(&bind.host);
            let Some((held, shipped)) = is_kept.then(|| find(&bind)).flatten() else {
                mounts.binds.push(bind);
                continue;
            };
            let Bind { path, read_only, .. } = bind;
            let volume = held.volumes.iter().find(|volume| volume.path == shipped.path);
            if let Some(volume) = volume.filter(|_| shipped.copy == Some(WritableCopy::Volume)) {
                mounts.volumes.push(VolumeMount { path: path.clone(), read_only, ..volume.clone() });
                mounts.subpaths.insert(path.clone(), shipped.digest.clone());
            }
            let mut shipped = shipped.clone();
            (shipped.path, shipped.read_only) = (path, read_only);
            mounts.shipped.push(shipped);
        }
    }
}
