//! The commands that add a missing part of a cluster. Messages of all crates end with these texts.

/// For a host that may belong to no cluster.
pub const NO_CLUSTER: &str =
    "`brickyard setup` creates a cluster, and `brickyard join -` adds this host to one";
/// For a cluster in which no namespace server answers.
pub const START_NAMESPACE: &str =
    "`systemctl enable --now brickyard-namespace` starts a namespace server on its host";
/// For a cluster without an active master.
pub const START_MASTER: &str =
    "start one with `systemctl enable --now brickyard-master` or `brickyard master --root MNT/.cluster`";
/// For a cluster without an agent.
pub const START_AGENT: &str = "`systemctl enable --now brickyard-agent` starts an agent on a host";
/// For a cluster with too few bricks.
pub const ADD_BRICK: &str = "`brickyard join - --disk DISK` or `brickyard brick add` adds one";
