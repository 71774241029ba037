//! The conformance worker of the Rust client. Each ID is a task, which receives that ID's later commands.

mod load;
mod partition;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lockstep_client::{
    Change, Client, Config, Error, ErrorKind, FencingToken, Lease, Listener, Lock, LockGuard, Watch,
    blocking, escape_segment, partition_of,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use self::partition::{Pool, follow_owners, parse_count};

/// A command for an ID that has started an acquire.
enum Command {
    Cancel,
    Fence,
    Renew(Duration),
    Release,
    SetValue(String),
    Token,
}

type Commands = UnboundedReceiver<Command>;

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    grants: u32,
    failures: u32,
    releases: u32,
    losses: u32,
    retries: u32,
    waited: Duration,
    held: Duration,
}

#[derive(Debug, Default)]
struct Metrics(Mutex<Totals>);

impl Metrics {
    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.0.lock().expect("no update panics")
    }

    fn print(&self, id: &str) {
        let Totals { grants, failures, releases, losses, retries, waited, held } = *self.totals();
        let counts = format!("{grants} {failures} {releases} {losses} {retries}");
        println!("metrics {id} {counts} {} {}", waited.as_millis(), held.as_millis());
    }
}

impl Listener for Metrics {
    fn on_acquire(&self, _name: &str, waited: Duration, error: Option<&Error>) {
        let mut totals = self.totals();
        totals.waited += waited;
        match error {
            None => totals.grants += 1,
            Some(_) => totals.failures += 1,
        }
    }

    fn on_release(&self, _name: &str, held: Duration) {
        let mut totals = self.totals();
        totals.releases += 1;
        totals.held += held;
    }

    fn on_loss(&self, _name: &str, _error: &Error) {
        self.totals().losses += 1;
    }

