//! The retention and search of logs.
