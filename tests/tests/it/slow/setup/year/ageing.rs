//! Events that take weeks or years. The test changes a date in a file instead of waiting.

use anyhow::Result;

use super::data::DATA_DIR;
use super::site::Site;
use super::trouble::{Step, Trouble};

/// Background work has been paused for three weeks, in the middle of a round. The rest of it would take a minute.
pub fn scrub_is_late(site: &mut Site, server: &str) -> Result<Trouble> {
    let script = format!(
        r#"mkdir /mnt/brickyard/unread; (cd /mnt/brickyard/unread; head -c 90M /dev/zero | tr '\0' x | split -b 2M; sync x*)
        brickyard brick background pause; unit=brickyard-brick@$(basename {DATA_DIR}); systemctl stop $unit
        printf '{{"due_ms":%s000,"after":{{"ino":1,"index":0}},"done_bytes":0,"bad_chunks":0,"lost_blocks":0}}' \
          $(date -d '3 weeks ago' +%s) >{DATA_DIR}/scrub
        systemctl start $unit"#
    );
    site.hosts.sh(server, &script)?;
    let steps = [Step::of("scrub_late", "Resume the work"), Step::of("scrub_late", "Scrub it now")];
    let trouble = Trouble::new(&["scrub_late", "background_paused"], steps).or(&["brick_down"]);
    Ok(Trouble { removal: "rm -r /mnt/brickyard/unread", ..trouble })
}

/// The administrator's credential is replaced by one that has 30 days left. `join` tells the cluster of it.
pub fn credential_ages(site: &mut Site, server: &str) -> Result<Trouble> {
    let script = r#"old=/srv/brickyard/namespace/admin.cred; authority=/srv/brickyard/namespace/ca.pem
        node=$(openssl rand -hex 16); domain=$(sed -n 's/^cluster //p' $old).brickyard
        openssl req -x509 -key $old -CA $authority -CAkey $authority -days 30 -subj "/CN=Brickyard admin $node" \
          -addext subjectAltName=DNS:$node.admin.$domain,DNS:$domain -addext basicConstraints=CA:FALSE >aged.pem
        { sed "s/^node .*/node $node/; /BEGIN CERTIFICATE/,\$d" $old; cat aged.pem; sed '1,/END CERTIFICATE/d' $old; } >aged.cred
        install -m 600 aged.cred $old; rm aged.pem aged.cred; brickyard join"#;
    site.hosts.sh(server, script)?;
    Ok(Trouble::new(&["credential_expires"], [Step::new("Renew the host's credentials")]))
}
