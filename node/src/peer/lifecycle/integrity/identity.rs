//! Verifies `identity.key` and `cluster.cbor`. They need no checksums, because the membership names the key: by the
//! cluster id on the founder, and by a chain of signed admissions on any other machine.

use std::fs;
use std::io;
use std::sync::Arc;

use rialto_node_base::identity::{CLUSTER_FILE, ClusterMembership, Identity, IdentityError, KEY_FILE};
use rialto_node_base::verify::proved;
use rialto_node_driver::store::Store;
use rialto_protocol::base::codec::decode;
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::ledger::index::Admission;
use rialto_protocol::ledger::record::{Kind, Stored};
use rialto_storage::state_file;

use super::{IntegrityError, rejoin_remedy};
use crate::peer::PeerError;
use crate::peer::lifecycle::bootstrap::LEDGER_FILE;
use crate::peer::lifecycle::data_dir::DataDir;
use crate::peer::warnings::{Warnings, warn};

/// Checks that the key and the membership belong together. Corrects one flipped bit in the key, and rebuilds a damaged
/// membership from the ledger.
pub(super) fn check(data_dir: &DataDir, warnings: &Warnings) -> Result<(), PeerError> {
    let membership = match ClusterMembership::load(data_dir.path()) {
        Ok(None) => return Ok(()),
        Ok(membership) => membership.filter(is_sound),
        Err(IdentityError::Unreadable(..)) => None,
        Err(error) => return Err(error.into()),
    };
    let refuse = |file: &str, cause: &str| {
        let remedy = format!(
            "put back a copy of it, or {}; on a cluster's only machine, use `rialtod --restore FILE` instead of --join",
            rejoin_remedy(data_dir)
        );
        Err(IntegrityError::damage(data_dir, file, cause.into(), remedy).into())
    };
    let key_path = data_dir.file(KEY_FILE);
    let key = match fs::read(&key_path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return refuse(KEY_FILE, "is missing"),
        key => key.map_err(|error| IdentityError::Io(key_path.clone(), error))?,
    };
    let Some(me) = peer_of(&key) else { return refuse(KEY_FILE, "is damaged: it is not 32 bytes long") };
    if let Some(membership) = &membership {
        if admits(membership, me) {
            return Ok(());
        }
        let is_original = |key: &[u8]| peer_of(key).is_some_and(|peer| admits(membership, peer));
        if let Some(original) = state_file::correct_one_bit(&key, is_original) {
            state_file::write_plain(&key_path, &original)
                .map_err(|error| IdentityError::Io(key_path.clone(), error))?;
            warn(warnings, format!("{} was damaged; one flipped bit was corrected", key_path.display()));
            return Ok(());
        }
    }
    let records = Store::open_existing(&data_dir.file(LEDGER_FILE)).map(|(_, restored)| restored.records);
    let records = records.unwrap_or_default();
    match (from_ledger(&records, me), membership) {
        (Some(rebuilt), _) => {
            rebuilt.save(data_dir.path())?;
            let path = data_dir.file(CLUSTER_FILE);
            warn(warnings, format!("{} was damaged and was rebuilt from the ledger", path.display()));
            Ok(())
        }
        (None, None) => refuse(CLUSTER_FILE, "is damaged, and the ledger has no admission of this machine's key"),
        (None, Some(_)) => refuse(KEY_FILE, "is damaged: it is not the key that cluster.cbor names"),
    }
}

fn peer_of(key: &[u8]) -> Option<PeerId> {
    Some(Identity::from_secret(key.try_into().ok()?).peer())
}

fn admission(stored: &Stored) -> Option<Admission> {
    decode(stored.record.value.as_deref().filter(|_| stored.record.key.kind == Kind::ADMISSION)?).ok()
}

/// Whether a membership is valid for some key.
fn is_sound(membership: &ClusterMembership) -> bool {
    let is_of_cluster = |stored: &Arc<Stored>| admission(stored).is_some_and(|one| one.cluster == membership.cluster);
    membership.founding.is_some() == membership.chain.is_empty()
        && membership.chain.iter().all(is_of_cluster)
        && proved(&membership.chain)
}

/// Whether a sound membership is that of `peer`.
fn admits(membership: &ClusterMembership, peer: PeerId) -> bool {
    match &membership.founding {
        Some(nonce) => ClusterId::of_founder(&peer, nonce) == membership.cluster,
        None => membership.chain.last().and_then(|last| admission(last)).is_some_and(|last| last.peer == peer),
    }
}

