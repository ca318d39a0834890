//! The tokens that admit hosts.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

use super::same;

#[test]
fn a_revoked_token_admits_no_host() -> Result<()> {
    let mut hosts = Fresh::bare(1, 1)?;
    hosts.set_up()?;
    let token = hosts.sh("server1", "brickyard token host --no-admin")?;
    // `setup` has used one token itself, and has printed another.
    let listed = hosts.sh("server1", "brickyard token list")?;
    ensure!(listed.lines().count() == 4 && listed.contains("host --no-admin     0     1"), "{listed}");

    hosts.sh("server1", &format!("brickyard token revoke {token}"))?;
    let refusal = hosts.refusal("node1", &format!("echo {token} | brickyard join -"))?;
    ensure!(refusal.contains("was revoked"), "{refusal}");
    let refusal = hosts.refusal("server1", &format!("brickyard token revoke {token}"))?;
    ensure!(refusal.contains("no valid token") && !refusal.contains(&token), "{refusal}");

    let ids = "brickyard token list | awk 'NR > 1 { print $1 }'";
    same(&hosts.sh("server1", &format!("{ids} | xargs -n1 brickyard token revoke >/dev/null; {ids}"))?, "")?;
    hosts.join("node1")
}
