//! The commands for partitions and elections.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_client::{Client, Error, HoldInfo, LockHandle, Shutdown, blocking};
use tokio::runtime::Handle;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The state of one `partitions` or `lead` command.
#[derive(Default)]
pub(crate) struct Pool {
    pub(crate) leave: Shutdown,
    pub(crate) unblock: Shutdown,
    /// The latest run of each partition's work.
    runs: Mutex<HashMap<String, Run>>,
}

#[derive(Clone)]
struct Run {
    handle: LockHandle,
    exit: Shutdown,
    fail: Shutdown,
}

/// Prints its line even if the work is cancelled.
struct PrintOnDrop(String);

impl Drop for PrintOnDrop {
    fn drop(&mut self) {
        println!("{}", self.0);
    }
}

impl Pool {
    pub(crate) fn start(self: Arc<Pool>, client: Client, line: String) {
        // Only blocking work can ignore its cancellation, and that needs a thread.
        let runtime = Handle::current();
        std::thread::spawn(move || {
            let words: Vec<_> = line.split(' ').collect();
            match self.serve(client, &words, &runtime) {
                Ok(()) => println!("left {}", words[1]),
                Err(error) => println!("error {} {error}", words[1]),
            }
        });
    }

    fn serve(&self, client: Client, words: &[&str], runtime: &Handle) -> Result<(), Failure> {
        let blocking = blocking::Client::from(client.clone());
        let leave = self.leave.triggered();
        match *words {
            ["lead", id, name, style @ ("stubborn" | "raising")] => {
                let work = |handle| runtime.block_on(self.work(id, style, 0, &handle));
                blocking.lock(name).lead_until(&self.leave, work).map(drop)
            }
            ["lead", id, name, style] => {
                let work = async |handle| self.work(id, style, 0, &handle).await;
                runtime.block_on(client.lock(name).lead_until(leave, work)).map(drop)
            }
            ["partitions", id, name, count, address, style @ "stubborn", ref worker_id @ ..] => {
                let partitions =
                    blocking.partitions(name, parse_count(count)).address(address).id(worker_id.concat());
                partitions
                    .run_until(&self.leave, |it| runtime.block_on(self.work(id, style, it.index(), &it)))
            }
            ["partitions", id, name, count, address, style, ref worker_id @ ..] => {
                let partitions =
                    client.partitions(name, parse_count(count)).address(address).id(worker_id.concat());
                runtime.block_on(
                    partitions.run_until(leave, async |it| self.work(id, style, it.index(), &it).await),
                )
            }
            _ => panic!("invalid command: {words:?}"),
        }
    }

    async fn work(&self, id: &str, style: &str, index: u32, handle: &LockHandle) -> Result<(), Failure> {
        let failure = Err(Failure::from("the test made this work fail"));
        if style == "failing" {
            return failure;
        }
        let run = Run { handle: handle.clone(), exit: Shutdown::new(), fail: Shutdown::new() };
        self.runs.lock().expect("no update panics").insert(index.to_string(), run.clone());
        println!("started {id} {index} {}", handle.fence()?);
        let _stopped = PrintOnDrop(format!("stopped {id} {index}"));
        if style == "blocking" {
            std::thread::sleep(Duration::from_secs(60));
        } else if style == "pending" {
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
        tokio::select! {
            () = run.fail.triggered() => return failure,
            () = run.exit.triggered() => std::process::exit(3),
            () = handle.stop_requested() => {}
        }
        if style == "stubborn" {
            self.unblock.triggered().await;
        } else if style == "raising" {
            return Err("stale fence".into());
        } else if style == "saving" {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let fence = handle.fence().map_or("none".to_owned(), |fence| fence.to_string());
            println!("checkpoint {id} {index} {fence}");
        }
        Ok(())
    }

    fn latest(&self, index: &str) -> Option<Run> {
        self.runs.lock().expect("no update panics").get(index).cloned()
    }

    pub(crate) fn fail(&self, index: &str) {
        self.latest(index).expect("the work has started").fail.trigger();
    }

    pub(crate) fn exit(&self, index: &str) {
        self.latest(index).expect("the work has started").exit.trigger();
    }

    pub(crate) fn print_fence(&self, id: &str, index: &str) {
        match self.latest(index).and_then(|run| run.handle.fence().ok()) {
            Some(fence) => println!("partition-fence {id} {index} {fence}"),
            None => println!("partition-fence {id} {index} none"),
        }
    }
}

/// A count that the type cannot express becomes another invalid one.
pub(crate) fn parse_count(text: &str) -> u32 {
    text.parse().unwrap_or(u32::MAX)
}

pub(crate) async fn follow_owners(id: &str, client: &Client, name: &str, key: &str) -> Result<(), Error> {
    let address = |owner: Option<&HoldInfo>| {
        owner.map_or("-".to_owned(), |hold| String::from_utf8_lossy(&hold.value).into_owned())
    };
    let mut observer = client.observe_partitions(name);
    loop {
        let assignment = observer.next().await?;
        let count = assignment.count().unwrap_or(0);
        let mut owners = vec![address(assignment.owner_of(key))];
        owners.extend((0..count).map(|index| address(assignment.owner(index))));
        println!("owners {id} {count} {}", owners.join(" "));
    }
}
