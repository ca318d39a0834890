//! The NoCloud seed: a FAT disk from which a guest configures itself (`docs/user/images.md`).
//!
//! cloud-init reads YAML, of which JSON is a subset. So no user's text can change a document's structure.

use std::io::{Cursor, Write};
use std::path::Path;

use files::user_dir::UserDir;
use files::{At, Result, disk};
use serde_json::{Map, Value, json};

use crate::card::Card;

// Files in a VM's directory. The seed has them under the same names.
pub(crate) const USER_DATA: &str = "user-data";
pub(crate) const AUTHORIZED_KEYS: &str = "authorized_keys";
pub(crate) const HOST_KEY: &str = "ssh_host_ed25519_key";
pub(crate) const PUBLIC_HOST_KEY: &str = "ssh_host_ed25519_key.pub";
pub(crate) const MEMBERS: &str = "members.sh";
pub(crate) const ON_CHANGE: &str = "on-change";
/// The disk's serial number.
pub(crate) const DISK: &str = "seed";

#[derive(Debug, Default)]
pub(crate) struct Seed<'a> {
    /// Distinguishes this VM from other clones of the same disk.
    pub identity: String,
    pub hostname: &'a str,
    pub cards: &'a [Card],
    pub user_data: String,
    pub authorized_keys: String,
    pub host_key: Option<(String, String)>,
    pub members: Option<String>,
}

impl<'a> Seed<'a> {
    pub fn read(dir: &UserDir, hostname: &'a str, cards: &'a [Card]) -> Result<Seed<'a>> {
        let text = |name| disk::optional(dir.text(name));
        Ok(Seed {
            identity: dir.inode.to_string(),
            hostname,
            cards,
            user_data: text(USER_DATA)?.unwrap_or_default(),
            authorized_keys: text(AUTHORIZED_KEYS)?.unwrap_or_default(),
            host_key: text(HOST_KEY)?.zip(text(PUBLIC_HOST_KEY)?),
            members: text(MEMBERS)?,
        })
    }

    /// Each card with its gateway. Only the first one that has a gateway gets the default route.
    fn routes(&self) -> impl Iterator<Item = (&Card, Option<std::net::Ipv4Addr>)> {
        let first = self.cards.iter().position(|card| card.network.gateway.is_some());
        self.cards
            .iter()
            .enumerate()
            .map(move |(index, card)| (card, card.network.gateway.filter(|_| first == Some(index))))
    }

    fn network_config(&self) -> Value {
        let mut ethernets = Map::new();
        for (index, (card, gateway)) in self.routes().enumerate() {
            let routes: Vec<_> = gateway.iter().map(|via| json!({ "to": "0.0.0.0/0", "via": via })).collect();
            let settings = json!({
                "match": { "macaddress": card.mac() },
                "addresses": [card.cidr()],
                "mtu": card.network.mtu(),
                "routes": routes,
                "nameservers": { "addresses": card.network.dns },
            });
            ethernets.insert(format!("eth{index}"), settings);
        }
        json!({ "version": 2, "ethernets": ethernets })
    }

    /// The user's own cloud-config overrides these keys.
    fn vendor_data(&self) -> Value {
        let mut config = json!({ "disable_root": false });
        if let Some((private, public)) = &self.host_key {
            config["ssh_keys"] = json!({ "ed25519_private": private, "ed25519_public": public });
        }
        if let Some(members) = &self.members {
            (config["bootcmd"], config["manage_etc_hosts"]) = (json!([["sh", "-c", members]]), json!(false));
        }
        config
    }

    fn files(&self) -> Vec<(&'static str, String)> {
        let network = self.network_config().to_string();
        // cloud-init applies a new network configuration only to a new instance.
        let instance = format!(
            "{}-{}-{:.8}",
            self.hostname,
            self.identity,
            blake3::hash(network.as_bytes()).to_hex().as_str()
        );
        let keys: Vec<_> = self.authorized_keys.lines().collect();
        let meta_data =
            json!({ "instance-id": instance, "local-hostname": self.hostname, "public-keys": keys });
        let interface = |(card, gateway): (&Card, Option<_>)| {
            format!(
                "{} {} {}\n",
                card.mac(),
                card.cidr(),
                gateway.as_ref().map(ToString::to_string).unwrap_or_default()
            )
        };
        let mut files = vec![
            ("meta-data", meta_data.to_string()),
            ("network-config", network),
            ("vendor-data", format!("#cloud-config\n{}\n", self.vendor_data())),
            (USER_DATA, self.user_data.clone()),
            ("hostname", format!("{}\n", self.hostname)),
            ("interfaces", self.routes().map(interface).collect()),
            (AUTHORIZED_KEYS, self.authorized_keys.clone()),
        ];
        files.extend(self.host_key.clone().map(|(private, _)| (HOST_KEY, private)));
        files.extend(self.members.clone().map(|members| (MEMBERS, members)));
        files
    }

    /// The bytes of the disk.
    pub fn image(&self) -> Result<Vec<u8>> {
        let files = self.files();
        let size = (2 * files.iter().map(|(_, text)| text.len()).sum::<usize>()).next_multiple_of(64 << 10)
            + (128 << 10);
        let mut disk = Cursor::new(vec![0; size]);
        let mut fill = || {
            fatfs::format_volume(&mut disk, fatfs::FormatVolumeOptions::new().volume_label(*b"CIDATA     "))?;
            disk.set_position(0);
            let filesystem = fatfs::FileSystem::new(&mut disk, fatfs::FsOptions::new())?;
            for (name, text) in &files {
                filesystem.root_dir().create_file(name)?.write_all(text.as_bytes())?;
            }
            filesystem.unmount()
        };
        fill().at("make", Path::new("the seed"))?;
        Ok(disk.into_inner())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_has_cloud_inits_label_and_keeps_text_as_text() {
        let (key, user_data) = ("ssh-ed25519 AAAA \"}, #a: [b", "#!/bin/sh\n".repeat(6000));
        let seed = Seed {
            hostname: "a",
            authorized_keys: key.into(),
            user_data: user_data.clone(),
            ..Seed::default()
        };
        let filesystem =
            fatfs::FileSystem::new(Cursor::new(seed.image().unwrap()), fatfs::FsOptions::new()).unwrap();
        assert_eq!(filesystem.read_volume_label_from_root_dir().unwrap().unwrap(), "CIDATA");
        let read = |name| std::io::read_to_string(filesystem.root_dir().open_file(name).unwrap()).unwrap();
        assert_eq!(serde_json::from_str::<Value>(&read("meta-data")).unwrap()["public-keys"], json!([key]));
        assert_eq!(read(USER_DATA), user_data);
    }
}
