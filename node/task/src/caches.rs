//! Keeps the caches of tasks, in `DATA/executor/caches/NAMESPACE/KEY-IMAGE`, and evicts them.
//!
//! A cache is laid out and locked like a volume, but has no record in the ledger. The time of its file `used` is that
//! of its last known use.
//!
//! # Invariants
//!
//! - A cache has no record and never affects placement. Its machine deletes it only while no task holds its lock.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use rialto_data::base::ids::VolumeId;
use rialto_data::model::TaskSpec;
use rialto_data::model::disk_use::cache_id;
use rialto_data::model::namespace::namespace_fault;

use crate::dir::Image;
use crate::mounts::{Mounted, Source, alone, clear};
use crate::volumes::DATA;

const USED: &str = "used";
/// A directory gets this extension before it is deleted, so that no task finds a part of it.
const GOING: &str = "going";
/// A cache that has not been used for this long is deleted.
const UNUSED_MAX: Duration = Duration::from_secs(7 * 86_400);
/// The number of caches that a namespace keeps on one machine, unless more are in use.
const CACHES_MAX: usize = 16;
/// The time in which the shim of a new task locks its cache.
const START: Duration = Duration::from_secs(5);
/// Keeps a deletion from starting while a task gets its cache.
static CHANGING: Mutex<()> = Mutex::new(());

/// The directory `DATA/executor/caches`.
#[derive(Clone, Debug)]
pub struct Caches(PathBuf);

impl Caches {
    /// Refers to the store in a data directory. It is created with its first cache.
    pub fn at(data: &Path) -> Self {
        Self(data.join("executor/caches"))
    }

    /// The store's directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the mount of a task's cache, if it has one, and creates the cache if necessary.
    pub fn mount(&self, task: &TaskSpec, image: &Image) -> io::Result<Option<Mounted>> {
        let Some(cache) = &task.container.options().cache else { return Ok(None) };
        let image = match image {
            Image::Host => "host",
            Image::Layers(layers) => layers.digest.as_str(),
        };
        let user = task.container.user.as_deref().unwrap_or_default();
        // A task may load code from its cache, so no task with another API role may write there.
        let role = task.api.map(|role| role.to_string()).unwrap_or_default();
        let from = self.make(&task.task.app.namespace, &cache.key, &format!("{image} {role} {user}"))?;
        Ok(Some(Mounted { from, at: cache.path.clone(), read_only: false, fill: false, source: Source::Volume }))
    }

    fn make(&self, namespace: &str, key: &str, variant: &str) -> io::Result<PathBuf> {
        if let Some(fault) = namespace_fault(namespace) {
            return Err(io::Error::other(fault));
        }
        let name = format!("{}-{}", cache_id(key).hex(), &blake3::hash(variant.as_bytes()).to_hex()[..32]);
        let dir = self.0.join(namespace).join(name);
        let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.join(DATA))?;
        // The task may run as any user.
        fs::set_permissions(dir.join(DATA), Permissions::from_mode(0o777))?;
        touch(&dir).map(|()| dir.join(DATA))
    }

    /// The namespaces that have caches here.
    pub fn namespaces(&self) -> BTreeSet<String> {
        entries(&self.0).filter_map(|dir| dir.file_name()?.to_str().map(String::from)).collect()
    }

    /// The content of each of a namespace's caches, with its [`cache_id`].
    pub fn contents(&self, namespace: &str) -> Vec<(VolumeId, PathBuf)> {
        let id = |dir: &Path| VolumeId::from_hex(dir.file_name()?.to_str()?.split_once('-')?.0);
        self.oldest_first(namespace).into_iter().filter_map(|(_, dir)| Some((id(&dir)?, dir.join(DATA)))).collect()
    }

    /// Deletes the caches that are too old or too many, and the least recently used ones while the disk `is_short`.
    pub fn sweep(&self, is_short: impl Fn() -> bool) -> io::Result<()> {
        let mut kept = Vec::new();
        for namespace in self.namespaces() {
            let place = self.0.join(&namespace);
            entries(&place).filter(|dir| dir.extension().is_some()).try_for_each(|dir| clear(&dir))?;
            let all = self.oldest_first(&namespace);
            let mut left = all.len();
            for (idle, dir) in all {
                if alone(&dir)?.is_none() {
                    touch(&dir)?;
                } else if (idle > UNUSED_MAX || left > CACHES_MAX) && delete(&dir)? {
                    left -= 1;
                } else {
                    kept.push((idle, dir));
                }
            }
            let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
            // This fails unless the namespace has no cache left.
            let _ = fs::remove_dir(place);
        }
        kept.sort();
        kept.iter().rev().take_while(|_| is_short()).try_for_each(|(_, dir)| delete(dir).map(drop))
    }

    /// Deletes the namespace's least recently used cache that no task uses. Returns whether there was one.
    pub fn evict_one(&self, namespace: &str) -> bool {
        self.oldest_first(namespace).iter().any(|(_, dir)| delete(dir).unwrap_or(false))
    }

    /// Whether a task has just got one of the namespace's caches, which therefore cannot be evicted yet.
    pub fn has_new_user(&self, namespace: &str) -> bool {
        self.oldest_first(namespace).last().is_some_and(|(idle, _)| *idle < START)
    }

    /// The directories of a namespace's caches, each with the time since its last use.
    fn oldest_first(&self, namespace: &str) -> Vec<(Duration, PathBuf)> {
        let all = entries(&self.0.join(namespace)).filter(|dir| dir.extension().is_none());
        let mut all: Vec<_> = all.map(|dir| (idle_time(&dir), dir)).collect();
        all.sort_by(|one, other| other.cmp(one));
        all
    }
}

