//! A semaphore: at most three encoders work at once, in all processes together.

use std::time::Duration;

use lockstep_client::{Client, Error, Held};
use tokio::task::JoinSet;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::from_env().await?;
    let mut films = JoinSet::new();
    for film in 1..=8 {
        films.spawn(
            client.lock("/ls/shop/encoders").permits(3).run(async move |held| encode(film, held).await),
        );
    }
    films.join_all().await.into_iter().collect()
}

/// The slot says which of the three encoders is free. Each encoder remembers the greatest fence that it has seen.
async fn encode(film: u32, held: Held) -> Result<(), Error> {
    println!("film {film} on encoder {}, under the fence {}", held.slot()?, held.fence()?);
    tokio::time::sleep(Duration::from_millis(100)).await;
    Ok(())
}
