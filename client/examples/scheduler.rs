//! A scheduler with standbys, and everybody sees the leader's address: `scheduler 10.0.0.1:80`, as often as you like.

use std::time::Duration;

use lockstep_client::{Client, Error, Held};

const OFFICE: &str = "/ls/shop/scheduler";

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "10.0.0.1:80".to_owned());
    let client = Client::from_env().await?;
    let mut holder = client.holder(OFFICE);
    let mut leader = holder.next().await?;
    let observe = async {
        loop {
            match leader {
                Some(leader) => println!("send jobs to {}", leader.data.escape_ascii()),
                None => println!("nobody schedules"),
            }
            leader = holder.next().await?;
        }
    };
    tokio::select! {
        done = client.lock(OFFICE).show(address).lead(schedule) => done,
        failed = observe => failed,
    }
}

/// A real scheduler goes on for ever. This one leaves the office to a standby after three rounds.
async fn schedule(held: Held) -> Result<(), Error> {
    for round in 1..=3 {
        println!("round {round} is scheduled under the fence {}", held.fence()?);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}
