//! Multi-node Raft tests: scripted scenarios and randomized runs checked by an oracle.
//!
//! A trace line is `ms from>to message` or `ms node event`. Messages take 0.2 ms and writes 0.1 ms.
//! Regenerate a trace (`UPDATE_EXPECT=1`) only if you can explain every changed line.

mod bootstrap;
mod cluster;
mod election;
mod impostors;
mod member;
mod membership;
mod oracle;
mod quarantine;
mod rebalance;
mod replication;
mod safety;
mod slow_links;
mod trace;
