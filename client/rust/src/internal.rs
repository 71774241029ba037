//! The parts that Lockstep's own programs share with the client. They are not a stable API.

pub use lockstep_client_core::partition::MemberValue;

pub use crate::api::closing::Closing;
pub use crate::api::config::{cluster_id_from_env, is_endpoint};
pub use crate::driver::handle::CloseMode;
pub use crate::error::{abbreviate, describe_obstacle, format_label, format_left};
pub use crate::runtime::host::{Connecting, Host, Transport, current_host};
pub use crate::runtime::socket::{SocketEvent, Sockets};
pub use crate::runtime::text_file::read_text;
pub use crate::runtime::{foreign, log};
