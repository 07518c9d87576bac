//! Obtains and inspects the certificates of routes.
