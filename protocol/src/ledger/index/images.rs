//! Finds the copies of an image's builds in the index, and sums up their size.

use std::collections::BTreeMap;

use super::{Image, LedgerIndex};
use crate::base::ids::PeerId;
use crate::model::app::registry_of;
use crate::model::images::{IMPORT_MARK, digest_of, tag_of};
use crate::model::namespace::{qualify, unqualify};
use crate::model::shipped::is_shipped;

/// One machine's record of an image.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ImageCopy<'a> {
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
    /// The copies of all builds of an image's tag, including those on machines that are down.
    pub(crate) fn copies_of<'a>(
        &'a self,
        namespace: &str,
        image: &str,
    ) -> impl Iterator<Item = ImageCopy<'a>> + use<'a> {
        let tag = qualify(namespace, tag_of(image));
        let (prefix, names) = (tag.clone(), self.images.range(tag.clone()..));
        let names = names.take_while(move |(stored, _)| stored.starts_with(&prefix));
        names.filter(move |(stored, _)| tag_of(stored) == tag).flat_map(|(stored, holders)| {
            let name = unqualify(stored).1;
            holders.iter().map(move |(peer, image)| ImageCopy { name, peer: *peer, image })
        })
    }

    /// A copy of the build that a tag stands for.
    pub(crate) fn newest_build(&self, namespace: &str, image: &str) -> Option<ImageCopy<'_>> {
        let tagged = self.copies_of(namespace, image).filter(ImageCopy::has_tag);
        tagged.max_by_key(|copy| {
            let image: &Image = copy.image;
            (image.at, &image.digest, copy.is_imported())
        })
    }

    /// Like [`Self::newest_build`], if that build was imported.
    pub(crate) fn newest_import(&self, namespace: &str, image: &str) -> Option<ImageCopy<'_>> {
        self.newest_build(namespace, image).filter(ImageCopy::is_imported)
    }

    /// By namespace, the packed size of the imported, built and shipped images on one machine, or else in the cluster.
    /// An image counts once, whatever the number of its names and copies.
    pub(crate) fn image_bytes(&self, machine: Option<&PeerId>) -> BTreeMap<String, u64> {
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
