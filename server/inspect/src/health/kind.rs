//! The kinds of findings, and where the manual continues for each.

/// A kind of problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    NoResponse,
    GroupDown,
    GroupStateLost,
    NoLeader,
    NoQuorum,
    LeaderUnreachable,
    CommitsStalled,
    NotBootstrapped,
    WaitingForInit,
    GracePeriod,
    WaitingForRestore,
    InitialStatesDiffer,
    PartlyRestored,
    SeveralClusters,
    SeveralEpochs,
    LogConflict,
    DuplicateNode,
    MemberLostEntries,
    RolledBack,
    DataDirectoryLost,
    NoQuorumWithDiskSpace,
    DiskFull,
    QuorumAtRisk,
    MemberUnreachable,
    MemberPartitioned,
    MemberStalled,
    LargeFramesLost,
    FollowersPartitioned,
    MemberLagging,
    DiskStalled,
    DiskSlow,
    CallerRefused,
    PolicyDiffers,
    AccessSettingsDiffer,
    Certificate,
    BackupFailed,
    BackupOverdue,
    CellNearlyFull,
    ChangeUnfinished,
    MemberStateLost,
    NodeIdReused,
    WaitingToJoin,
    AddressUnknown,
    ReplyNotUnderstood,
    TimedOut,
}

impl Kind {
    /// Returns a short, stable identifier that scripts can match on.
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::NoResponse => "no response",
            Kind::GroupDown => "group down",
            Kind::GroupStateLost => "group state lost",
            Kind::NoLeader => "no leader",
            Kind::NoQuorum => "no quorum",
            Kind::LeaderUnreachable => "leader unreachable",
            Kind::CommitsStalled => "commits stalled",
            Kind::NotBootstrapped => "not bootstrapped",
            Kind::WaitingForInit => "waiting for init",
            Kind::GracePeriod => "grace period",
            Kind::WaitingForRestore => "waiting for restore",
            Kind::InitialStatesDiffer => "initial states differ",
            Kind::PartlyRestored => "partly restored",
            Kind::SeveralClusters => "several clusters",
            Kind::SeveralEpochs => "several epochs",
            Kind::LogConflict => "log conflict",
            Kind::DuplicateNode => "duplicate node",
            Kind::MemberLostEntries => "member lost entries",
            Kind::RolledBack => "rolled back",
            Kind::DataDirectoryLost => "data directory lost",
            Kind::NoQuorumWithDiskSpace => "no quorum with disk space",
            Kind::DiskFull => "disk full",
            Kind::QuorumAtRisk => "quorum at risk",
            Kind::MemberUnreachable => "member unreachable",
            Kind::MemberPartitioned => "member partitioned",
            Kind::MemberStalled => "member stalled",
            Kind::LargeFramesLost => "large frames lost",
            Kind::FollowersPartitioned => "followers partitioned",
            Kind::MemberLagging => "member lagging",
            Kind::DiskStalled => "disk stalled",
            Kind::DiskSlow => "disk slow",
            Kind::CallerRefused => "caller refused",
            Kind::PolicyDiffers => "policy differs",
            Kind::AccessSettingsDiffer => "access settings differ",
            Kind::Certificate => "certificate",
            Kind::BackupFailed => "backup failed",
            Kind::BackupOverdue => "backup overdue",
            Kind::CellNearlyFull => "cell nearly full",
            Kind::ChangeUnfinished => "change unfinished",
            Kind::MemberStateLost => "member state lost",
            Kind::NodeIdReused => "node id reused",
            Kind::WaitingToJoin => "waiting to join",
            Kind::AddressUnknown => "address unknown",
            Kind::ReplyNotUnderstood => "reply not understood",
            Kind::TimedOut => "timed out",
        }
    }

    /// Returns the section of the manual that has the next steps.
    pub(super) fn section(self) -> String {
        let (heading, page) = match self {
            Kind::NoResponse
            | Kind::GroupDown
            | Kind::GroupStateLost
            | Kind::NoLeader
            | Kind::NoQuorum
            | Kind::LeaderUnreachable
            | Kind::CommitsStalled
            | Kind::NotBootstrapped
            | Kind::WaitingForInit
            | Kind::GracePeriod => ("Locks are not granted", "runbook"),
            Kind::WaitingForRestore | Kind::InitialStatesDiffer => ("A restore fails", "runbook"),
            Kind::PartlyRestored => ("Only some nodes were restored", "runbook"),
            Kind::SeveralClusters
            | Kind::SeveralEpochs
            | Kind::LogConflict
            | Kind::DuplicateNode
            | Kind::MemberLostEntries => ("Replicas are inconsistent", "runbook"),
            Kind::RolledBack => ("A cluster was rolled back", "runbook"),
            Kind::DataDirectoryLost => ("A data directory was emptied", "runbook"),
            Kind::NoQuorumWithDiskSpace | Kind::DiskFull => ("A disk is full", "runbook"),
            Kind::QuorumAtRisk
            | Kind::MemberUnreachable
            | Kind::MemberPartitioned
            | Kind::MemberStalled
            | Kind::TimedOut
            | Kind::LargeFramesLost => ("A node is unreachable or rejected", "runbook"),
            Kind::FollowersPartitioned => ("Followers cannot reach each other", "runbook"),
            Kind::MemberLagging => ("A node stays behind", "runbook"),
            Kind::DiskStalled => ("A disk fails or data is corrupt", "runbook"),
            Kind::DiskSlow => ("Requests are slow", "runbook"),
            Kind::CallerRefused => ("Requests are rejected", "runbook"),
            Kind::PolicyDiffers | Kind::AccessSettingsDiffer | Kind::Certificate => {
                ("Certificates or policies are out of date", "runbook")
            }
            Kind::BackupFailed | Kind::BackupOverdue => ("Backups fail", "runbook"),
            Kind::CellNearlyFull => ("A cell is nearly full", "runbook"),
            Kind::ChangeUnfinished => ("A membership change fails", "runbook"),
            Kind::MemberStateLost | Kind::NodeIdReused => ("Replace a node", "membership"),
            Kind::WaitingToJoin => ("Add a node", "membership"),
            Kind::AddressUnknown => ("Change a node's addresses", "membership"),
            Kind::ReplyNotUnderstood => ("Upgrade", "upgrade"),
        };
        format!("\"{heading}\" in docs/ops/{page}.md")
    }
}
