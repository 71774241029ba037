//! A worker process of the `partitions` profile. Its work does nothing, and stops at once.

use std::time::Duration;

use lockstep_client::{Client, Config};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::NAME;
use super::ledger::Change;
use crate::clock;
use crate::cluster::credentials::credentials;
use crate::console;

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    endpoints: String,
    partitions: u32,
    ttl_ms: u64,
}

/// Reports the end of work, even if it is cancelled.
struct Work {
    index: usize,
}

impl Drop for Work {
    fn drop(&mut self) {
        report(Change::Stopped { index: self.index });
    }
}

/// Works until SIGTERM.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(options: &Options) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let ttl = Duration::from_millis(options.ttl_ms);
    let mut config = Config::from(&options.endpoints);
    config.ttl = ttl;
    config.credentials = credentials();
    let client = Client::connect_lazy(config)?;
    let pool = client.partitions(NAME, options.partitions);
    pool.run_until(terminate.recv(), async |partition| {
        let index = partition.index() as usize;
        report(Change::Started { index, fence: partition.fence()?.0, session: partition.session()?.id.0 });
        let _work = Work { index };
        partition.stop_requested().await;
        Ok(())
    })
    .await
}

fn report(change: Change) {
    console::print(&format!("{}\n", json!([clock::now().0, change]))).expect("the generator is reading");
}
