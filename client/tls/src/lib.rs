//! TLS configuration and certificate roles, shared by Lockstep nodes and clients.
