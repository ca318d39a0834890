//! A problem of the cluster, with its kind and severity.

use serde::{Deserialize, Serialize};

/// How bad a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Users can work, but redundancy or capacity is reduced.
    Warning,
    /// Something does not work.
    Critical,
}

impl Severity {
    /// In lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// The kinds of problem. Rules, silences and webhooks depend on their names.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    strum::VariantNames,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs)]
pub enum Kind {
    NamespaceDown,
    NamespaceServerDown,
    BrickDown,
    DataUnavailable,
    ReplicasMissing,
    SpaceLow,
    CorruptBlock,
    ClockSkew,
    MountDown,
    MasterDown,
    MasterFailover,
    Configuration,
    QueueError,
    HostDown,
    Metric,
    ServiceDown,
    ServiceFailover,
    FilesystemFull,
    VmFailed,
    SnapshotLate,
    MirrorLag,
    MergesStalled,
    PoolAtRisk,
    PoolSpaceLow,
    JobsStalled,
    RebuildFailed,
    BrickSlow,
    ScrubLate,
    RepairSpaceLow,
    NamespaceSpaceLow,
    BackgroundPaused,
}

/// One problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Its kind.
    pub kind: Kind,
    /// The brick, pool, volume, host, service or VM. It is empty for the whole cluster.
    pub subject: String,
    /// How bad it is.
    pub severity: Severity,
    /// One clause.
    pub message: String,
}

impl Finding {
    /// `KIND` or `KIND:SUBJECT`.
    #[must_use]
    pub fn id(&self) -> String {
        let kind: &str = self.kind.into();
        if self.subject.is_empty() { kind.to_owned() } else { format!("{kind}:{}", self.subject) }
    }
}

/// The parts of a cluster that are checked separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Area {
    Namespace,
    Storage,
    Scheduler,
    Hosts,
    Services,
    Vms,
}

impl Area {
    /// Each area depends on those before it, or on none.
    pub const ALL: [Area; 6] =
        [Area::Namespace, Area::Storage, Area::Scheduler, Area::Hosts, Area::Services, Area::Vms];

    /// In lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["namespace", "storage", "scheduler", "hosts", "services", "vms"][self as usize]
    }
}

impl Kind {
    /// The area whose check decides whether the problem lasts.
    #[must_use]
    pub fn area(self) -> Area {
        use Kind as K;
        match self {
            K::NamespaceDown | K::NamespaceServerDown => Area::Namespace,
            K::BrickDown
            | K::DataUnavailable
            | K::ReplicasMissing
            | K::SpaceLow
            | K::CorruptBlock
            | K::ClockSkew
            | K::SnapshotLate
            | K::MirrorLag
            | K::MergesStalled
            | K::PoolAtRisk
            | K::PoolSpaceLow
            | K::JobsStalled
            | K::BrickSlow
            | K::ScrubLate
            | K::RepairSpaceLow
            | K::NamespaceSpaceLow
            | K::BackgroundPaused
            | K::RebuildFailed => Area::Storage,
            K::MountDown
            | K::MasterDown
            | K::MasterFailover
            | K::Configuration
            | K::QueueError
            | K::FilesystemFull => Area::Scheduler,
            K::HostDown | K::Metric => Area::Hosts,
            K::ServiceDown | K::ServiceFailover => Area::Services,
            K::VmFailed => Area::Vms,
        }
    }
}