/// Deletes a cache unless a task uses it or is about to. Returns whether it did.
fn delete(dir: &Path) -> io::Result<bool> {
    let going = dir.with_extension(GOING);
    clear(&going)?;
    {
        let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(_held) = alone(dir)?.filter(|_| idle_time(dir) >= START) else { return Ok(false) };
        fs::rename(dir, &going)?;
    }
    clear(&going).map(|()| true)
}

fn touch(dir: &Path) -> io::Result<()> {
    File::create(dir.join(USED))?.set_modified(SystemTime::now())
}

/// The time since a cache's last use. A time in the future, after the clock was set back, counts like a past one.
fn idle_time(dir: &Path) -> Duration {
    let used = fs::metadata(dir.join(USED)).and_then(|found| found.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
    used.elapsed().unwrap_or_else(|ahead| ahead.duration())
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use rialto_data::model::access::Role;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Creates a cache of the namespace `team` whose last use was `idle` ago, and returns its directory.
    fn used(caches: &Caches, key: &str, idle: Duration) -> PathBuf {
        let dir = caches.make("team", key, "image").unwrap().parent().unwrap().to_owned();
        File::create(dir.join(USED)).unwrap().set_modified(SystemTime::now() - idle).unwrap();
        dir
    }

    #[test]
    fn a_cache_belongs_to_one_namespace_key_and_image() {
        let data = tempfile::tempdir().unwrap();
        let caches = Caches::at(data.path());
        fs::write(caches.make("team", "a/../b", "one").unwrap().join("file"), "1").unwrap();
        let has_file = |namespace, key, image| caches.make(namespace, key, image).unwrap().join("file").exists();
        assert!(has_file("team", "a/../b", "one"));
        assert!(
            !has_file("other", "a/../b", "one") && !has_file("team", "b", "one") && !has_file("team", "a/../b", "two")
        );
        assert!(caches.make("..", "a", "one").is_err());
        assert_eq!(caches.contents("other")[0].0, cache_id("a/../b"));
    }

    #[test]
    fn tasks_with_different_api_roles_share_no_cache() {
        let data = tempfile::tempdir().unwrap();
        let mut task = TaskSpec::default();
        task.task.app.namespace = "team".into();
        let mut options = task.container.options().clone();
        options.cache.get_or_insert_default().key = "key".into();
        task.container.set_options(options);
        let of = |api| {
            let task = TaskSpec { api, ..task.clone() };
            Caches::at(data.path()).mount(&task, &Image::Host).unwrap().unwrap().from
        };
        let roles = [None, Some(Role::Deployer), Some(Role::Admin), Some(Role::Admin)];
        assert_eq!(BTreeSet::from(roles.map(of)).len(), 3);
    }

    #[test]
    fn only_unused_caches_are_evicted_and_the_oldest_first() {
        let data = tempfile::tempdir().unwrap();
        let caches = Caches::at(data.path());
        let (busy, expired) = (used(&caches, "busy", 2 * UNUSED_MAX), used(&caches, "expired", UNUSED_MAX + HOUR));
        let user = alone(&busy).unwrap();
        let others: Vec<PathBuf> = (1..=CACHES_MAX as u32).map(|n| used(&caches, &n.to_string(), HOUR * n)).collect();
        let left = || others.iter().take_while(|dir| dir.exists()).count();
        let interrupted = expired.with_file_name("a-b").with_extension(GOING);
        fs::create_dir(&interrupted).unwrap();
        caches.sweep(|| false).unwrap();
        assert!(busy.exists() && !expired.exists() && !interrupted.exists());
        assert_eq!(left(), CACHES_MAX - 1);
        assert!(caches.evict_one("team") && !caches.evict_one("other"));
        assert_eq!(left(), CACHES_MAX - 2);
        caches.sweep(|| left() > 3).unwrap();
        assert_eq!(left(), 3);
        caches.sweep(|| true).unwrap();
        assert!(left() == 0 && busy.exists() && !caches.evict_one("team"));
        drop(user);
        used(&caches, "busy", 2 * UNUSED_MAX);
        caches.sweep(|| false).unwrap();
        assert!(caches.namespaces().is_empty());
    }
}
