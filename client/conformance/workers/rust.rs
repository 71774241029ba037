//! The conformance worker of the Rust client. Each ID is a task, which receives that ID's later commands.

use std::collections::HashMap;
use std::time::Duration;

use lockstep_client::{Client, Config, Error, ErrorKind, FencingToken, Lease, Lock, LockGuard};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

/// A command for an ID that has started an acquire.
enum Command {
    Cancel,
    Fence,
    Renew(Duration),
    Release,
}

type Commands = UnboundedReceiver<Command>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let ttl = millis(&std::env::var("LOCKSTEP_TTL_MS")?);
    let client = Client::connect_lazy(Config { ttl, ..Config::from_env()? })?;
    let (line_sender, mut lines) = unbounded_channel();
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|line| line_sender.send(line)));
    let mut senders = HashMap::new();
    let mut tasks = JoinSet::new();
    println!("ready");
    while let Some(line) = lines.recv().await {
        let line = line?;
        let words: Vec<_> = line.split(' ').collect();
        let command = match words[..] {
            ["cancel", _] => Command::Cancel,
            ["fence", _] => Command::Fence,
            ["renew", _, ttl] => Command::Renew(millis(ttl)),
            ["release", _] => Command::Release,
            _ => {
                let (sender, commands) = unbounded_channel();
                senders.insert(words[1].to_owned(), sender);
                tasks.spawn(run(client.clone(), line, commands));
                continue;
            }
        };
        senders[words[1]].send(command)?;
    }
    tasks.shutdown().await;
    client.close().await;
    Ok(())
}

fn millis(text: &str) -> Duration {
    Duration::from_millis(text.parse().expect("a number of milliseconds"))
}

async fn run(client: Client, line: String, commands: Commands) {
    let words: Vec<_> = line.split(' ').collect();
    let result = match words[..] {
        ["acquire", id, name, mode, wait] => {
            let lock = match wait {
                "forever" => client.lock(name),
                "try" => client.lock(name).wait(Duration::ZERO),
                _ => client.lock(name).wait(millis(wait)),
            };
            acquire(id, lock, mode, commands).await
        }
        ["campaign", id, name, value] => {
            acquire(id, client.lock(name).value(value), "exclusive", commands).await
        }
        ["observe", id, name] => observe(id, &client, name).await,
        _ => panic!("unknown command: {line}"),
    };
    match result {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Busy => println!("busy {} {error}", words[1]),
        Err(error) => println!("error {} {error}", words[1]),
    }
}

async fn acquire(id: &str, lock: Lock, mode: &str, mut commands: Commands) -> Result<(), Error> {
    let lock = match mode.split_once(':') {
        Some(("lease", ttl)) => {
            let builder = lock.lease(millis(ttl));
            tokio::select! {
                lease = builder.acquire() => return hold_lease(id, lease?, commands).await,
                _ = commands.recv() => println!("cancelled {id}"),
            }
            return Ok(());
        }
        Some((_, permits)) => lock.permits(permits.parse().expect("a number of permits")),
        None if mode == "shared" => lock.shared(),
        None => lock,
    };
    tokio::select! {
        guard = lock.acquire() => return hold_lock(id, guard?, commands).await,
        _ = commands.recv() => println!("cancelled {id}"),
    }
    Ok(())
}

async fn hold_lock(id: &str, guard: LockGuard, mut commands: Commands) -> Result<(), Error> {
    println!("acquired {id} {}", guard.fence()?);
    let mut is_lost = false;
    let mut is_requested = false;
    loop {
        tokio::select! {
            () = guard.lost(), if !is_lost => {
                is_lost = true;
                println!("lost {id} the lock was lost");
            }
            () = guard.release_requested(), if !is_requested => {
                is_requested = true;
                println!("revoke-requested {id}");
            }
            command = commands.recv() => match command {
                Some(Command::Fence) => print_fence(id, guard.fence()),
                Some(Command::Renew(_)) => println!("error {id} not a lease"),
                Some(Command::Release) => return guard.release().await.map(|()| println!("released {id}")),
                Some(Command::Cancel) | None => {
                    println!("cancelled {id}");
                    return Ok(());
                }
            },
        }
    }
}

async fn hold_lease(id: &str, mut lease: Lease, mut commands: Commands) -> Result<(), Error> {
    println!("acquired {id} {}", lease.fence()?);
    while let Some(command) = commands.recv().await {
        match command {
            Command::Fence => print_fence(id, lease.fence()),
            Command::Renew(ttl) => match lease.renew(ttl).await {
                Ok(()) => println!("renewed {id}"),
                Err(error) => println!("error {id} {error}"),
            },
            Command::Release => return lease.release().await.map(|()| println!("released {id}")),
            Command::Cancel => return lease.release().await.map(|()| println!("cancelled {id}")),
        }
    }
    Ok(())
}

fn print_fence(id: &str, fence: Result<FencingToken, Error>) {
    match fence {
        Ok(fence) => println!("fence {id} {fence}"),
        Err(_) => println!("fence {id} none"),
    }
}

async fn observe(id: &str, client: &Client, name: &str) -> Result<(), Error> {
    let mut observer = client.observe(name);
    loop {
        match observer.next().await? {
            Some(leader) => println!("leader {id} {}", leader.value.escape_ascii()),
            None => println!("leader {id} -"),
        }
    }
}
