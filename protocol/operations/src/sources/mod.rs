//! Apps that follow a Git repository.
