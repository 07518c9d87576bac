//! The messages between the copies of a block volume.

use cbor4ii::core::Value;
use rialto_node_mirror::Frame;
use rialto_node_mirror::store::BLOCK;
use rialto_volumes_sim::{Settings, World};

/// Gives a healthy pair of copies one frame. The first byte selects the sender and the payload, and the rest is the head.
pub fn check(bytes: &[u8]) -> bool {
    let Some((choice, head)) = bytes.split_first() else { return false };
    let mut world = World::new(Settings::new(1, 2, None));
    world.has_load = false;
    world.until(10_000, "the creation", World::is_healthy).expect("a new volume becomes healthy");
    let payload = vec![7; usize::from(choice >> 1) * BLOCK as usize / 2];
    // A forged write breaks the simulator's invariants, so only a panic is a finding.
    let frame = Frame { head: head.to_vec(), payload: payload.into() };
    let _ = world.forge(usize::from(choice & 1), &frame).and_then(|()| world.run(300));
    cbor4ii::serde::from_slice::<Value>(head).is_ok()
}

/// One message of each kind, from each side.
pub fn seeds() -> Vec<Vec<u8>> {
    let fixture = include_bytes!("../../../compat/formats/volume-messages-1.cbor");
    let (_, messages): (Value, Vec<Value>) = cbor4ii::serde::from_slice(fixture).expect("the fixture is valid");
    let seed = |choice: u8, message: &Value| cbor4ii::serde::to_vec(vec![choice], message).expect("a value encodes");
    messages.iter().flat_map(|message| [seed(4, message), seed(5, message)]).collect()
}