    fn on_retry(&self, _operation: &str, _error: &Error) {
        self.totals().retries += 1;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let ttl = millis(&std::env::var("LOCKSTEP_TTL_MS")?);
    let metrics = Arc::new(Metrics::default());
    let listener = Some(Arc::clone(&metrics) as Arc<dyn Listener>);
    let mut config = Config::from_env()?;
    config.ttl = ttl;
    config.listener = listener;
    let client = Client::connect_lazy(config)?;
    let (line_sender, mut lines) = unbounded_channel();
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|line| line_sender.send(line)));
    let mut senders: HashMap<String, UnboundedSender<Command>> = HashMap::new();
    let mut pools: HashMap<String, Arc<Pool>> = HashMap::new();
    let mut elections: HashMap<String, Lock> = HashMap::new();
    let mut closed_guards = Vec::new();
    let mut tasks = JoinSet::new();
    println!("ready");
    while let Some(line) = lines.recv().await {
        let line = line?;
        let words: Vec<_> = line.split(' ').collect();
        // A task that has failed has already reported that, and ended.
        let send = |command| drop(senders[words[1]].send(command));
        if let ["lead" | "campaign", id, name, _] = words[..] {
            elections.insert(id.to_owned(), client.lock(name));
        }
        match words[..] {
            ["cancel", _] => send(Command::Cancel),
            ["fence", _] => send(Command::Fence),
            ["renew", _, ttl] => send(Command::Renew(millis(ttl))),
            ["release", _] => send(Command::Release),
            ["set-value", _, value] => send(Command::SetValue(value.to_owned())),
            ["token", _] => send(Command::Token),
            ["leading", id] => {
                println!("leading {id} {}", if elections[id].is_leader() { "yes" } else { "no" })
            }
            ["metrics", id] => metrics.print(id),
            ["escape", id, ref text @ ..] => println!("escaped {id} {}", escape_segment(text.concat())),
            ["partitions" | "lead", id, ..] => {
                let pool = Arc::new(Pool::default());
                pools.insert(id.to_owned(), Arc::clone(&pool));
                pool.start(client.clone(), line);
            }
            ["chdir", id, path] => {
                std::env::set_current_dir(path)?;
                println!("changed {id}");
            }
            ["churn", id, name, count] => {
                for _ in 0..count.parse()? {
                    let other = Client::connect_lazy(Config::from_env()?)?;
                    closed_guards.push(other.lock(name).acquire().await?);
                    other.close().await;
                }
                println!("churned {id}");
            }
            ["close", id] => {
                let closed = format!("closed {id}");
                let client = client.clone();
                tasks.spawn(async move {
                    client.close().await;
                    println!("{closed}");
                });
            }
            ["load", id, name, count, ms] => {
                let count: u32 = count.parse()?;
                let locks = (0..count).map(|index| client.lock(format!("{name}-{index}"))).collect();
                tasks.spawn(load::run(id.to_owned(), locks, millis(ms)));
            }
            ["leave", id] => pools[id].leave.trigger(),
            ["unblock", id] => pools[id].unblock.trigger(),
            ["exit", id, index] => pools[id].exit(index),
            ["fail", id, index] => pools[id].fail(index),
            ["partition-fence", id, index] => pools[id].print_fence(id, index),
            _ => {
                let (sender, commands) = unbounded_channel();
                senders.insert(words[1].to_owned(), sender);
                tasks.spawn(run(client.clone(), line, commands));
                while tasks.try_join_next().is_some() {}
            }
        }
    }
    drop(senders);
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
        ["acquire", id, name, mode, wait, ref limits @ ..] => {
            let lock = limits.iter().copied().fold(with_wait(client.lock(name), wait), with_limit);
            match mode.strip_prefix("resumed-lease:") {
                Some(ttl) => resume_lease(id, &client, lock, millis(ttl), commands).await,
                None => acquire(id, &[name], lock, mode, commands).await,
            }
        }
        ["acquire-all", id, wait, ref names @ .., limit] if limit.starts_with("lock-delay:") => {
            let lock = with_wait(client.locks(names.iter().copied()), wait);
            acquire(id, names, with_limit(lock, limit), "exclusive", commands).await
        }
        ["acquire-all", id, wait, ref names @ ..] => {
            let lock = with_wait(client.locks(names.iter().copied()), wait);
            acquire(id, names, lock, "exclusive", commands).await
        }
        ["campaign", id, name, value] => {
            acquire(id, &[name], client.lock(name).value(value), "exclusive", commands).await
        }
        ["try", id, name] => {
            let result = client.lock(name).try_acquire().await;
            result.map(|guard| println!("{} {id}", if guard.is_some() { "free" } else { "busy" }))
        }
        ["observe", id, name] => observe(id, &client, name).await,
        ["owners", id, name, key] => follow_owners(id, &client, name, key).await,
        ["partition-of", id, key, count] => {
            partition_of(key, parse_count(count)).map(|index| println!("partition {id} {index}"))
        }
        ["run", id, name, ref limit @ ..] => {
            let delay =
                limit.first().map_or(Duration::ZERO, |it| millis(it.trim_start_matches("lock-delay:")));
            run_work(id, blocking::Client::from(client).lock(name).lock_delay(delay), commands).await
        }
        ["watch", id, name] => follow(id, client.watch(name)).await,
        ["watch-prefix", id, path] => follow(id, client.watch_prefix(path)).await,
        ["get", id, name] => get(id, &client, name).await,
        ["check", id, name, token] => check(id, &client, name, token, None).await,
        ["check", id, name, token, session] => check(id, &client, name, token, Some(session)).await,
        _ => panic!("unknown command: {line}"),
    };
    match result {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Busy => println!("busy {} {error}", words[1]),
        Err(error) => println!("error {} {error}", words[1]),
    }
}

fn with_wait(lock: Lock, wait: &str) -> Lock {
    match wait {
        "forever" => lock,
        "try" => lock.wait(Duration::ZERO),
        _ => lock.wait(millis(wait)),
    }
}

