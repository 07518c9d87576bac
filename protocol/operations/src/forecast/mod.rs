//! The standing forecast.
