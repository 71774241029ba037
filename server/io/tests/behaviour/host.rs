//! Tests of the host probe.

use std::path::PathBuf;

use lockstep_io::probe::{HostCheck, ProbeError, Requirements, require, run_checks};
use lockstep_io::{Backend, IoMode, RingConfig};

use crate::directory;

fn requirements(directory: PathBuf) -> Requirements {
    Requirements {
        directory,
        io: IoMode::Auto,
        rings: 2,
        ring: RingConfig::default(),
        buffer_groups: vec![(256, 4096)],
        open_files: 64,
    }
}

#[test]
fn probe_passes_and_leaves_no_files() {
    lockstep_local::skip_unless!(crate::has_io_uring());
    let directory = directory();
    let results = run_checks(&requirements(directory.path().to_owned()));
    let checks: Vec<HostCheck> = results.iter().map(|result| result.check).collect();
    let all = [
        HostCheck::IoUring,
        HostCheck::RingFeatures,
        HostCheck::OpenFiles,
        HostCheck::LockedMemory,
        HostCheck::DirectIo,
        HostCheck::Syncs,
        HostCheck::Overwrites,
    ];
    assert_eq!(checks, all);
    for result in &results {
        assert!(
            result.outcome.is_ok() || matches!(result.check, HostCheck::Syncs | HostCheck::Overwrites),
            "{}: {:?}",
            result.check,
            result.outcome
        );
    }
    assert_eq!(std::fs::read_dir(directory.path()).expect("a directory").count(), 0);
    assert_eq!(
        require(&requirements(directory.path().to_owned())).map(|(backend, _)| backend),
        Ok(Backend::Uring)
    );
}

#[test]
fn unusable_directory_error_includes_path() {
    // Files cannot be created in a pseudo file system or a missing directory.
    for directory in ["/proc", "/does/not/exist"] {
        let error = require(&requirements(directory.into())).expect_err("probe should fail");
        assert!(matches!(error, ProbeError::DirectoryUnusable { .. }), "{error:?}");
        assert!(error.to_string().contains(directory), "{error}");
    }
}

#[test]
fn open_files_error_includes_current_and_required_limit() {
    let directory = directory();
    let mut requirements = requirements(directory.path().to_owned());
    // Exceeds fs.nr_open, so raising the limit fails even for root.
    requirements.open_files = 1 << 40;
    let error = require(&requirements).expect_err("probe should fail");
    let ProbeError::OpenFiles { soft, needed, .. } = error else { panic!("unexpected {error:?}") };
    assert_eq!(needed, 1 << 40);
    let message = error.to_string();
    assert!(message.contains(&soft.to_string()) && message.contains(&needed.to_string()), "{message}");
    assert!(error.remedy().contains("LimitNOFILE=1099511627776"));
}

/// These errors also explain why a node uses epoll.
#[test]
fn old_kernel_is_not_called_unsupported() {
    let release = || "5.10.0".to_owned();
    for error in [
        ProbeError::IoUringMissing { release: release() },
        ProbeError::KernelTooOld { release: release() },
        ProbeError::FeaturesMissing { missing: vec!["EXT_ARG"], release: release() },
    ] {
        assert!(!error.to_string().contains("required"), "{error}");
        assert!(error.remedy().contains("--io epoll"), "{}", error.remedy());
    }
}