/// Derives a machine's membership from the admissions in a ledger.
fn from_ledger(records: &[Arc<Stored>], me: PeerId) -> Option<ClusterMembership> {
    let admissions: Vec<_> = records.iter().filter_map(|stored| Some((stored, admission(stored)?))).collect();
    let mut chain: Vec<Arc<Stored>> = Vec::new();
    let mut peer = me;
    // Each admission is used at most once, so the search ends.
    let founder = loop {
        let unused = admissions.iter().filter(|(stored, one)| one.peer == peer && !chain.contains(stored));
        let (stored, admission) = unused.min_by_key(|(_, one)| (one.nonce.is_none(), one.at))?;
        chain.insert(0, Arc::clone(stored));
        if admission.nonce.is_some() {
            break admission;
        }
        peer = stored.record.owner;
    };
    let (founding, chain) = if founder.peer == me { (founder.nonce, Vec::new()) } else { (None, chain) };
    let membership = ClusterMembership { cluster: founder.cluster, founding, chain };
    (is_sound(&membership) && admits(&membership, me)).then_some(membership)
}

#[cfg(test)]
mod tests {
    use rialto_protocol::Restored;
    use rialto_protocol::base::codec::encode;
    use rialto_protocol::ledger::record::{Draft, Record, RecordKey, SCHEMA};

    use super::*;

    const SECRETS: [[u8; 32]; 2] = [[1; 32], [2; 32]];

    /// The data directory of the founder (0) or of the machine that it admitted (1).
    fn member(index: usize) -> (tempfile::TempDir, DataDir, ClusterMembership) {
        let founder = Identity::from_secret(SECRETS[0]);
        let mut membership = ClusterMembership::found(&founder.peer()).unwrap();
        let admit = |(seq, secret): (u64, [u8; 32])| {
            let (peer, nonce) = (Identity::from_secret(secret).peer(), membership.founding.filter(|_| seq == 1));
            let value = encode(&Admission { peer, cluster: membership.cluster, invitation: None, nonce, at: seq });
            let key = RecordKey { kind: Kind::ADMISSION, id: peer.hex().into() };
            Arc::new(Record { owner: founder.peer(), key, seq, stamp: 0, schema: SCHEMA, value: Some(value) })
        };
        let draft = Draft { owner: founder.peer(), prev: 0, records: (1..).zip(SECRETS).map(admit).collect() };
        let signature = founder.sign(&draft.to_sign());
        let records = draft.seal(signature).1;
        if index > 0 {
            (membership.founding, membership.chain) = (None, records.clone());
        }
        let data = tempfile::tempdir().unwrap();
        let data_dir = DataDir::take(data.path()).unwrap();
        fs::write(data_dir.file(KEY_FILE), SECRETS[index]).unwrap();
        membership.save(data.path()).unwrap();
        Store::replace(&data_dir.file(LEDGER_FILE), &Restored { records, ..Restored::default() }).unwrap();
        (data, data_dir, membership)
    }

    #[test]
    fn a_flipped_bit_in_the_key_or_the_membership_is_repaired() {
        for (index, secret) in SECRETS.iter().enumerate() {
            let (data, data_dir, membership) = member(index);
            for file in [KEY_FILE, CLUSTER_FILE] {
                let good = fs::read(data_dir.file(file)).unwrap();
                let warnings = Warnings::default();
                for bit in (0..good.len() * 8).step_by(good.len() / 2 + 1) {
                    let mut damaged = good.clone();
                    damaged[bit / 8] ^= 1 << (bit % 8);
                    fs::write(data_dir.file(file), damaged).unwrap();
                    check(&data_dir, &warnings).unwrap();
                    assert_eq!(fs::read(data_dir.file(KEY_FILE)).unwrap(), secret);
                    assert_eq!(ClusterMembership::load(data.path()).unwrap().as_ref(), Some(&membership), "bit {bit}");
                }
                assert!(warnings.lock().unwrap()[0].contains(&format!("{file} was damaged")));
            }
        }
    }

    #[test]
    fn a_lost_key_is_refused_by_name_and_never_replaced() {
        for (index, secret) in SECRETS.iter().enumerate() {
            let (_data, data_dir, _) = member(index);
            let refusal = || check(&data_dir, &Warnings::default()).unwrap_err().to_string();
            for damaged in [&[0; 32][..], &[]] {
                fs::write(data_dir.file(KEY_FILE), damaged).unwrap();
                assert!(refusal().contains("identity.key is damaged") && refusal().contains("--join"), "{}", refusal());
            }
            fs::remove_file(data_dir.file(KEY_FILE)).unwrap();
            assert!(refusal().contains("identity.key is missing"), "{}", refusal());

            fs::write(data_dir.file(KEY_FILE), secret).unwrap();
            [CLUSTER_FILE, LEDGER_FILE].iter().for_each(|file| fs::write(data_dir.file(file), "").unwrap());
            assert!(refusal().contains("cluster.cbor is damaged"), "{}", refusal());
        }
    }
}
