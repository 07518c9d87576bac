//! Parses and validates untrusted image manifests, indexes and configurations, in the OCI and Docker formats.

use std::collections::BTreeMap;

use rialto_data::model::health::{HealthCheck, HealthTest};
use serde::Deserialize;

use super::blob::Digest;
use super::go_json::{Document, Value};
use super::platform::{Fit, Platform};
use super::{DOCUMENT_BYTES_MAX, ImageError, LAYERS_MAX};

/// A reference to a blob: its digest and size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobRef {
    pub digest: Digest,
    pub bytes: u64,
}

/// The blobs of an image.
#[derive(Clone, Debug)]
pub struct Manifest {
    pub config: BlobRef,
    /// The layers, lowest first.
    pub layers: Vec<BlobRef>,
}

/// The parts of an image's configuration that Rialto uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    pub environment: Vec<String>,
    pub working_dir: String,
    pub user: String,
    /// The stop signal, such as `SIGQUIT`, `QUIT` or a number.
    pub stop_signal: Option<String>,
    /// The exposed ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// The paths that the image declares as volumes.
    pub volumes: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// The health check, a Docker extension.
    pub healthcheck: Option<Healthcheck>,
    /// Digests of the unpacked layers, lowest first.
    pub layers: Vec<Digest>,
}

/// An image's health check. Times are in nanoseconds, and 0 means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `NONE`, `CMD` followed by a program and its arguments, or `CMD-SHELL` followed by a shell command.
    pub test: Vec<String>,
    pub interval: u64,
    pub timeout: u64,
    pub start_period: u64,
    pub start_interval: u64,
    pub retries: u64,
}

impl Manifest {
    pub fn read(bytes: &[u8]) -> Result<Self, ImageError> {
        let document = Document::parse("manifest", bytes)?;
        let root = document.root();
        if root.field("fsLayers")?.is_set() {
            let reason = "the image has Docker's obsolete manifest schema 1; push it again with a current tool";
            return Err(ImageError::Invalid(reason.into()));
        }

        let config = root.field("config")?;
        if !config.is_set() {
            return Err(ImageError::Invalid("the image's manifest names no configuration".into()));
        }

        let layers = root.field("layers")?.list()?.iter().map(named).collect::<Result<Vec<_>, _>>()?;
        let manifest = Self { config: named(&config)?, layers };
        if manifest.layers.is_empty() || manifest.layers.len() > LAYERS_MAX {
            let count = manifest.layers.len();
            return Err(ImageError::Invalid(format!("the image has {count} layers; 1 to {LAYERS_MAX} are supported")));
        }
        if manifest.config.bytes > DOCUMENT_BYTES_MAX {
            let reason = format!("the image's configuration is larger than {DOCUMENT_BYTES_MAX} bytes");
            return Err(ImageError::Invalid(reason));
        }
        Ok(manifest)
    }

    /// Returns the total size of the blobs.
    pub fn bytes(&self) -> u64 {
        self.blobs().fold(0, |sum, blob| sum.saturating_add(blob.bytes))
    }

    /// The configuration and the layers.
    pub fn blobs(&self) -> impl Iterator<Item = &BlobRef> {
        std::iter::once(&self.config).chain(&self.layers)
    }

    /// Parses and validates the configuration that this manifest refers to. Its platform does not matter here: that is
    /// checked once, when the image enters the store.
    pub fn config(&self, bytes: &[u8]) -> Result<Config, ImageError> {
        let document = Document::parse("configuration", bytes)?;
        let root = document.root();

        let ids = root.field("rootfs")?.field("diff_ids")?.texts()?;
        let layers: Option<Vec<Digest>> = ids.iter().map(|id| Digest::parse(id)).collect();
        let layers = layers.filter(|layers| layers.len() == self.layers.len());
        let layers = layers.ok_or_else(|| {
            ImageError::Invalid("the image's configuration and manifest list different layers".into())
        })?;

        let config = root.field("config")?;
        let mut entrypoint = config.field("Entrypoint")?.texts()?;
        // `ENTRYPOINT [""]` is how a Dockerfile clears the entrypoint of its base image.
        if entrypoint == [""] {
            entrypoint.clear();
        }

        Ok(Config {
            entrypoint,
            command: config.field("Cmd")?.texts()?,
            environment: config.field("Env")?.texts()?,
            working_dir: config.field("WorkingDir")?.text()?,
            user: config.field("User")?.text()?,
            stop_signal: Some(config.field("StopSignal")?.text()?).filter(|signal| !signal.is_empty()),
            exposed_ports: config.field("ExposedPorts")?.map()?.into_keys().collect(),
            volumes: config.field("Volumes")?.map()?.into_keys().collect(),
            labels: config.field("Labels")?.text_map()?,
            // This is Docker's extension, so an invalid one does not keep containerd from running the image.
            healthcheck: healthcheck(&config.field("Healthcheck")?).unwrap_or_default(),
            layers,
        })
    }
}

fn healthcheck(check: &Value<'_>) -> Result<Option<Healthcheck>, ImageError> {
    if !check.is_set() {
        return Ok(None);
    }

    Ok(Some(Healthcheck {
        test: check.field("Test")?.texts()?,
        interval: check.field("Interval")?.number()?,
        timeout: check.field("Timeout")?.number()?,
        start_period: check.field("StartPeriod")?.number()?,
        start_interval: check.field("StartInterval")?.number()?,
        retries: check.field("Retries")?.number()?,
    }))
}

