//! Allocation counts of an uncontended acquire and release, from the public API to the socket.

use std::sync::Arc;

use lockstep_client_core::Time;
use tokio::runtime::{Builder, Handle};

use super::NAME;
use super::tcp::Server;
use crate::runtime::host::{self, Connecting, Host};
use crate::{Client, Config};

const PAIRS: u64 = 200;

/// Runs the driver on the measured thread. The clock stands still, so no timer fires.
#[derive(Debug)]
struct InlineHost(Handle);

impl Host for InlineHost {
    fn runtime(&self) -> &Handle {
        &self.0
    }

    fn now(&self) -> Time {
        Time(1)
    }

    fn connect(&self, endpoint: String, credentials: &crate::Credentials) -> Connecting {
        host::system().unwrap().connect(endpoint, credentials)
    }

    fn runs_on_other_thread(&self) -> bool {
        false
    }
}

#[test]
fn acquire_and_release_allocate_a_fixed_number_of_times() {
    let background = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let server = background.block_on(Server::start());
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let client = Client::new(Arc::new(InlineHost(runtime.handle().clone())), Config::new([server.address]));
    let session = runtime.block_on(client.session(NAME)).unwrap();
    let lock = client.lock(NAME);
    let per_pair = |has_guard: bool| {
        let run = || {
            runtime.block_on(async {
                for _ in 0..PAIRS {
                    if has_guard {
                        lock.acquire().await.unwrap().release().await.unwrap();
                    } else {
                        session.acquire(NAME).await.unwrap().release().await.unwrap();
                    }
                }
            });
        };
        run();
        allocation_counter::measure(run).count_total / PAIRS
    };
    // Two copies of the name, the options, the hold's state, and a reply channel and send buffer per request.
    assert_eq!(per_pair(false), 8);
    assert_eq!(per_pair(true), 14);
}
