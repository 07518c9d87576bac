//! Chooses the records about expired tokens and invitations that a peer deletes.
//!
//! A clock can be wrong in either direction, on all machines at once. If it is ahead, it shows a valid token as expired.
//! If it is behind, an expired token is valid again. So this module selects no record by its age alone.

/// The number of records of each kind that a peer keeps whatever its clock shows.
const KEPT: usize = 5_000;

/// The keys of the records beyond [`KEPT`] that expired before `horizon`, earliest first. Each record comes with its
/// time of expiry.
pub(super) fn surplus<K: Ord>(records: impl Iterator<Item = (u64, K)>, horizon: u64) -> Vec<K> {
    let mut all: Vec<(u64, K)> = records.collect();
    let Some(over) = all.len().checked_sub(KEPT) else { return Vec::new() };
    all.retain(|(expires, _)| *expires < horizon);
    all.sort_unstable();
    all.into_iter().take(over).map(|(_, key)| key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expired_records_beyond_the_limit_are_deleted() {
        let records = |count: usize| (0..count as u64).rev().map(|expires| (expires, expires));
        assert_eq!(surplus(records(KEPT), u64::MAX), [0; 0]);
        assert_eq!(surplus(records(KEPT + 3), u64::MAX), [0, 1, 2]);
        assert_eq!(surplus(records(KEPT + 3), 2), [0, 1]);
    }
}
