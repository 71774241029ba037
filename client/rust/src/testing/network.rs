//! In-memory connections and timers for the test replica.
//!
//! The replica and its clients share the runtime's clock. Tasks exit once the cell and all clients are
//! dropped.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use lockstep_client_core::Time;
use lockstep_client_core::testing::replica::{ConnectionId, Output, Replica};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::CLIENT_FRAME_BYTES_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::runtime::Handle;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, Sleep};

use crate::runtime::host::{Connecting, Host, Transport};

/// Buffer size of each direction of a connection.
const PIPE_BYTES: usize = 64 * 1024;

#[derive(Debug)]
pub(super) struct Network {
    runtime: Handle,
    origin: Instant,
    replica: Mutex<Replica>,
    clients: AtomicU64,
    /// Notified when the replica applies an entry.
    changed: Notify,
    /// Notified when the replica's next tick moves earlier.
    rescheduled: Arc<Notify>,
}

impl Network {
    pub(super) fn start(runtime: Handle) -> Arc<Network> {
        let _entered = runtime.enter();
        let network = Arc::new(Network {
            runtime: runtime.clone(),
            origin: Instant::now(),
            replica: Mutex::new(Replica::serving()),
            clients: AtomicU64::new(0),
            changed: Notify::new(),
            rescheduled: Arc::default(),
        });
        runtime.spawn(tick(Arc::downgrade(&network), Arc::clone(&network.rescheduled)));
        network
    }

    /// Returns the next client number, starting at 1.
    pub(super) fn next_client(&self) -> u64 {
        self.clients.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn host_of(self: &Arc<Self>, client_id: &str) -> Arc<dyn Host> {
        Arc::new(TestHost { network: Arc::clone(self), client_id: client_id.to_owned() })
    }

    /// Advances the replica's clock and runs `action` on it.
    pub(super) fn with<T>(&self, action: impl FnOnce(&mut Replica) -> T) -> T {
        let mut replica = self.replica.lock().unwrap_or_else(PoisonError::into_inner);
        replica.set_elapsed(self.elapsed_ns());
        let applied = replica.applied();
        let next_tick = replica.until_next_tick();
        let output = action(&mut replica);
        if replica.applied() > applied {
            self.changed.notify_waiters();
        }
        if replica.until_next_tick() < next_tick {
            self.rescheduled.notify_one();
        }
        output
    }

    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(super) fn sleep(&self, duration: Duration) -> Sleep {
        let _entered = self.runtime.enter();
        tokio::time::sleep(duration)
    }

    fn elapsed_ns(&self) -> u64 {
        let _entered = self.runtime.enter();
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Serves one connection until either side closes it.
    async fn serve(
        &self,
        id: ConnectionId,
        pipe: DuplexStream,
        mut outputs: mpsc::UnboundedReceiver<Output>,
    ) {
        let (mut reader, mut writer) = tokio::io::split(pipe);
        let reading = async {
            let mut assembler = Assembler::default();
            let mut buffer = vec![0; PIPE_BYTES];
            while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                let mut bytes = &buffer[..count];
                while let Some(frame) =
                    assembler.next(&mut bytes, CLIENT_FRAME_BYTES_MAX).expect("client sends valid frames")
                {
                    self.with(|replica| replica.on_frame(id, &frame));
                }
            }
        };
        let writing = async {
            while let Some(output) = outputs.recv().await {
                match output {
                    // The read half detects disconnects.
                    Output::Frame(bytes) => drop(writer.write_all(&bytes).await),
                    Output::AwaitWritable => self.with(|replica| replica.on_writable(id)),
                }
            }
        };
        tokio::select! {
            biased;
            () = reading => {}
            () = writing => {}
        }
        self.with(|replica| replica.disconnect(id));
    }
}

async fn tick(network: Weak<Network>, rescheduled: Arc<Notify>) {
    while let Some(next_tick) = network.upgrade().map(|network| network.with(Replica::on_tick)) {
        let _ = tokio::time::timeout(next_tick, rescheduled.notified()).await;
    }
}

/// The environment of one test client.
#[derive(Debug)]
struct TestHost {
    network: Arc<Network>,
    client_id: String,
}

impl Host for TestHost {
    fn runtime(&self) -> &Handle {
        &self.network.runtime
    }

    fn now(&self) -> Time {
        Time(self.network.elapsed_ns())
    }

    fn connect(&self, _endpoint: String, _: &crate::Credentials) -> Connecting {
        let network = Arc::clone(&self.network);
        let client_id = self.client_id.clone();
        Box::pin(async move {
            let (sender, outputs) = mpsc::unbounded_channel();
            let send = move |output| drop(sender.send(output));
            let accepted = network.with(|replica| replica.accept(client_id, send));
            let id = accepted.ok_or_else(|| io::Error::other("client is partitioned by the test"))?;
            let (client_end, server_end) = tokio::io::duplex(PIPE_BYTES);
            tokio::spawn(async move { network.serve(id, server_end, outputs).await });
            Ok(Box::new(client_end) as Box<dyn Transport>)
        })
    }

    fn runs_on_other_thread(&self) -> bool {
        false
    }
}
