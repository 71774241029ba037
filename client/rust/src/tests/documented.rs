//! The example test in the documentation must fail unless the code under test is correct.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::{Client, Error, ErrorKind, LockHandle, testing};

const NAME: &str = "/ls/shop/import";

type Database = mpsc::UnboundedSender<u32>;

async fn example<F>(import: impl FnOnce(Client, Database) -> F)
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let cell = testing::Cell::new();
    let (database, mut writes) = mpsc::unbounded_channel();
    let work = tokio::spawn(import(cell.client(), database));
    assert!(writes.recv().await.is_some(), "the import wrote nothing");
    cell.revoke("/ls/shop/import");
    assert_eq!(work.await.unwrap().unwrap_err().kind(), ErrorKind::Lost);
    assert!(writes.is_empty(), "the import kept writing without its lock");
}

/// Writes one row per second, and checks the hold if there is one.
async fn write_rows(database: Database, handle: Option<LockHandle>) -> Result<(), Error> {
    for row in 0..10 {
        if let Some(handle) = &handle {
            handle.fence()?;
        }
        database.send(row).unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn example_passes_a_correct_import() {
    example(async |client, database| {
        let guard = client.lock(NAME).acquire().await?;
        write_rows(database, Some(guard.handle())).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "wrote nothing")]
async fn example_fails_an_import_that_does_nothing() {
    example(async |_, _| Ok(())).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "it is not held")]
async fn example_fails_an_import_without_a_lock() {
    example(|_, database| write_rows(database, None)).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "kept writing")]
async fn example_fails_an_import_that_ignores_the_loss() {
    example(async |client, database| {
        let guard = client.lock(NAME).acquire().await?;
        write_rows(database, None).await?;
        guard.release().await
    })
    .await;
}
