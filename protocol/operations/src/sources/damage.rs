//! Compares a commit with the running app. Nobody reads a source's warnings in time, so damage stops the commit.

use std::collections::BTreeSet;

use rialto_protocol::api::plan::{data_notes, other_project};
use rialto_protocol::base::codec::encode;
use rialto_protocol::compose::FILE_NAMES;
use rialto_protocol::model::images::built_repository;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use serde_json::Value;

use super::{Previous, SourceSpec};
use crate::findings::{Loss, PatchOptions};

/// How the files of a commit were read.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Reading {
    /// The first Compose file.
    pub file: String,
    /// The variables that the files use and the source lacks. `.env` or a default may have their values.
    pub open_variables: BTreeSet<String>,
    /// Those that have become empty strings for lack of a value.
    pub unset_variables: BTreeSet<String>,
}

/// Identifies what a commit deploys.
pub fn fingerprint(spec: &AppSpec, secrets: &[(String, Vec<u8>)]) -> u64 {
    let mut spec = spec.clone();
    // Builds with different inputs can give the same image.
    for service in spec.services.values_mut().filter(|service| service.image_digest.is_some()) {
        service.image = built_repository(&service.image).unwrap_or(&service.image).into();
    }
    let mut bytes = [0; 8];
    blake3::Hasher::new().update(&encode(&(spec, secrets))).finalize_xof().fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// What the change from `now` to `then` would take from the app. No text has a variable's value.
pub fn damage(
    source: &SourceSpec,
    previous: &Previous,
    reading: &Reading,
    now: &AppSpec,
    then: &AppSpec,
) -> Vec<String> {
    let mut all = Vec::new();
    let file = &reading.file;
    match &previous.file {
        _ if !source.files.is_empty() => {}
        Some(before) if before != file => all.push(format!("it would use {file} in place of {before}")),
        None if !FILE_NAMES.contains(&file.as_str()) && other_project(&source.name, now, then, false).is_some() => {
            all.push(format!("it would use {file}, which has none of the app's services"));
        }
        _ => {}
    }
    for (name, old) in &now.services {
        let Some(field) = then.services.get(name).and_then(|new| blanked(old, new, reading, previous.is_first)) else {
            continue;
        };
        let unset = Vec::from_iter(reading.unset_variables.iter().cloned()).join(", ");
        let unset = if unset.is_empty() { "its variable" } else { &unset };
        all.push(format!("{name} would lose the value of {field}; set {unset} with --env or --env-secret"));
    }
    // The arguments of a build are not part of the app's definition.
    if all.is_empty() {
        let removed = previous.variables.iter().filter(|name| reading.open_variables.contains(*name));
        all.extend(removed.map(|name| format!("the files still use {name}, which the source no longer sets")));
    }

    let loss = Loss::of(&source.name, now, then);
    let lost = loss.phrases();
    if loss.lacks_patch && !lost.is_empty() {
        all.push(format!("it lacks the settings from {}: {}", PatchOptions::FILE, lost.join(", ")));
    }
    all.extend(data_notes(&source.name, now, then));
    all
}

/// A field that loses its value, or a part of it. The app that a source first finds was deployed with a shell and
/// with files that the repository may lack.
fn blanked(old: &ServiceSpec, new: &ServiceSpec, reading: &Reading, is_first: bool) -> Option<String> {
    for (name, value) in old.environment.iter().filter(|(_, value)| !value.is_empty()) {
        if new.container.options().secret_env.contains_key(name) {
            continue;
        }
        let is_open = reading.open_variables.contains(name);
        let is_lost = match new.environment.get(name).filter(|value| !value.is_empty()) {
            None => is_open || is_first,
            Some(other) => is_open && is_first && other != value,
        };
        if is_lost {
            return Some(format!("environment.{name}"));
        }
    }
    let fields =
        |service: &ServiceSpec| serde_json::to_value(ServiceSpec { image: String::new(), ..service.clone() }).ok();
    let path = shortened(&fields(old)?, &fields(new)?).filter(|_| is_first || !reading.unset_variables.is_empty())?;
    Some(path.trim_end_matches('.').into())
}

/// The path of a text, or of a list of words, that has only lost characters.
fn shortened(old: &Value, new: &Value) -> Option<String> {
    if let Value::Object(fields) = old {
        return fields.iter().find_map(|(name, value)| Some(format!("{name}.{}", shortened(value, new.get(name)?)?)));
    }
    let text = |value: &Value| match value {
        Value::Array(words) => words.iter().map(Value::as_str).collect::<Option<String>>(),
        _ => value.as_str().map(String::from),
    };
    let Some((old, new)) = text(old).zip(text(new)) else {
        return old.as_array()?.iter().zip(new.as_array()?).find_map(|(old, new)| shortened(old, new));
    };
    let mut rest = old.chars();
    (old != new && new.chars().all(|kept| rest.any(|one| one == kept))).then(String::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn app(value: Option<&str>, command: &str) -> AppSpec {
        let environment = value.map(|value| ("KEY".to_string(), value.to_string())).into_iter().collect();
        let db = ServiceSpec {
            environment,
            command: command.split(' ').map(String::from).collect(),
            ..ServiceSpec::default()
        };
        AppSpec { services: [("db".into(), db)].into(), single_run: false }
    }

    #[test]
    fn a_variable_that_moves_to_a_secret_is_not_lost() {
        let (now, mut then) = (app(Some("hunter2"), "serve"), app(None, "serve"));
        let container = &mut then.services.get_mut("db").unwrap().container;
        let mut options = container.options().clone();
        options.secret_env.insert("KEY".into(), "/run/secrets/key".into());
        container.set_options(options);

        let variables = ["KEY".to_string()].into();
        let reading = Reading { file: "f".into(), open_variables: variables, unset_variables: Default::default() };
        assert_eq!(blanked(&now.services["db"], &then.services["db"], &reading, true), None);
    }

    #[test]
    fn a_missing_variable_is_damage_and_an_edit_is_not() {
        let now = app(Some("db://u:hunter2@db"), "serve --password hunter2");
        let with = |value| app(value, "serve --password hunter2");
        for (then, open, unset, is_first, is_damage) in [
            (with(Some("")), "KEY", "", false, true),
            (with(None), "KEY", "", false, true),
            (with(Some("db://u:@db")), "PASSWORD", "PASSWORD", false, true),
            (app(Some("db://u:hunter2@db"), "serve --password"), "PASSWORD", "PASSWORD", false, true),
            (with(Some("a default")), "KEY", "", true, true),
            (with(None), "", "", true, true),
            (with(None), "", "", false, false),
            (with(Some("db://db")), "KEY", "", false, false),
            (with(Some("another")), "OPTIONAL", "OPTIONAL", true, false),
        ] {
            let names = |text: &str| text.split_whitespace().map(String::from).collect();
            let reading =
                Reading { file: "compose.yaml".into(), open_variables: names(open), unset_variables: names(unset) };
            let found =
                damage(&SourceSpec::default(), &Previous { is_first, ..Previous::default() }, &reading, &now, &then);
            assert_eq!(found.len(), usize::from(is_damage), "{:?} {reading:?}", then.services["db"].environment);
            assert!(!found.concat().contains("hunter2"));
        }
    }

    #[test]
    fn only_an_unused_variable_can_be_removed() {
        let previous = Previous { variables: vec!["USED".into(), "UNUSED".into()], ..Previous::default() };
        let reading = Reading { open_variables: ["USED".into()].into(), ..Reading::default() };
        let found = damage(&SourceSpec::default(), &previous, &reading, &app(None, ""), &app(None, ""));
        assert_eq!(found, ["the files still use USED, which the source no longer sets"]);
    }

    #[test]
    fn a_commit_without_the_patch_is_damage() {
        let read = |keys: &str| {
            let text = format!("services: {{web: {{image: web, {keys}}}}}");
            rialto_protocol::compose::parse(&text, "compose.yaml").unwrap().spec
        };
        let patched = read("x-rialto: {drill: {schedule: '@weekly'}}, deploy: {labels: {rialto.patch: drill}}");
        let of =
            |now| damage(&SourceSpec::default(), &Previous::default(), &Reading::default(), now, &read("")).concat();
        assert_eq!(of(&patched), "it lacks the settings from compose.rialto.yaml: the scheduled drills");
        assert_eq!(of(&read("x-rialto: {drill: {schedule: '@weekly'}}")), "");
    }

    #[test]
    fn only_a_user_chooses_another_file() {
        let previous = Previous { file: Some("compose.yaml".into()), ..Previous::default() };
        let reading = Reading { file: "test.yaml".into(), ..Reading::default() };
        let of = |files| {
            damage(&SourceSpec { files, ..SourceSpec::default() }, &previous, &reading, &app(None, ""), &app(None, ""))
        };
        assert_eq!(of(Vec::new()), ["it would use test.yaml in place of compose.yaml"]);
        assert!(of(vec!["test.yaml".into()]).is_empty());
    }
}
