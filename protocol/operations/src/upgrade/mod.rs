//! The upgrade of one machine at a time.
