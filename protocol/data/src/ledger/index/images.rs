//! Finds images and the copies of their builds in the index, and sums up their size.

use std::collections::BTreeMap;

use super::{Image, LedgerIndex};
use crate::base::ids::PeerId;
use crate::model::app::registry_of;
use crate::model::images::{IMPORT_MARK, digest_of, tag_of};
use crate::model::namespace::{qualify, unqualify};
use crate::model::shipped::is_shipped;

/// One machine's record of an image.
#[derive(Clone, Copy, Debug)]
pub struct ImageCopy<'a> {
    /// The name on that machine, without the namespace.
    pub name: &'a str,
    pub peer: PeerId,
    pub image: &'a Image,
}

impl ImageCopy<'_> {
    /// Whether the machine stores the image under its tag, and not as `TAG@DIGEST`.
    pub fn has_tag(&self) -> bool {
        digest_of(self.name).is_none()
    }

    /// Whether the image may exist nowhere outside the cluster. Peers of protocol 3 do not mark their imports, so a
    /// short name that a user brought counts too.
    pub fn is_imported(&self) -> bool {
        self.image.layers.last() == Some(&IMPORT_MARK)
            || is_shipped(self.name)
            || (self.image.at > 0 && registry_of(self.name).is_none())
    }
}

impl LedgerIndex {
    /// When a user last imported this digest under this name, or 0 if unknown.
    pub fn brought(&self, name: &str, digest: &str) -> u64 {
        let held = self.images.get(name).into_iter().flat_map(BTreeMap::values);
        held.filter(|image| image.digest == digest).map(|image| image.at).max().unwrap_or(0)
    }

    /// Resolves an image name to the most recently imported image.
    pub fn image(&self, image: &str) -> Option<&Image> {
        self.images.get(self.image_name(image)?)?.values().max_by_key(|held| (held.at, &held.digest))
    }

    /// Whether an image name is unambiguous: all machines have the same digest, or a user imported one explicitly.
    pub fn is_clear(&self, image: &str) -> bool {
        let Some(meant) = self.image(image) else { return false };
        let all = self.image_name(image).and_then(|name| self.images.get(name));
        meant.at > 0 || all.into_iter().flat_map(BTreeMap::values).all(|held| held.digest == meant.digest)
    }

    /// The name under which machines have an image. `web` and `web:latest` are equivalent.
    pub fn image_name<'a>(&'a self, image: &'a str) -> Option<&'a str> {
        let bare = image.strip_suffix(":latest").unwrap_or(image);
        [image, bare].into_iter().find(|name| self.images.contains_key(*name)).or_else(|| {
            let tagged = format!("{image}:latest");
            self.images.get_key_value(&tagged).map(|(name, _)| name.as_str())
        })
    }

    /// The stored name of a namespace's image, and the machines that have it.
    #[doc(hidden)]
    pub fn stored_image(&self, namespace: &str, image: &str) -> Option<(&str, &BTreeMap<PeerId, Image>)> {
        let (name, holders) = self.images.get_key_value(self.image_name(&qualify(namespace, image))?)?;
        Some((name, holders))
    }

    /// The images of a namespace by name, with the machines that have them.
    #[doc(hidden)]
    pub fn images_in(&self, namespace: &str) -> impl Iterator<Item = (&str, &BTreeMap<PeerId, Image>)> {
        let all = self.images.iter().map(|(stored, holders)| (unqualify(stored), holders));
        all.filter(move |((owner, _), _)| *owner == namespace).map(|((_, name), holders)| (name, holders))
    }

    /// The copies of all builds of an image's tag, including those on machines that are down.
    #[doc(hidden)]
    pub fn copies_of<'a>(&'a self, namespace: &str, image: &str) -> impl Iterator<Item = ImageCopy<'a>> + use<'a> {
        let tag = qualify(namespace, tag_of(image));
        let (prefix, names) = (tag.clone(), self.images.range(tag.clone()..));
        let names = names.take_while(move |(stored, _)| stored.starts_with(&prefix));
        names.filter(move |(stored, _)| tag_of(stored) == tag).flat_map(|(stored, holders)| {
            let name = unqualify(stored).1;
            holders.iter().map(move |(peer, image)| ImageCopy { name, peer: *peer, image })
        })
    }

    /// A copy of the build that a tag stands for.
    #[doc(hidden)]
    pub fn newest_build(&self, namespace: &str, image: &str) -> Option<ImageCopy<'_>> {
        let tagged = self.copies_of(namespace, image).filter(ImageCopy::has_tag);
        tagged.max_by_key(|copy| {
            let image: &Image = copy.image;
            (image.at, &image.digest, copy.is_imported())
        })
    }

    /// Like [`Self::newest_build`], if that build was imported.
    #[doc(hidden)]
    pub fn newest_import(&self, namespace: &str, image: &str) -> Option<ImageCopy<'_>> {
        self.newest_build(namespace, image).filter(ImageCopy::is_imported)
    }

    /// By namespace, the packed size of the imported, built and shipped images on one machine, or else in the cluster.
    /// An image counts once, whatever the number of its names and copies.
    #[doc(hidden)]
    pub fn image_bytes(&self, machine: Option<&PeerId>) -> BTreeMap<String, u64> {
        let mut sizes: BTreeMap<(&str, &str), u64> = BTreeMap::new();
        for (stored, holders) in &self.images {
            let (namespace, name) = unqualify(stored);
            let copies = holders.iter().map(|(peer, image)| ImageCopy { name, peer: *peer, image });
            // A machine that fetched an image for a task does not mark it.
            let imported: Vec<&str> =
                copies.clone().filter(ImageCopy::is_imported).map(|copy| copy.image.digest.as_str()).collect();
            for copy in copies.filter(|copy| machine.is_none_or(|only| *only == copy.peer)) {
                if imported.contains(&copy.image.digest.as_str()) {
                    sizes.insert((namespace, copy.image.digest.as_str()), copy.image.bytes);
                }
            }
        }
        let mut sums: BTreeMap<String, u64> = BTreeMap::new();
        for ((namespace, _), bytes) in sizes {
            let sum = sums.entry(namespace.into()).or_default();
            *sum = sum.saturating_add(bytes);
        }
        sums
    }
}
