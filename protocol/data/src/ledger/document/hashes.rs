//! A set of hashes in a sorted vector. Most documents have two changes, and a tree would take six times the memory.

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Hashes(Vec<[u8; 32]>);

impl Hashes {
    pub(super) fn contains(&self, hash: &[u8; 32]) -> bool {
        self.0.binary_search(hash).is_ok()
    }

    pub(super) fn insert(&mut self, hash: [u8; 32]) {
        if let Err(at) = self.0.binary_search(&hash) {
            self.0.reserve_exact(usize::from(self.0.len() < 2));
            self.0.insert(at, hash);
        }
    }

    pub(super) fn remove(&mut self, hash: &[u8; 32]) {
        if let Ok(at) = self.0.binary_search(hash) {
            self.0.remove(at);
        }
    }
}
