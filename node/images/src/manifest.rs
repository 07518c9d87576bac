//! Parses and validates untrusted image manifests, indexes and configurations, in the OCI and Docker formats.

use std::collections::BTreeMap;

use oci_spec::image::{Descriptor, ImageConfiguration, ImageIndex, ImageManifest};
use rialto_data::model::health::{HealthCheck, HealthTest};
use rialto_node_base::json::check_size;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::blob::Digest;
use super::platform::{architecture, rank};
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
        let manifest: ImageManifest = document("manifest", bytes)?;
        let layers = manifest.layers().iter().map(named).collect::<Result<Vec<_>, _>>()?;
        let manifest = Self { config: named(manifest.config())?, layers };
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

    /// Parses and validates the configuration that this manifest refers to.
    pub fn config(&self, bytes: &[u8]) -> Result<Config, ImageError> {
        let image: ImageConfiguration = document("configuration", bytes)?;
        let (wanted, found) = (architecture(), image.architecture().to_string());
        if found != wanted && found != rialto_data::model::shipped::ARCHITECTURE {
            return Err(ImageError::Invalid(format!("the image is built for {found}, but this machine is {wanted}")));
        }
        let ids = image.rootfs().diff_ids().iter();
        let layers: Option<Vec<Digest>> = ids.map(|id| Digest::parse(id)).collect();
        let layers = layers.filter(|layers| layers.len() == self.layers.len());
        let layers = layers.ok_or_else(|| {
            ImageError::Invalid("the image's configuration and manifest list different layers".into())
        })?;
        let config = image.config().clone().unwrap_or_default();
        Ok(Config {
            entrypoint: config.entrypoint().clone().unwrap_or_default(),
            command: config.cmd().clone().unwrap_or_default(),
            environment: config.env().clone().unwrap_or_default(),
            working_dir: config.working_dir().clone().unwrap_or_default(),
            user: config.user().clone().unwrap_or_default(),
            stop_signal: config.stop_signal().clone(),
            exposed_ports: config.exposed_ports().clone().unwrap_or_default(),
            volumes: config.volumes().clone().unwrap_or_default(),
            labels: config.labels().clone().unwrap_or_default().into_iter().collect(),
            healthcheck: healthcheck(bytes),
            layers,
        })
    }
}

/// Parses Docker's health check extension. An invalid one is ignored.
fn healthcheck(bytes: &[u8]) -> Option<Healthcheck> {
    #[derive(Deserialize)]
    struct Whole {
        config: Option<Part>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Part {
        healthcheck: Option<Healthcheck>,
    }
    serde_json::from_slice::<Whole>(bytes).ok()?.config?.healthcheck
}

/// An entry of an image index.
#[derive(Clone, Debug)]
pub struct Choice {
    pub named: BlobRef,
    /// The entry's name annotation.
    pub name: Option<String>,
}

/// Returns the index entries for this machine's platform, best match first. An entry may be another index.
pub fn choices(bytes: &[u8]) -> Result<Vec<Choice>, ImageError> {
    let index: ImageIndex = document("index", bytes)?;
    let rank_of = |descriptor: &Descriptor| match descriptor.platform() {
        None => rank(None),
        Some(platform) => {
            let fits = platform.os().to_string() == "linux" && platform.architecture().to_string() == architecture();
            rank(platform.variant().as_deref()).filter(|_| fits)
        }
    };
    let choice = |descriptor: &Descriptor| {
        let annotated = |key: &str| descriptor.annotations().as_ref()?.get(key).cloned();
        let name = annotated("io.containerd.image.name").or_else(|| annotated("org.opencontainers.image.ref.name"));
        Ok(Choice { named: named(descriptor)?, name })
    };
    let mut fitting: Vec<&Descriptor> = index.manifests().iter().filter(|entry| rank_of(entry).is_some()).collect();
    fitting.sort_by_key(|entry| rank_of(entry));
    fitting.into_iter().map(choice).collect()
}

/// Detects an index by its fields, because the media type is often omitted.
pub fn is_index(bytes: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct Shape {
        manifests: Option<serde::de::IgnoredAny>,
    }
    serde_json::from_slice::<Shape>(bytes).is_ok_and(|shape| shape.manifests.is_some())
}

fn named(descriptor: &Descriptor) -> Result<BlobRef, ImageError> {
    let digest = descriptor.digest().to_string();
    let digest =
        Digest::parse(&digest).ok_or_else(|| ImageError::Invalid(format!("{digest:?} is not a SHA-256 digest")))?;
    Ok(BlobRef { digest, bytes: descriptor.size() })
}

/// Parses one of an image's JSON documents. `what` names it in errors.
pub fn document<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, ImageError> {
    // An error may quote a value of any length.
    let invalid = |error: String| ImageError::Invalid(format!("cannot parse the image's {what}: {error:.500}"));
    check_size(bytes).map_err(|error| invalid(error.to_string()))?;
    serde_json::from_slice(bytes).map_err(|error| invalid(error.to_string()))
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
