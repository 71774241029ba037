//! The commands for partitions.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use lockstep_client::{Client, Error, HoldInfo, Partition, Shutdown, blocking};
use tokio::runtime::Handle;

/// The state of one `partitions` command.
#[derive(Default)]
pub(crate) struct Pool {
    pub(crate) leave: Shutdown,
    pub(crate) unblock: Shutdown,
    /// The latest run of each partition's work.
    runs: Mutex<HashMap<String, Run>>,
}

#[derive(Clone)]
struct Run {
    partition: Partition,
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
    pub(crate) async fn run(self: Arc<Pool>, client: Client, line: String) {
        let words: Vec<_> = line.split(' ').collect();
        let [_, id, name, count, address, style] = words[..] else { panic!("invalid command: {line}") };
        let id = id.to_owned();
        let label = id.clone();
        let report = move |result| match result {
            Ok(()) => println!("left {label}"),
            Err(error) => println!("error {label} {error}"),
        };
        if style == "prompt" {
            self.unblock.trigger();
            let group = client.partitions(name, parse_count(count)).address(address);
            let leave = self.leave.triggered();
            report(group.run_until(leave, async move |partition| self.work(&id, partition).await).await);
        } else {
            // Only blocking work can ignore its cancellation.
            let group = blocking::Client::from(client).partitions(name, parse_count(count)).address(address);
            let runtime = Handle::current();
            std::thread::spawn(move || {
                report(group.run_until(&self.leave, |partition| runtime.block_on(self.work(&id, partition))));
            });
        }
    }

    async fn work(&self, id: &str, partition: Partition) -> Result<(), Error> {
        let index = partition.index();
        let run = Run { partition, fail: Shutdown::new() };
        self.runs.lock().expect("no update panics").insert(index.to_string(), run.clone());
        println!("started {id} {index} {}", run.partition.fence()?);
        let _stopped = PrintOnDrop(format!("stopped {id} {index}"));
        tokio::select! {
            () = run.fail.triggered() => return Err(Error::Backlog { operation: "working".to_owned() }),
            () = run.partition.lost() => self.unblock.triggered().await,
        }
        Ok(())
    }

    fn latest(&self, index: &str) -> Option<Run> {
        self.runs.lock().expect("no update panics").get(index).cloned()
    }

    pub(crate) fn fail(&self, index: &str) {
        self.latest(index).expect("the work has started").fail.trigger();
    }

    pub(crate) fn print_fence(&self, id: &str, index: &str) {
        match self.latest(index).and_then(|run| run.partition.fence().ok()) {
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
