//! Names the directories of unpacked layers.
//!
//! A layer is *dependent* if it omits a parent directory or has a hard link to a lower layer, because it then takes
//! metadata or content from the layers below. Only images with the same lower layers share a dependent layer. Any other
//! layer is shared by all images that have it.

use rialto_data::model::shipped::is_shipped;

use super::Images;
use super::blob::Digest;
use super::layer_records::Record;
use super::manifest::{Config, Manifest};

/// A layer of an image.
#[derive(Clone)]
pub(super) struct ImageLayer {
    pub blob: Digest,
    /// The diff ID that the image's configuration claims.
    pub id: Digest,
    /// Whether omitted directories take their metadata from below. Shipped content is merged without overlayfs and
    /// needs none of that, so its versions share their unchanged layers.
    inherits: bool,
    names: Names,
}

/// The names that a layer's directory can have. Each is half of a digest, which is still unique.
#[derive(Clone)]
struct Names {
    /// From the diff ID. Layout 1 also used it for layers that omit a parent directory.
    own: String,
    /// From the chain ID. Only layout 1 used it, for layers with hard links to lower layers.
    linked: String,
    /// From a hash of the chain ID. The chain ID itself would not do: for the lowest layer, it equals the diff ID.
    dependent: String,
}

impl ImageLayer {
    /// Returns the layers of the image `name`, lowest first.
    pub fn all(name: &str, manifest: &Manifest, config: &Config) -> Vec<Self> {
        let inherits = !is_shipped(name);
        let layers = manifest.layers.iter().zip(&config.layers).zip(Names::all(&config.layers));
        layers.map(|((blob, id), names)| Self { blob: blob.digest.clone(), id: id.clone(), inherits, names }).collect()
    }

    /// Returns the name of the layer's directory, given the record of its blob.
    pub fn name(&self, record: &Record) -> &str {
        if self.is_dependent(record) { &self.names.dependent } else { &self.names.own }
    }

    /// Returns the name that the directory has unless the layer is dependent.
    pub fn own_name(&self) -> &str {
        &self.names.own
    }

    pub fn is_dependent(&self, record: &Record) -> bool {
        record.has_lower_links || (self.inherits && record.has_implied_dirs)
    }
}

impl Names {
    fn all(ids: &[Digest]) -> Vec<Self> {
        let half = |digest: &Digest| digest.hex()[..32].to_owned();
        let mut all = Vec::new();
        let mut below: Option<Digest> = None;
        for id in ids {
            let chain = match below {
                Some(below) => Digest::of(format!("{below} {id}").as_bytes()),
                None => id.clone(),
            };
            let dependent = Digest::of(format!("layout 2 {chain}").as_bytes());
            all.push(Self { own: half(id), linked: half(&chain), dependent: half(&dependent) });
            below = Some(chain);
        }
        all
    }
}

impl Images {
    /// Returns the directory names of an image's layers, lowest first, if each layer is verified and finalized.
    pub(super) fn verified_names(&self, layers: &[ImageLayer]) -> Option<Vec<String>> {
        layers.iter().map(|layer| self.unpacked_name(layer).filter(|name| self.has_layer(name))).collect()
    }

    /// Returns the name of a layer's directory, if that exists and the layer's blob is known to unpack to it.
    pub(super) fn unpacked_name(&self, layer: &ImageLayer) -> Option<String> {
        let record = self.record(&layer.blob).filter(|record| record.confirms(&layer.id))?;
        let name = layer.name(&record);
        self.has_dir(name).then(|| name.to_owned())
    }

    /// Returns the name of the directory that holds each layer in either layout, lowest first. The names follow from
    /// the claimed diff IDs, which must be checked before a task uses them.
    pub(super) fn layer_names(&self, ids: &[Digest]) -> Vec<String> {
        // A conversion that failed leaves unfinished directories. They must not hide those of layout 1.
        let choose = |names: Names| {
            if self.has_layer(&names.dependent) { names.dependent } else { self.name_in_layout_1(names) }
        };
        Names::all(ids).into_iter().map(choose).collect()
    }

    /// Returns the directories that a named image keeps. It gives up those of layout 1 once it is converted.
    pub(super) fn names_to_keep(&self, name: &str, manifest: &Manifest) -> Vec<String> {
        let Ok(config) = self.config_of(manifest) else { return Vec::new() };
        let verified = self.verified_names(&ImageLayer::all(name, manifest, &config));
        verified.unwrap_or_else(|| possible_names(&config.layers))
    }

    fn name_in_layout_1(&self, names: Names) -> String {
        if self.has_dir(&names.linked) { names.linked } else { names.own }
    }

    pub(super) fn has_dir(&self, name: &str) -> bool {
        self.path("layers").join(name).is_dir()
    }
}

/// Returns every name that a directory of these layers can have.
pub(super) fn possible_names(ids: &[Digest]) -> Vec<String> {
    Names::all(ids).into_iter().flat_map(|names| [names.own, names.linked, names.dependent]).collect()
}
