//! Lets the fuzzer unpack a layer archive without an image store.

use std::path::Path;

use super::ImageError;
use super::unpack::{self, Budget};

/// Unpacks a layer into the new directory `root`, with limits of 1 MiB and 200 entries.
pub fn unpack_small_layer(archive: &[u8], root: &Path) -> Result<(), ImageError> {
    unpack::layer(archive, root, Some(&[]), &Budget::new(1 << 20, 200)).map(drop)
}
