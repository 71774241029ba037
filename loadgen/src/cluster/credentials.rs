//! The credentials that all of the generator's connections use.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use lockstep_client::{Credentials, TlsOptions};
use lockstep_local::cluster::Cluster;

static IS_LOCAL_TLS: AtomicBool = AtomicBool::new(false);

fn current() -> MutexGuard<'static, Credentials> {
    static CURRENT: LazyLock<Mutex<Credentials>> = LazyLock::new(Mutex::default);
    CURRENT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sets the credentials for an external cluster, and whether local clusters use mutual TLS.
pub(crate) fn configure(
    tls: TlsOptions,
    token_file: Option<&Path>,
    is_local_tls: bool,
) -> anyhow::Result<()> {
    IS_LOCAL_TLS.store(is_local_tls, Ordering::Relaxed);
    current().tls = tls.load()?;
    current().load_token(token_file)?;
    Ok(())
}

/// Returns the credentials for the cluster under test.
pub(crate) fn credentials() -> Credentials {
    current().clone()
}

/// Switches to a local cluster that has not started yet, and gives it certificates if requested. It shares the
/// CA of the previous one if that still exists, so that one set of credentials serves both.
pub(crate) fn use_local(mut cluster: Cluster) -> Cluster {
    if IS_LOCAL_TLS.load(Ordering::Relaxed) {
        let bundle = current().tls.as_ref().and_then(|tls| tls.options().ca.clone());
        match bundle.as_deref().and_then(Path::parent).filter(|directory| directory.join("ca.key").exists()) {
            Some(directory) => cluster.enable_tls_with_ca(directory),
            None => cluster.enable_tls(""),
        }
    }
    current().tls.clone_from(&cluster.tls);
    cluster
}
