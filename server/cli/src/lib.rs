//! The subcommands of `lockstep` that need only the client, and the conventions shared by all subcommands.
//!
//! Results go to stdout and diagnostics to stderr. Each kind of failure has its own exit code, so scripts do
//! not need to parse messages.

// `println!` and `eprintln!` panic on write errors. Use `print` and `print_stderr` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod cluster;
mod connection;
pub mod exit;
mod locks;
mod output;
#[cfg(target_os = "linux")]
mod process;
mod security;

use clap::Subcommand;
use lockstep_client::Error;

use self::cluster::{cells, health, init, members, namespace, status, top, transfer_leader, upgrade};
pub use self::connection::{ClusterArgs, CredentialArgs, parse_address, parse_endpoint};
use self::exit::exit_code;
#[cfg(target_os = "linux")]
use self::locks::lock;
use self::locks::{blocked, check, get, history, lease, list, partitions, revoke, sessions, unblock, watch};
pub use self::output::{print, print_stderr};
#[cfg(target_os = "linux")]
pub use self::process::reexec::exit_with_sigint;
#[cfg(target_os = "linux")]
use self::process::{reexec, supervisor};
use self::security::{cert, policy, token};

#[expect(missing_docs, reason = "a doc comment would override the help text on the arguments struct")]
#[derive(Debug, Subcommand)]
pub enum Command {
    #[cfg(target_os = "linux")]
    Lock(lock::LockArgs),
    #[cfg(target_os = "linux")]
    Elect(lock::ElectArgs),
    Lease(lease::LeaseArgs),
    Get(get::GetArgs),
    History(history::HistoryArgs),
    Blocked(blocked::BlockedArgs),
    List(list::ListArgs),
    Partitions(partitions::PartitionsArgs),
    Sessions(sessions::SessionsArgs),
    Revoke(revoke::RevokeArgs),
    ClearDelay(unblock::ClearDelayArgs),
    EndGrace(unblock::EndGraceArgs),
    Check(check::CheckArgs),
    Cert(cert::CertArgs),
    Init(init::InitArgs),
    Status(status::StatusArgs),
    Health(health::HealthArgs),
    Top(top::TopArgs),
    Members(members::MembersArgs),
    Cells(cells::CellsArgs),
    Namespace(namespace::NamespaceArgs),
    Upgrade(upgrade::UpgradeArgs),
    Policy(policy::PolicyArgs),
    Token(token::TokenArgs),
    Whoami(policy::WhoamiArgs),
    TransferLeader(transfer_leader::TransferLeaderArgs),
    Watch(watch::WatchArgs),
    Observe(watch::ObserveArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    Supervise(supervisor::SuperviseArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    ExecUnder(reexec::ExecUnderArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    GiveTerminal(reexec::GiveTerminalArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    Raise(reexec::RaiseArgs),
}

impl Command {
    /// Runs the subcommand and returns its exit code.
    pub fn run(self) -> u8 {
        match self {
            Command::Cert(args) => cert::run(args),
            Command::Init(args) => block_on(init::run(args)),
            Command::Members(args) => block_on(members::run(args)),
            Command::Cells(args) => block_on(cells::run(args)),
            Command::Namespace(args) => block_on(namespace::run(args)),
            Command::Upgrade(args) => block_on(upgrade::run(args)),
            Command::Policy(args) => block_on(policy::run(args)),
            Command::Token(args) => token::run(&args),
            Command::Whoami(args) => block_on(policy::whoami(args)),
            Command::TransferLeader(args) => block_on(transfer_leader::run(args)),
            Command::Watch(args) => block_on(watch::watch(args)),
            Command::Observe(args) => block_on(watch::observe(args)),
            #[cfg(target_os = "linux")]
            Command::Lock(args) => block_on(lock::run(args)),
            #[cfg(target_os = "linux")]
            Command::Elect(args) => block_on(lock::elect(args)),
            Command::Lease(args) => block_on(lease::run(args)),
            Command::ClearDelay(args) => block_on(unblock::clear_delay(args)),
            Command::EndGrace(args) => block_on(unblock::end_grace(args)),
            Command::Get(args) => block_on(get::run(args)),
            Command::History(args) => block_on(history::run(args)),
            Command::Blocked(args) => block_on(blocked::run(args)),
            Command::List(args) => block_on(list::run(args)),
            Command::Partitions(args) => block_on(partitions::run(args)),
            Command::Sessions(args) => block_on(sessions::run(args)),
            Command::Revoke(args) => block_on(revoke::run(args)),
            Command::Check(args) => block_on(check::run(args)),
            Command::Status(args) => block_on(status::run(args)),
            Command::Health(args) => block_on(health::run(args)),
            Command::Top(args) => block_on(top::run(args)),
            #[cfg(target_os = "linux")]
            Command::Supervise(args) => block_on(async { Ok(supervisor::run(args).await) }),
            #[cfg(target_os = "linux")]
            Command::ExecUnder(args) => reexec::exec_under(&args),
            #[cfg(target_os = "linux")]
            Command::GiveTerminal(args) => reexec::give_terminal(&args),
            #[cfg(target_os = "linux")]
            Command::Raise(args) => reexec::raise(&args),
        }
    }
}

/// Runs a subcommand on the main thread. This matters for `PR_SET_PDEATHSIG`, which fires when the spawning
/// thread exits.
pub fn block_on(command: impl Future<Output = Result<u8, Error>>) -> u8 {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_stderr(&format!("cannot start the async runtime ({error}); check the open file limit"));
            return exit::FAILED;
        }
    };
    let code = runtime.block_on(command).unwrap_or_else(|error| {
        print_stderr(&error.to_string());
        exit_code(&error)
    });
    output::flush_stderr();
    code
}
