//! Runs the real restic on repositories in a temporary directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use rialto_data::model::protection::Retention;

use super::*;

fn has_restic() -> bool {
    let is_installed = Command::new("restic").arg("version").output().is_ok();
    if !is_installed {
        rialto_test_support::skip("restic is not installed");
    }
    is_installed
}

async fn open(repository: &Path, password: &str) -> Restic {
    let repository = Target::parse(repository.to_str().unwrap()).unwrap();
    Restic::new(Arc::new(OnHost::default()), &repository, &Credentials::default().with_password(password))
        .await
        .unwrap()
}

async fn read(restic: &Restic, backup: &Backup, path: &str) -> Vec<u8> {
    let (mut download, mut all) = (restic.download(backup, path).await.unwrap(), Vec::new());
    while let Some(bytes) = download.next().await.unwrap() {
        all.extend(bytes);
    }
    all
}

async fn store(restic: &Restic, tag: &str, text: &str) -> Saved {
    let mut upload = restic.upload("dump", tag).await.unwrap();
    upload.write(text.into()).await.unwrap();
    upload.finish().await.unwrap()
}

#[tokio::test]
async fn only_complete_streams_are_stored_and_retention_spares_other_tags() {
    if !has_restic() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let restic = open(dir.path(), "right").await;
    assert_eq!(restic.list().await.unwrap_err().cause, Cause::NoRepository);
    restic.prepare().await.unwrap();
    assert_eq!(open(dir.path(), "wrong").await.prepare().await.unwrap_err().cause, Cause::WrongPassword);
    let refused = open(dir.path(), "wrong").await;
    let mut upload = refused.upload("dump", "new").await.unwrap();
    let stored = async {
        upload.write(b"0".to_vec()).await?;
        upload.finish().await
    };
    assert_eq!(stored.await.unwrap_err().cause, Cause::WrongPassword);

    let old = store(&restic, "old", "1").await;
    let mut abandoned = restic.upload("dump", "new").await.unwrap();
    abandoned.write(b"half".to_vec()).await.unwrap();
    drop(abandoned);
    store(&restic, "new", "2").await;
    let new = store(&restic, "new", "3").await;
    assert_eq!(restic.list().await.unwrap().len(), 3);

    let mut keep = Retention::default();
    keep.last = 1;
    restic.forget(&keep, true).await.unwrap();
    let left = restic.list().await.unwrap();
    assert_eq!(left.iter().map(Backup::short_id).collect::<Vec<_>>(), [old.id, new.id]);
    assert_eq!(read(&restic, &left[1], "/dump").await, b"3");
}

#[tokio::test]
async fn a_backup_of_files_becomes_the_archive_of_a_volume() {
    if !has_restic() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (data, restored) = (dir.path().join("data"), dir.path().join("restored"));
    // These names need the plain header, its prefix field, and an extension.
    let names = ["data".to_string(), format!("{0}/{0}", "p".repeat(80)), "é".repeat(110)];
    for name in &names {
        fs::create_dir_all(data.join(name).parent().unwrap()).unwrap();
        fs::write(data.join(name), name).unwrap();
    }
    fs::set_permissions(&data, fs::Permissions::from_mode(0o710)).unwrap();
    let restic = open(&dir.path().join("repository"), "right").await;
    restic.prepare().await.unwrap();
    // A relative path puts `data` at the top of the backup, as `/data` does in a task.
    let script = ["sh", "-c", r#"cd "$0" && exec "$@""#, dir.path().to_str().unwrap()];
    let (mut running, _) = restic.start_in(&script, &["backup", "--host", HOST, "data"], Patience::Long).await.unwrap();
    while running.output().await.unwrap().is_some() {}

    let dumped = read(&restic, &restic.list().await.unwrap()[0], "/").await;
    let listed = restic.contents(&restic.list().await.unwrap()[0]).await.unwrap();
    let mut archive = VolumeArchive::default();
    // Its first header is that of the directory `data`.
    let mut rewritten = archive.push(&dumped[..512]).unwrap();
    assert_eq!(archive.verify(listed).unwrap_err().cause, Cause::Damaged);
    rewritten.extend(archive.push(&dumped[512..]).unwrap());
    archive.verify(listed).unwrap();
    fs::write(dir.path().join("a.tar"), rewritten).unwrap();
    fs::create_dir(&restored).unwrap();
    assert!(Command::new("tar").args(["-xpf", "../a.tar"]).current_dir(&restored).status().unwrap().success());
    for name in &names {
        assert_eq!(&fs::read_to_string(restored.join(name)).unwrap(), name);
    }
    assert_eq!(fs::metadata(&restored).unwrap().mode() & 0o777, 0o710);
}

#[tokio::test]
async fn a_listing_reports_the_backup_that_restic_skips_and_a_check_finds_it() {
    if !has_restic() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let restic = open(dir.path(), "right").await;
    assert_eq!(restic.open().await.unwrap_err().cause, Cause::NoRepository);
    restic.prepare().await.unwrap();
    store(&restic, "a,b", "1").await;
    let inventory = restic.inventory().await.unwrap();
    assert_eq!((&inventory.backups[0].tags, inventory.gap), (&words(&["a", "b"]), None));

    fs::write(dir.path().join("snapshots").join(&inventory.backups[0].id), [7; 300]).unwrap();
    let inventory = restic.inventory().await.unwrap();
    assert!(inventory.backups.is_empty() && inventory.gap.is_some(), "{inventory:?}");
    assert_eq!(restic.check(1, 1).await.unwrap_err().cause, Cause::Damaged);
}

#[tokio::test]
async fn a_new_key_opens_the_repository_and_a_removed_one_does_not() {
    if !has_restic() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let old = open(dir.path(), "old").await;
    old.prepare().await.unwrap();

    let new = old.with_password("new $word");
    assert_eq!(new.key().await, Ok(None));
    old.add_key("new $word").await.unwrap();
    new.remove_key(&old.key().await.unwrap().unwrap()).await.unwrap();
    assert_eq!(old.key().await, Ok(None));
    new.probe().await.unwrap();
}
