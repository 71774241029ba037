//! A web handler that charges an order under its lock, and the handler's tests, which need no cluster.
//!
//! `curl -X POST localhost:8080/orders/7`, twice at once. The tests: `cargo test -p lockstep-client --example checkout`.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use lockstep_client::{Client, Error, ErrorKind, Held};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let routes = Router::new().route("/orders/{order}", post(checkout)).with_state(Client::from_env().await?);
    Ok(axum::serve(tokio::net::TcpListener::bind("127.0.0.1:8080").await?, routes).await?)
}

async fn checkout(State(client): State<Client>, Path(order): Path<u64>) -> Result<String, StatusCode> {
    let lock = client.lock(format!("/ls/shop/orders/{order}")).within(Duration::from_secs(2));
    lock.run(async |held| charge(order, held).await).await.map_err(|error| match error.kind() {
        ErrorKind::Busy => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    })
}

async fn charge(order: u64, held: Held) -> Result<String, Error> {
    tokio::time::sleep(Duration::from_secs(3)).await;
    Ok(format!("order {order} is charged under the fence {}\n", held.fence()?))
}

#[cfg(test)]
mod tests {
    use lockstep_client::testing::Cell;

    use super::*;

    const ORDER: &str = "/ls/shop/orders/7";

    #[tokio::test(start_paused = true)]
    async fn an_order_that_is_being_charged_is_a_conflict() {
        let cell = Cell::new();
        let other = cell.occupy(ORDER);
        assert_eq!(checkout(State(cell.client()), Path(7)).await, Err(StatusCode::CONFLICT));
        drop(other);
        assert!(checkout(State(cell.client()), Path(7)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_whose_lock_is_lost_is_not_charged() {
        let cell = Cell::new();
        let request = tokio::spawn(checkout(State(cell.client()), Path(7)));
        cell.until_held(ORDER).await;
        cell.take_away(ORDER);
        assert_eq!(request.await.unwrap(), Err(StatusCode::SERVICE_UNAVAILABLE));
    }
}
