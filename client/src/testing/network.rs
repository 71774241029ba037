//! What carries bytes and time to the replica in memory.
//!
//! Invariant: the replica and its clients read one clock, the runtime's. The tasks end with the last cell and client.
//! Deliberately absent: what the bytes mean.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use lockstep_core::ConnectionId;
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::CLIENT_FRAME_BYTES_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::runtime::Handle;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, Sleep};

use super::replica::{Output, Replica};
use crate::core::Time;
use crate::host::{Connecting, Host, Stream};

/// What a connection holds in each direction.
const PIPE_BYTES: usize = 64 * 1024;

#[derive(Debug)]
pub(super) struct Network {
    runtime: Handle,
    origin: Instant,
    replica: Mutex<Replica>,
    clients: AtomicU64,
    /// The replica has applied an entry.
    changed: Notify,
    /// The replica wants its next tick earlier than it had said.
    hurried: Arc<Notify>,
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
            hurried: Arc::default(),
        });
        runtime.spawn(tick(Arc::downgrade(&network), Arc::clone(&network.hurried)));
        network
    }

    /// Numbers the clients, from 1.
    pub(super) fn next_client(&self) -> u64 {
        self.clients.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn host_of(self: &Arc<Self>, client_id: &str) -> Arc<dyn Host> {
        Arc::new(Machine { network: Arc::clone(self), client_id: client_id.to_owned() })
    }

    /// Does something to the replica, at the present time.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut Replica) -> T) -> T {
        let mut replica = self.replica.lock().unwrap_or_else(PoisonError::into_inner);
        replica.set_age(self.age());
        let (applied, rest) = (replica.applied(), replica.rest());
        let output = act(&mut replica);
        if replica.applied() > applied {
            self.changed.notify_waiters();
        }
        if replica.rest() < rest {
            self.hurried.notify_one();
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

    /// The time since the start, in ns.
    fn age(&self) -> u64 {
        let _entered = self.runtime.enter();
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Carries one connection until either side ends it.
    async fn serve(
        &self,
        id: ConnectionId,
        pipe: DuplexStream,
        mut outputs: mpsc::UnboundedReceiver<Output>,
    ) {
        let (mut reader, mut writer) = tokio::io::split(pipe);
        let reading = async {
            let (mut assembler, mut buffer) = (Assembler::default(), vec![0; PIPE_BYTES]);
            while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                let mut bytes = &buffer[..count];
                while let Some(frame) =
                    assembler.next(&mut bytes, CLIENT_FRAME_BYTES_MAX).expect("the client sends frames")
                {
                    self.with(|replica| replica.on_frame(id, &frame));
                }
            }
        };
        let writing = async {
            while let Some(output) = outputs.recv().await {
                match output {
                    // The reading side notices a client that is gone.
                    Output::Frame(bytes) => drop(writer.write_all(&bytes).await),
                    Output::AwaitRoom => self.with(|replica| replica.on_room(id)),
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

async fn tick(network: Weak<Network>, hurried: Arc<Notify>) {
    while let Some(rest) = network.upgrade().map(|network| network.with(Replica::on_tick)) {
        let _ = tokio::time::timeout(rest, hurried.notified()).await;
    }
}

/// Where one client runs.
#[derive(Debug)]
struct Machine {
    network: Arc<Network>,
    client_id: String,
}

impl Host for Machine {
    fn runtime(&self) -> &Handle {
        &self.network.runtime
    }

    fn now(&self) -> Time {
        Time(self.network.age())
    }

    fn connect(&self, _endpoint: String) -> Connecting {
        let (network, client_id) = (Arc::clone(&self.network), self.client_id.clone());
        Box::pin(async move {
            let accepted = network.with(|replica| replica.accept(client_id));
            let (id, outputs) =
                accepted.ok_or_else(|| io::Error::other("the test has cut this client off"))?;
            let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
            tokio::spawn(async move { network.serve(id, theirs, outputs).await });
            Ok(Box::new(ours) as Box<dyn Stream>)
        })
    }

    fn runs_elsewhere(&self) -> bool {
        false
    }
}
