//! One copy's store on the simulated disk.

mod crashes;
mod resync;
mod rules;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};
use rialto_node_mirror::store::{self, BLOCK, Bug, Layout};
use rialto_volumes_sim::disk::{SECTOR, SimDisk};

type Store = store::Store<SimDisk>;

const LAYOUT: Layout = Layout::SMALL;
/// Its last chunk and its last region are partial.
const SIZE: u64 = 15 * BLOCK;

fn create(bug: Option<Bug>) -> (Store, SimDisk) {
    let disk = SimDisk::new();
    (Store::create(disk.clone(), LAYOUT, SIZE, b"", bug).unwrap(), disk)
}

fn filled(byte: u8, blocks: u64) -> Vec<u8> {
    vec![byte; (blocks * BLOCK) as usize]
}

/// The first byte of each sector of the image or a snapshot. Tests fill whole sectors with one byte.
fn sectors(store: &Store, snapshot: Option<u64>) -> store::Result<Vec<u8>> {
    let size = store.snapshots().iter().find(|one| Some(one.id) == snapshot).map_or(store.size(), |one| one.size);
    let mut data = vec![0xee; size as usize];
    match snapshot {
        Some(id) => store.read_snapshot(id, 0, &mut data)?,
        None => store.read(0, &mut data)?,
    }
    assert!(data.chunks(SECTOR).all(|sector| sector == [sector[0]; SECTOR]), "a read returned damaged data");
    Ok(data.into_iter().step_by(SECTOR).collect())
}

/// The content of the snapshots and the image.
fn views(store: &Store) -> Vec<(Option<u64>, Vec<u8>)> {
    let ids = store.snapshots().into_iter().map(|one| Some(one.id)).chain([None]);
    ids.map(|id| (id, sectors(store, id).unwrap())).collect()
}

struct Random(ChaCha8Rng);

impl Random {
    fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound
    }

    /// The offset and the length of up to five blocks.
    fn range(&mut self, size: u64) -> (u64, u64) {
        let offset = self.below(size / BLOCK) * BLOCK;
        (offset, ((1 + self.below(5)) * BLOCK).min(size - offset))
    }
}
