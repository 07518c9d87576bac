//! Corrects the platform in the configuration of an imported image.
//!
//! The store keeps no index of an import. Copies, backups and saved archives therefore have only the configuration to
//! tell which machines can run the image.

use serde_json::{Map, Value, json};

use super::ImageError;
use super::blob::Digest;
use super::go_json::{Document, is_key_of};

/// The documents of a corrected image. Its layers are unchanged.
pub struct Relabelled {
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
}

/// Sets an image's platform to Linux on `architecture`.
pub fn relabel(manifest: &[u8], config: &[u8], architecture: &str) -> Result<Relabelled, ImageError> {
    // This also bounds the memory that `with_field` needs.
    Document::parse("configuration", config)?;
    let document = Document::parse("manifest", manifest)?;
    let media_type = document.root().field("config")?.field("mediaType")?.text()?;

    let config = with_field(config, "os", json!("linux"))?;
    let config = with_field(&config, "architecture", json!(architecture))?;

    let descriptor = json!({"mediaType": media_type, "digest": Digest::of(&config).to_string(), "size": config.len()});
    Ok(Relabelled { manifest: with_field(manifest, "config", descriptor)?, config })
}

/// Replaces a field of a JSON object, in all its spellings.
fn with_field(object: &[u8], name: &str, value: Value) -> Result<Vec<u8>, ImageError> {
    let mut fields: Map<String, Value> = serde_json::from_slice(object)
        .map_err(|error| ImageError::Invalid(format!("cannot correct the image's architecture: {error}")))?;

    fields.retain(|key, _| !is_key_of(key, name));
    fields.insert(name.to_owned(), value);
    Ok(Value::Object(fields).to_string().into_bytes())
}
