//! Lists, issues, renews and revokes credentials.

use wire::id::NodeId;
use wire::join::{MAX_HOST_BYTES, PublicKey};
use wire::map::ClusterMap;
use wire::meta::{AuthorityText, ClusterReply, ClusterStatus, CredentialInfo, CredentialRequest};
use wire::net::{Holder, Peer, Restrictions, Role};
use wire::status::Status;
use wire::version::{Added, VERDICT};

use crate::auth::Auth;
use crate::auth::replicated::{credentials, tokens};
use crate::command::{NewToken, Op};
use crate::error::Error;
use crate::store::keys;
use crate::txn::load;

impl Auth {
    /// Answers a request that the caller's role allows.
    pub(crate) async fn credentials(
        &self,
        peer: &Peer,
        request: CredentialRequest,
    ) -> Result<ClusterReply, Status> {
        match request {
            CredentialRequest::List { after } => {
                self.ctx.log.read_barrier().await?;
                // `brickyard init` issues these two before there is a register.
                self.register_caller(peer, "").await;
                self.register_if_unknown(self.ctx.net.holder(), "").await;
                let page =
                    credentials::list(&*self.ctx.db, after).map_err(|error| self.ctx.store_failed(&error))?;
                Ok(ClusterReply::Credentials(page))
            }
            CredentialRequest::Revoke(node) if node == peer.identity.node => Err(Status::Malformed),
            CredentialRequest::Revoke(node) => self.ctx.propose_admin(Op::Revoke(node)).await,
            CredentialRequest::Renew(key) => {
                let holder = (peer.identity.role, peer.identity.node);
                self.issue(holder, peer.restrictions, &key, "").await.map(ClusterReply::Certificate)
            }
            CredentialRequest::MakeToken { hash, ttl_s, uses, restrictions } => {
                let token = NewToken { hash, role: Role::Client, ttl_s, uses, purpose: Default::default() };
                self.create_token(token, restrictions).await
            }
            CredentialRequest::SetHost(Added(host)) => {
                let Peer { identity, restrictions, expires_s, .. } = *peer;
                let holder = Holder { identity, restrictions, expires_s };
                self.ctx.propose(Op::RecordCredential(info(holder, &host))).await.map(|_| ClusterReply::Done)
            }
            CredentialRequest::ListTokens(_) => {
                self.ctx.log.read_barrier().await?;
                let all = tokens::list(&*self.ctx.db, self.steady_now());
                Ok(ClusterReply::Tokens(Added(all.map_err(|error| self.ctx.store_failed(&error))?)))
            }
            CredentialRequest::RevokeToken(hash) => {
                self.ctx.propose(Op::RevokeToken(hash)).await?;
                tracing::info!("revoked a join token");
                Ok(ClusterReply::Done)
            }
        }
    }

    /// See [`ClusterStatus::expiring`].
    pub(crate) fn expiring(&self, map: &ClusterMap) -> Result<Vec<CredentialInfo>, Error> {
        if map.version() < VERDICT || self.ctx.config.authority.is_none() {
            return Ok(Vec::new());
        }
        let mut all: Vec<CredentialInfo> = Vec::new();
        loop {
            let page = credentials::list(&*self.ctx.db, all.last().map(|last| last.node))?;
            if page.is_empty() {
                break;
            }
            all.extend(page);
        }
        // `brickyard init` issues this server's credential before there is a register.
        let own = info(self.ctx.net.holder(), "");
        if all.iter().all(|known| known.node != own.node) {
            all.push(own);
        }
        let now_s = self.ctx.wall_now().secs;
        let notice = now_s..now_s + ClusterStatus::EXPIRY_NOTICE_S;
        all.retain(|known| notice.contains(&known.expires_s) && !map.revoked.contains(&known.node));
        Ok(all)
    }

    /// Signs a certificate and registers it.
    pub(super) async fn issue(
        &self,
        holder: (Role, NodeId),
        restrictions: Restrictions,
        key: &PublicKey,
        host: &str,
    ) -> Result<String, Status> {
        let authority = self.ctx.config.authority.as_ref().ok_or(Status::Forbidden)?;
        let (certificate, holder) = authority.certify_as(holder, restrictions, key).map_err(|error| {
            tracing::error!(%error, "could not sign a certificate");
            Status::Malformed
        })?;
        self.ctx.propose(Op::RecordCredential(info(holder, host))).await?;
        Ok(certificate)
    }

    /// Registers the caller's credential if it is unknown: a holder of the authority's key can issue one by itself.
    pub(crate) async fn register_caller(&self, peer: &Peer, host: &str) {
        let Peer { identity, restrictions, expires_s, .. } = *peer;
        self.register_if_unknown(Holder { identity, restrictions, expires_s }, host).await;
    }

    async fn register_if_unknown(&self, holder: Holder, host: &str) {
        // Without an authority, as in `brickyard up`, the processes make their own credentials at every start.
        // A new leader must know of the restricted ones, whose access grants it inherits.
        if self.ctx.config.authority.is_none() && !holder.restrictions.hides_files() {
            return;
        }
        let known = load::<CredentialInfo>(&*self.ctx.db, &keys::credential(holder.identity.node));
        let registered = match known {
            Ok(Some(known)) if host.is_empty() || !known.host.is_empty() => return,
            Ok(_) => self.ctx.propose(Op::RecordCredential(info(holder, host))).await.map(drop),
            Err(error) => Err(self.ctx.store_failed(&error)),
        };
        if let Err(status) = registered {
            tracing::debug!(%status, "could not register a credential; trying again at its next use");
        }
    }

    /// The certificate authority that signs the credentials of new nodes.
    pub(crate) fn authority(&self) -> Result<ClusterReply, Status> {
        let authority = self.ctx.config.authority.as_ref().ok_or(Status::Forbidden)?;
        Ok(ClusterReply::Authority(AuthorityText(authority.to_pem())))
    }
}

fn info(holder: Holder, host: &str) -> CredentialInfo {
    let Holder { identity, restrictions, expires_s } = holder;
    let host = host.char_indices().take_while(|(at, _)| *at < MAX_HOST_BYTES).map(|(_, char)| char).collect();
    CredentialInfo { node: identity.node, role: identity.role, restrictions, expires_s, host }
}
