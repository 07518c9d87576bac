//! Reads, awaits and cancels the runs of an app's jobs.
