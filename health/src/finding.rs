//! A problem of the cluster, with its kind, severity and remedies.

use serde::{Deserialize, Serialize};

use crate::remedy::{Installation, Remedy};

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
    strum::EnumString,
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
    NoRedundancy,
    LinkDown,
    CredentialExpires,
    BackupLate,
    GpusMissing,
    NotRunning,
    VmWaits,
}

/// The condition of a cluster, from the best to the worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// There is no finding.
    Healthy,
    /// Every part works, but the cluster has too few parts to survive the loss of one.
    AtRisk,
    /// A new leader has not heard from all bricks yet.
    Waiting,
    /// All data can be read, but something needs attention.
    #[default]
    Degraded,
    /// Some file data is lost, or may be.
    Lost,
    /// Some data cannot be read until servers return.
    Unavailable,
    /// A new cluster has too few bricks to store data.
    Empty,
    /// The namespace cannot read all of its own state.
    Damaged,
    /// The namespace was rolled back, and serves nothing yet.
    Behind,
}

impl Condition {
    /// The word that programs read.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Condition::Healthy => "healthy",
            Condition::AtRisk => "at_risk",
            Condition::Waiting | Condition::Empty => "waiting",
            Condition::Degraded => "degraded",
            Condition::Lost => "lost",
            Condition::Unavailable => "unavailable",
            Condition::Damaged => "damaged",
            Condition::Behind => "behind",
        }
    }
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
    /// The condition that it gives the cluster.
    #[serde(default)]
    pub condition: Condition,
    /// The host of a process that does not answer.
    #[serde(default)]
    pub host: Option<String>,
    /// The alternatives, from the most common cause to the most drastic step.
    #[serde(default)]
    pub remedies: Vec<Remedy>,
}

impl Finding {
    /// A finding without a remedy.
    pub fn new(
        severity: Severity,
        kind: Kind,
        subject: impl ToString,
        message: impl Into<String>,
    ) -> Finding {
        Finding {
            kind,
            subject: subject.to_string(),
            severity,
            message: message.into(),
            condition: Condition::Degraded,
            host: None,
            remedies: Vec::new(),
        }
    }

    /// A finding with [`Severity::Warning`].
    pub fn warning(kind: Kind, subject: impl ToString, message: impl Into<String>) -> Finding {
        Finding::new(Severity::Warning, kind, subject, message)
    }

    /// A finding with [`Severity::Critical`].
    pub fn critical(kind: Kind, subject: impl ToString, message: impl Into<String>) -> Finding {
        Finding::new(Severity::Critical, kind, subject, message)
    }

    /// Adds remedies.
    #[must_use]
    pub fn with(mut self, remedies: impl IntoIterator<Item = Remedy>) -> Finding {
        self.remedies.extend(remedies);
        self
    }

    /// Keeps the remedies that work in an installation.
    #[must_use]
    pub fn fitted_to(self, installation: &Installation) -> Finding {
        let remedies =
            self.remedies.into_iter().filter_map(|remedy| remedy.fitted_to(installation)).collect();
        Finding { remedies, ..self }
    }

    /// The area whose check decides whether the problem lasts.
    #[must_use]
    pub fn area(&self) -> Area {
        use Kind as K;
        match self.kind {
            K::NoRedundancy if self.subject == "namespace" => Area::Namespace,
            K::NoRedundancy if self.subject == "master" => Area::Scheduler,
            K::NamespaceDown | K::NamespaceServerDown | K::CredentialExpires => Area::Namespace,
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
            | K::RebuildFailed
            | K::NoRedundancy
            | K::LinkDown => Area::Storage,
            K::MountDown
            | K::MasterDown
            | K::MasterFailover
            | K::Configuration
            | K::QueueError
            | K::FilesystemFull => Area::Scheduler,
            K::HostDown | K::Metric | K::BackupLate | K::GpusMissing | K::NotRunning => Area::Hosts,
            K::ServiceDown | K::ServiceFailover => Area::Services,
            K::VmFailed | K::VmWaits => Area::Vms,
        }
    }

    pub(crate) fn means(self, condition: Condition) -> Finding {
        Finding { condition, ..self }
    }

    pub(crate) fn on(self, host: &str) -> Finding {
        Finding { host: Some(host.to_owned()), ..self }
    }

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

    /// Whether its check reads the mount. The others ask the namespace.
    #[must_use]
    pub fn is_on_mount(self) -> bool {
        self > Area::Storage
    }

    /// In lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["namespace", "storage", "scheduler", "hosts", "services", "vms"][self as usize]
    }
}

impl Kind {
    /// Whether the problem is that a copy of data, or a namespace server, is missing now. No server may restart meanwhile,
    /// and the problem cannot be accepted.
    #[must_use]
    pub fn is_missing_copy(self) -> bool {
        matches!(
            self,
            Kind::NamespaceDown | Kind::NamespaceServerDown | Kind::DataUnavailable | Kind::ReplicasMissing
        )
    }
}
