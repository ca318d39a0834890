//! The cluster's authority and the certificates of the roles that run in this process.

use anyhow::{Context, Result};
use cli::dirs;
use cli::dirs::up_dir::{State, UpDir};
use wire::id::{ClusterId, NodeId};
use wire::net::pki::random_id;
use wire::net::{Authority, Credential, MemoryHub, Net, NetConfig, Role};

/// The certificate authority, which the first start creates.
pub struct Credentials {
    authority: Authority,
}

impl Credentials {
    /// Loads or creates the certificate authority and the administrator's credential.
    ///
    /// # Errors
    /// The authority belongs to another cluster, is damaged or lost, or cannot be written.
    pub fn open(data_dir: &UpDir, cluster: ClusterId) -> Result<Self> {
        let (path, admin) = (data_dir.join("ca.pem"), data_dir.join("admin.cred"));
        let authority = if path.exists() {
            let advice = format!(
                "restore it from a backup and start again (without a backup, remove it and {}: both are then \
                 recreated, and all earlier credentials become invalid)",
                admin.display()
            );
            dirs::with_advice(Authority::load(&path), &advice)?
        } else {
            if data_dir.identity.state == State::Ready {
                // A new authority would silently lock out every existing credential.
                anyhow::ensure!(
                    !admin.exists(),
                    "{} is missing: it is the cluster's authority, which issues every credential; restore it from a \
                     backup and start again (without a backup, remove {} too: both are then recreated, and all \
                     earlier credentials become invalid)",
                    path.display(),
                    admin.display()
                );
                tracing::warn!(
                    authority = %path.display(),
                    "the cluster's authority and the administrator's credential are missing: both are recreated, and \
                     all earlier credentials are invalid"
                );
            }
            let made = Authority::create(cluster)?;
            made.save(&path)?;
            made
        };
        anyhow::ensure!(
            authority.cluster() == cluster,
            "{} is the authority of cluster {}, not of {cluster}: restore the right file",
            path.display(),
            authority.cluster()
        );
        if !admin.exists() {
            authority.issue(Role::Admin, NodeId(random_id()?))?.save(&admin)?;
        }
        Ok(Self { authority })
    }

    /// Creates the network endpoint of one role, with a certificate that exists only in memory.
    ///
    /// # Errors
    /// The certificate cannot be issued.
    pub fn net(&self, role: Role, node: NodeId) -> Result<Net> {
        let credential: Credential = self.authority.issue(role, node)?;
        Net::new(&credential, MemoryHub::new(), NetConfig::default())
            .with_context(|| format!("cannot set up the network for role {role}"))
    }
}
