use super::*;

const DAY: u64 = 24 * HOUR_MS;

fn cluster(number: u8) -> ClusterId {
    ClusterId::of_founder(&crate::base::ids::PeerId([number; 32]), &[0; 16])
}

/// Each backup is a time in hours, and tags. A digit stands for that cluster, and a letter for that volume.
fn listing(backups: &[(u64, &str)], prefix: &str) -> Vec<(u64, Vec<String>)> {
    let tag = |word: &str| match word.as_bytes() {
        [digit @ b'0'..=b'9'] => format!("{prefix}{}", cluster(digit - b'0').hex()),
        [letter] => VolumeId([*letter; 16]).hex(),
        _ => word.into(),
    };
    backups.iter().map(|(hour, tags)| (hour * HOUR_MS, tags.split(' ').map(tag).collect())).collect()
}

fn listed(listing: &[(u64, Vec<String>)]) -> Vec<Listed<'_>> {
    listing.iter().map(|(at, tags)| Listed::new(*at, tags)).collect()
}

fn original() -> Lineage {
    Lineage { cluster: cluster(1), ancestors: Ancestors::default(), volume: Some(VolumeId([b'a'; 16])) }
}

fn restored(parent: Lineage, number: u8, until_hour: Option<u64>) -> Lineage {
    let ancestors = parent.ancestors.with_parent(parent.cluster, until_hour.map(|hour| hour * HOUR_MS));
    Lineage { cluster: cluster(number), ancestors, volume: Some(VolumeId([b'b'; 16])) }
}

fn latest(lineage: &Lineage, backups: &[(u64, &str)]) -> Option<usize> {
    lineage.latest(&listed(&listing(backups, CLUSTER_PREFIX)))
}

fn expired(lineage: &Lineage, backups: &[(u64, &str)], keep: &str, per_volume: bool, now: u64) -> Vec<usize> {
    lineage.expired(&listed(&listing(backups, CLUSTER_PREFIX)), &keep.parse().unwrap(), per_volume, now)
}

#[test]
fn a_cluster_and_its_trial_restore_each_find_their_own_latest_backup() {
    let copy = restored(original(), 2, None);
    let backups = [(1, "a 1"), (2, "a 1"), (3, "b 2"), (4, "a 1"), (5, "b 2")];
    assert_eq!(latest(&original(), &backups), Some(3));
    assert_eq!(latest(&copy, &backups[..4]), Some(2));
    assert_eq!(latest(&copy, &backups[..2]), Some(1), "it has none of its own yet");
    assert_eq!(latest(&restored(original(), 3, None), &backups), Some(3), "the original is lost after the trial");
    assert_eq!(latest(&restored(copy, 3, None), &backups[..2]), Some(1), "two losses in a row");
    assert_eq!(latest(&original(), &[(1, "a"), (2, "b 2")]), Some(0), "a backup of release 293ea295");
    assert_eq!(latest(&original(), &[(1, "c 7"), (2, "c 7")]), Some(1), "a cluster that was built again by hand");
}

#[test]
fn an_earlier_restore_gets_no_later_data() {
    let earlier = restored(original(), 2, Some(2));
    assert_eq!(latest(&earlier, &[(1, "a"), (2, "a 1"), (3, "a 1")]), Some(1));
    assert_eq!(latest(&earlier, &[(3, "a"), (4, "a 1"), (5, "c 7")]), None);
    assert_eq!(latest(&earlier, &[(1, "a 1"), (9, "b 2")]), Some(1));
    assert_eq!(latest(&restored(earlier, 3, None), &[(1, "a 1"), (3, "a 1")]), Some(0));
}

#[test]
fn the_first_backup_of_a_new_volume_hides_no_older_one() {
    assert_eq!(latest(&original(), &[(1, "c 7"), (2, "a 1 first")]), Some(0));
    assert_eq!(latest(&original(), &[(1, "a 1 first"), (2, "b 2")]), Some(0));
}

#[test]
fn a_cluster_deletes_only_its_own_backups() {
    let backups = [(1, "a"), (2, "a 1"), (3, "b"), (4, "b 2"), (5, "a 1"), (6, "b 2")];
    assert_eq!(expired(&restored(original(), 2, None), &backups, "1", false, 90 * DAY), [2, 3]);
    assert_eq!(expired(&original(), &[(1, "a"), (2, "b 2"), (3, "a 1")], "1", false, DAY), [0]);

    let of_clusters = listing(&[(1, "1"), (2, "2"), (3, "2"), (4, "1")], "");
    assert_eq!(expired_of_cluster(cluster(2), &listed(&of_clusters), &Retention::of_last(1), DAY), [1]);
}

#[test]
fn retention_spares_requested_backups_for_a_week_and_earlier_volumes_on_demand() {
    let backups = [(0, "a 1"), (10, "a 1 requested"), (11, "a 1 requested"), (24, "a 1")];
    assert!(expired(&original(), &backups, "daily=7", false, 7 * DAY).is_empty());
    assert_eq!(expired(&original(), &backups, "daily=7", false, 8 * DAY), [0, 1]);

    let backups = [(1, "c 1"), (2, "c 1"), (3, "a 1"), (9_000, "a 1")];
    assert_eq!(expired(&original(), &backups, "1", true, DAY), [0]);
    assert_eq!(expired(&original(), &backups, "1", false, DAY), [0, 1], "the last one is from a wrong clock");
}

#[test]
fn the_newest_backup_of_a_cluster_is_in_doubt_while_an_older_cluster_ran_beside_it() {
    let rival = |backups: &[(u64, &str)]| rival_of_newest(&listed(&listing(backups, "")));
    assert_eq!(rival(&[(1, "1"), (2, "1"), (3, "2"), (4, "2 requested")]), None, "a real recovery");
    assert_eq!(rival(&[(1, "1"), (2, "2"), (3, "1")]), None, "the original has outlived the trial");
    assert_eq!(rival(&[(1, "1"), (2, "2"), (3, "1"), (4, "2")]), Some(2));
    assert_eq!(rival(&[]), None);
}

#[test]
fn checks_come_daily_and_read_each_part_in_turn() {
    let mut last = Checked::default();
    let mut parts = Vec::new();
    for day in 1..=4 {
        parts.extend(Check::after(last, false, day * DAY).part(3 * PART_BYTES, false));
        last = last.next(day * DAY);
    }
    assert_eq!(parts, [(1, 3), (2, 3), (3, 3), (1, 3)]);
    let soon = |has_trouble| Check::after(last, has_trouble, 4 * DAY + HOUR_MS);
    assert_eq!(soon(false).part(0, false), None);
    assert_eq!(soon(false).part(0, true), Some((1, 1)));
    assert_eq!(soon(true).part(u64::MAX, false), Some((5, PARTS_MAX)));
    assert!(Check::after(last, false, DAY).is_due, "the last check is from a wrong clock");
}