/// An entry of an image index.
#[derive(Clone, Debug)]
pub struct Choice {
    pub named: BlobRef,
    /// The entry's name annotation.
    pub name: Option<String>,
    /// The entry's architecture. It overrides the one in the configuration, which cross-builds often leave wrong.
    pub architecture: Option<String>,
    pub fit: Fit,
}

/// Returns the index entries that this machine can run, best match first. An entry may be another index.
pub fn choices(bytes: &[u8]) -> Result<Vec<Choice>, ImageError> {
    let document = Document::parse("index", bytes)?;

    let mut choices = Vec::new();
    for entry in document.root().field("manifests")?.list()? {
        let platform = Platform::read(&entry.field("platform")?)?;
        let Some(fit) = platform.fit() else { continue };

        let mut annotations = entry.field("annotations")?.text_map()?;
        let name = annotations.remove("io.containerd.image.name");
        let name = name.or_else(|| annotations.remove("org.opencontainers.image.ref.name"));
        choices.push(Choice { named: named(&entry)?, name, architecture: platform.architecture, fit });
    }

    // The sort is stable, so the first of equally good entries wins.
    choices.sort_by_key(|choice| choice.fit);
    Ok(choices)
}

/// Detects an index by its fields, because the media type is often omitted.
pub fn is_index(bytes: &[u8]) -> bool {
    let Ok(document) = Document::parse("index", bytes) else { return false };
    document.root().field("manifests").is_ok_and(|manifests| manifests.is_set())
}

fn named(descriptor: &Value<'_>) -> Result<BlobRef, ImageError> {
    let text = descriptor.field("digest")?.text()?;
    let Some(digest) = Digest::parse(&text) else {
        // The text may have any length.
        let start: String = text.chars().take(200).collect();
        return Err(ImageError::Invalid(format!("{start:?} is not a SHA-256 digest")));
    };
    Ok(BlobRef { digest, bytes: descriptor.field("size")?.number()? })
}

impl From<Healthcheck> for HealthCheck {
    fn from(check: Healthcheck) -> Self {
        let ms = |nanoseconds: u64| (nanoseconds > 0).then_some(nanoseconds / 1_000_000);
        let test = match check.test.split_first() {
            Some((kind, _)) if kind == "NONE" => Some(HealthTest::Nothing),
            Some((kind, words)) if kind == "CMD" && !words.is_empty() => Some(HealthTest::Command(words.to_vec())),
            Some((kind, [line, ..])) if kind == "CMD-SHELL" => Some(HealthTest::Shell(line.clone())),
            _ => None,
        };
        Self {
            test,
            interval_ms: ms(check.interval),
            timeout_ms: ms(check.timeout),
            retries: u32::try_from(check.retries).ok().filter(|retries| *retries > 0),
            start_period_ms: ms(check.start_period),
            start_interval_ms: ms(check.start_interval),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::platform::architecture;

    fn config(settings: serde_json::Value) -> Config {
        let digest = Digest::of(b"").to_string();
        let blob = json!({"Digest": digest, "SIZE": 1});
        let manifest = Manifest::read(json!({"Config": blob, "Layers": [blob]}).to_string().as_bytes()).unwrap();
        let whole = json!({"Config": settings, "RootFS": {"Diff_IDs": [digest]}});
        manifest.config(whole.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn fields_match_in_any_case_but_the_keys_of_maps_keep_theirs() {
        let config = config(json!({
            "user": "1000", "cmd": ["id"], "workingdir": "/srv", "env": null, "healthcheck": {"test": ["NONE"]},
            "volumes": {"/Data": null}, "labels": {"A": null, "a": "b"},
        }));

        assert_eq!((config.user.as_str(), config.working_dir.as_str()), ("1000", "/srv"));
        assert_eq!(config.command, ["id"]);
        assert_eq!(config.healthcheck.unwrap().test, ["NONE"]);
        assert_eq!(config.volumes, ["/Data"]);
        assert_eq!((config.labels["A"].as_str(), config.labels["a"].as_str()), ("", "b"));
    }

    #[test]
    fn one_empty_word_is_no_entrypoint() {
        assert!(config(json!({"Entrypoint": [""]})).entrypoint.is_empty());
        assert_eq!(config(json!({"Entrypoint": ["run", ""]})).entrypoint, ["run", ""]);
    }

    #[test]
    fn an_entry_without_a_platform_is_the_last_choice() {
        let digest = Digest::of(b"").to_string();
        let entry = |size: u64, os: &str| json!({"digest": digest, "size": size, "platform": {"os": os, "architecture": architecture()}});
        let entries = [json!({"digest": digest, "size": 1}), entry(2, "windows"), entry(3, "linux"), entry(4, "")];
        let index = json!({"Manifests": entries}).to_string();

        assert!(is_index(index.as_bytes()));
        let sizes: Vec<u64> = choices(index.as_bytes()).unwrap().iter().map(|choice| choice.named.bytes).collect();
        assert_eq!(sizes, [3, 4, 1]);
    }

    #[test]
    fn schema_1_is_named_in_the_error() {
        let error = Manifest::read(br#"{"schemaVersion": 1, "fsLayers": []}"#).unwrap_err();
        assert!(error.to_string().contains("schema 1"), "{error}");
    }
}
