//! One machine's files of the audit log.
