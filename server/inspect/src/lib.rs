//! Queries a cluster's members, and turns their replies into text and JSON.
//!
//! The command line and the dashboard both show these reports. This crate parses no arguments and prints
//! nothing.

pub mod activity;
pub mod answers;
pub mod cluster;
pub mod groups;
pub mod health;
pub mod history;
pub mod json;
pub mod principal;
pub mod status;
pub mod table;
pub mod text;
pub mod timestamp;
pub mod workers;