fn with_limit(lock: Lock, limit: &str) -> Lock {
    match limit.split_once(':') {
        Some(("lock-delay", ms)) => lock.lock_delay(millis(ms)),
        Some(("max-hold", ms)) => lock.max_hold(millis(ms)),
        Some(("min-hold", ms)) => lock.min_hold(millis(ms)),
        _ => panic!("unknown limit: {limit}"),
    }
}

/// Uses the blocking form, whose work outlasts a loss and a close.
async fn run_work(id: &str, lock: blocking::Lock, mut commands: Commands) -> Result<(), Error> {
    let (sender, result) = oneshot::channel();
    let own_id = id.to_owned();
    std::thread::spawn(move || {
        sender.send(lock.run(|handle| {
            println!("acquired {own_id} {}", handle.fence()?);
            while let Some(Command::Fence) = commands.blocking_recv() {
                print_fence(&own_id, handle.fence());
            }
            Ok::<_, Error>(())
        }))
    });
    result.await.expect("the work does not panic")?;
    println!("released {id}");
    Ok(())
}

async fn acquire(
    id: &str,
    names: &[&str],
    lock: Lock,
    mode: &str,
    mut commands: Commands,
) -> Result<(), Error> {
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
        guard = lock.acquire() => return hold_lock(id, names, guard?, commands).await,
        _ = commands.recv() => println!("cancelled {id}"),
    }
    Ok(())
}

async fn hold_lock(id: &str, names: &[&str], guard: LockGuard, mut commands: Commands) -> Result<(), Error> {
    let mut fences = Vec::new();
    for name in names {
        fences.push(guard.fence_of(name)?.to_string());
    }
    println!("acquired {id} {}", fences.join(" "));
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
                Some(Command::Fence) => print_fence(id, guard.fence_of(names[0])),
                Some(Command::Token) => println!("token {id} {} {}", guard.token()?, guard.session()?),
                Some(Command::SetValue(value)) => match guard.set_value(value).await {
                    Ok(()) => println!("value-set {id}"),
                    Err(error) => println!("error {id} {error}"),
                },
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

async fn resume_lease(
    id: &str,
    client: &Client,
    lock: Lock,
    ttl: Duration,
    commands: Commands,
) -> Result<(), Error> {
    let original = lock.lease(ttl).acquire().await?;
    let resumed = client.renew_lease(original.name(), original.key(), ttl).await?;
    hold_lease(id, resumed, commands).await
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
            Command::SetValue(_) | Command::Token => println!("error {id} a lease has no session"),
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

fn describe(fence: FencingToken, slot: u16, value: &[u8]) -> String {
    format!("{fence}:{slot}:{}", String::from_utf8_lossy(value))
}

async fn follow(id: &str, mut watch: Watch) -> Result<(), Error> {
    loop {
        let batch = watch.next().await?;
        if batch.is_initial_state {
            println!("reset {id}");
        }
        for change in batch.changes {
            match change {
                Change::Held(hold) => {
                    println!("held {id} {} {}", hold.name, describe(hold.fence, hold.slot, &hold.value));
                }
                Change::Ended { name, reason, .. } => println!("ended {id} {name} {}", reason.name()),
            }
        }
    }
}

async fn get(id: &str, client: &Client, name: &str) -> Result<(), Error> {
    let lock = client.get(name).await?;
    let holders = lock.holders.iter().map(|holder| describe(holder.fence, holder.slot, &holder.value));
    println!("lock {id} {} {} {}", lock.holders_total, lock.waiters_total, Vec::from_iter(holders).join(" "));
    Ok(())
}

async fn check(
    id: &str,
    client: &Client,
    name: &str,
    token: &str,
    session: Option<&str>,
) -> Result<(), Error> {
    let token = FencingToken(token.parse().expect("a token"));
    let session = session.map(|session| session.parse().expect("a session"));
    let info = client.check(name, token, session).await?;
    println!("checked {id} {} {}", if info.is_current { "current" } else { "stale" }, info.latest_token);
    Ok(())
}
