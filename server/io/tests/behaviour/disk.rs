//! Tests of file operations.

use std::path::{Path, PathBuf};

use lockstep_io::{AlignedBuf, Backend, Completion, Driver, Durability, File, OpenMode, Token};

use crate::{directory, run_until, small_driver};

conformance!(
    durable_write_is_read_back,
    create_rename_sync_and_unlink,
    failed_operations_return_buffer_and_error,
    dropping_the_driver_in_the_middle_of_writes_is_safe
);

const CREATE: OpenMode = OpenMode { create: true, direct: true };

fn open(driver: &dyn Driver, path: &Path, mode: OpenMode) -> File {
    driver.open(path, mode, Token(1)).expect("a path");
    run_until(driver, |driver, completion| match completion {
        Completion::Opened { result, .. } => Some(driver.adopt_file(result.expect("opens"))),
        other => panic!("unexpected {other:?}"),
    })
}

fn durable_write_is_read_back(backend: Backend) {
    let driver = small_driver(backend);
    let directory = directory();
    let path: PathBuf = directory.path().join("file");
    let file = open(&*driver, &path, CREATE);
    let mut buffer = AlignedBuf::zeroed(12_288);
    buffer[..4096].fill(1);
    buffer[4096..8192].fill(2);
    driver.write(file, buffer, 4096..8192, 8192, Durability::Durable, Token(2));
    let buffer = run_until(&*driver, |_, completion| match completion {
        Completion::Written { token: Token(2), buffer, result } => {
            assert_eq!(result.expect("written"), 4096);
            Some(buffer)
        }
        other => panic!("unexpected {other:?}"),
    });
    driver.read(file, buffer, 0..12_288, 0, Token(3));
    run_until(&*driver, |_, completion| match completion {
        Completion::Read { token: Token(3), buffer, result } => {
            assert_eq!(result.expect("read"), 12_288);
            assert!(buffer[..8192].iter().all(|byte| *byte == 0));
            assert!(buffer[8192..].iter().all(|byte| *byte == 2));
            Some(())
        }
        other => panic!("unexpected {other:?}"),
    });
    driver.close_file(file, Token(4));
    run_until(&*driver, |_, completion| {
        matches!(completion, Completion::Closed { token: Token(4) }).then_some(())
    });
}

fn create_rename_sync_and_unlink(backend: Backend) {
    let driver = small_driver(backend);
    let directory = directory();
    let first = directory.path().join("first");
    let second = directory.path().join("second");
    let file = open(&*driver, &first, CREATE);
    driver.rename(&first, &second, Token(3)).expect("paths");
    run_until(&*driver, |_, completion| match completion {
        Completion::Renamed { result, .. } => Some(result.expect("renamed")),
        other => panic!("unexpected {other:?}"),
    });
    let dir_handle = driver.adopt_file(std::fs::File::open(directory.path()).expect("opens").into());
    for file in [file, dir_handle] {
        driver.sync(file, Token(4));
    }
    let mut syncs = 0;
    run_until(&*driver, |_, completion| match completion {
        Completion::Synced { result, .. } => {
            result.expect("synced");
            syncs += 1;
            (syncs == 2).then_some(())
        }
        other => panic!("unexpected {other:?}"),
    });
    assert!(second.exists() && !first.exists());
    driver.unlink(&second, Token(5)).expect("a path");
    run_until(&*driver, |_, completion| match completion {
        Completion::Unlinked { result, .. } => Some(result.expect("removed")),
        other => panic!("unexpected {other:?}"),
    });
    assert!(!second.exists());
}

fn failed_operations_return_buffer_and_error(backend: Backend) {
    let driver = small_driver(backend);
    let directory = directory();
    driver
        .open(&directory.path().join("absent"), OpenMode { create: false, ..CREATE }, Token(1))
        .expect("a path");
    run_until(&*driver, |_, completion| match completion {
        Completion::Opened { result, .. } => {
            assert_eq!(result.expect_err("absent").kind(), std::io::ErrorKind::NotFound);
            Some(())
        }
        other => panic!("unexpected {other:?}"),
    });
    let file = open(&*driver, &directory.path().join("file"), CREATE);
    // O_DIRECT rejects unaligned lengths.
    driver.write(file, AlignedBuf::zeroed(4096), 0..100, 0, Durability::Durable, Token(2));
    run_until(&*driver, |_, completion| match completion {
        Completion::Written { buffer, result, .. } => {
            assert_eq!(result.expect_err("unaligned").kind(), std::io::ErrorKind::InvalidInput);
            assert_eq!(buffer.len(), 4096);
            Some(())
        }
        other => panic!("unexpected {other:?}"),
    });
}

fn dropping_the_driver_in_the_middle_of_writes_is_safe(backend: Backend) {
    let directory = directory();
    for round in 0..20 {
        let driver = small_driver(backend);
        let file = open(&*driver, &directory.path().join("file"), CREATE);
        for block in 0..20 {
            driver.write(
                file,
                AlignedBuf::zeroed(65_536),
                0..65_536,
                block * 65_536,
                Durability::Durable,
                Token(block),
            );
        }
        if round % 2 == 0 {
            driver.close_file(file, Token(99));
        }
        drop(driver);
    }
}
