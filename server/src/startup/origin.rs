//! Stops a node from bootstrapping cells that should have been restored, whose tokens would start from zero.

use lockstep_node::NodeError;
use lockstep_node::marker::{RESTORING_FILE, UNUSED_FILE};
use lockstep_wire::ClusterId;

use crate::config::ServeConfig;

/// Checks that the node may start from its directory, which is formatted for `cluster`.
///
/// Fails if a restore is unfinished, or if the directory was formatted by hand and either the node is unattended
/// or its backup prefix has backups of `cluster` or cannot be listed.
pub(crate) async fn check(settings: &ServeConfig, cluster: ClusterId) -> Result<(), NodeError> {
    let data = &settings.node.data;
    let refuse = |reason: String| Err(NodeError::Unusable { path: data.clone(), reason });
    if data.join(RESTORING_FILE).exists() {
        return refuse("a restore was interrupted; run the same `lockstep restore` again".to_owned());
    }
    if !data.join(UNUSED_FILE).exists() || settings.node.is_joining {
        return Ok(());
    }
    if settings.unattended.is_some() {
        return refuse(
            "the directory was formatted by hand and not restored, so its fencing tokens would start from zero; \
             run `lockstep restore`, or empty the directory"
                .to_owned(),
        );
    }
    let Some(backup) = &settings.backup else { return Ok(()) };
    match backup.clusters().await {
        Ok(clusters) if clusters.contains(&cluster.to_string()) => refuse(format!(
            "the directory is newly formatted, but {} has backups of cluster {cluster}, so its fencing tokens \
             would go back. If the cluster is lost, run `lockstep restore`. If only this node is, replace it \
             under a new id. To start over, format all nodes with a new cluster id",
            backup.prefix()
        )),
        Ok(clusters) => {
            if !clusters.is_empty() {
                tracing::warn!(
                    "this new cluster's fencing tokens start from zero, but {} has backups of another cluster; if \
                     this one replaces it, stop all nodes and run `lockstep restore`",
                    backup.prefix()
                );
            }
            Ok(())
        }
        Err(error) => Err(NodeError::Data {
            path: data.clone(),
            reason: format!(
                "the directory is newly formatted, and the backup prefix cannot be listed, so it may have backups: \
                 {error}. If this cluster has never granted a lock, you can start once without `[backup]`"
            ),
        }),
    }
}
