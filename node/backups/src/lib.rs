//! Snapshots of volumes, and backups to restic repositories.
