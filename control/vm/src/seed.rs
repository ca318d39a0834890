//! The NoCloud seed: a FAT disk from which a guest configures itself (`docs/user/images.md`).
//!
//! cloud-init reads YAML, of which JSON is a subset. So no user's text can change a document's structure.
//!
//! cloud-init repeats its first boot for each new instance ID, so each seed of a VM takes over the ID of the one before
//! (`a_guest_keeps_its_instance_id`).

use std::fs::File;
use std::io::{self, Cursor, Read, Write};
use std::net::Ipv4Addr;
use std::path::Path;

use files::user_dir::UserDir;
use files::{At, Error, Result, disk};
use serde_json::{Map, Value, json};

use crate::card::Card;

// Files in a VM's directory. The seed has them under the same names.
pub(crate) const USER_DATA: &str = "user-data";
pub(crate) const AUTHORIZED_KEYS: &str = "authorized_keys";
pub(crate) const HOST_KEY: &str = "ssh_host_ed25519_key";
pub(crate) const PUBLIC_HOST_KEY: &str = "ssh_host_ed25519_key.pub";
pub(crate) const MEMBERS: &str = "members.sh";
pub(crate) const ON_CHANGE: &str = "on-change";
/// The seed's own name in a VM's directory.
pub(crate) const FILE: &str = "seed.img";
/// More than any seed has.
const BYTES_MAX: u64 = 16 << 20;
/// The disk's serial number.
pub(crate) const DISK: &str = "seed";

#[derive(Debug, Default)]
pub(crate) struct Seed<'a> {
    /// Distinguishes this VM from other clones of the same disk.
    pub identity: String,
    /// The ID that the guest already knows.
    pub instance_id: Option<String>,
    pub hostname: &'a str,
    pub cards: &'a [Card],
    /// The host's name servers, for a network with NAT that names none.
    pub name_servers: Vec<Ipv4Addr>,
    pub user_data: String,
    pub authorized_keys: String,
    pub host_key: Option<(String, String)>,
    pub members: Option<String>,
}

/// The instance ID in a seed.
fn instance_id_in(seed: File) -> io::Result<String> {
    let (mut bytes, mut text) = (Vec::new(), Vec::new());
    seed.take(BYTES_MAX).read_to_end(&mut bytes)?;
    let filesystem = fatfs::FileSystem::new(Cursor::new(bytes), fatfs::FsOptions::new())?;
    filesystem.root_dir().open_file("meta-data")?.take(BYTES_MAX).read_to_end(&mut text)?;
    let meta_data: Value = serde_json::from_slice(&text)?;
    meta_data["instance-id"].as_str().map(str::to_owned).ok_or_else(|| io::Error::other("it has none"))
}

/// The name servers in a `resolv.conf` that a guest can reach.
fn name_servers_in(text: &str) -> Vec<Ipv4Addr> {
    let addresses =
        text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    addresses
        .filter_map(|word| word.parse().ok())
        .filter(|address: &Ipv4Addr| !address.is_loopback())
        .collect()
}

/// With systemd-resolved, the first file names only the loopback, and the second the real servers.
fn name_servers_of_host() -> Vec<Ipv4Addr> {
    let texts = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"].map(std::fs::read_to_string);
    texts.iter().flatten().map(|text| name_servers_in(text)).find(|all| !all.is_empty()).unwrap_or_default()
}

impl<'a> Seed<'a> {
    pub fn read(dir: &UserDir, hostname: &'a str, cards: &'a [Card]) -> Result<Seed<'a>> {
        let text = |name| disk::optional(dir.text(name));
        let instance_id = disk::optional(dir.file(FILE))?.map(instance_id_in).transpose().map_err(|why| {
            Error::Refused(format!(
                "can't read the instance ID in {FILE}: {why}; without that file the guest repeats its first boot"
            ))
        })?;
        Ok(Seed {
            identity: dir.inode.to_string(),
            instance_id,
            name_servers: name_servers_of_host(),
            hostname,
            cards,
            user_data: text(USER_DATA)?.unwrap_or_default(),
            authorized_keys: text(AUTHORIZED_KEYS)?.unwrap_or_default(),
            host_key: text(HOST_KEY)?.zip(text(PUBLIC_HOST_KEY)?),
            members: text(MEMBERS)?,
        })
    }

    /// Each card, and whether it has the default route. That is the first one with a gateway or with DHCP.
    fn routes(&self) -> impl Iterator<Item = (&Card, bool)> {
        let first = self.cards.iter().position(|card| card.network.gateway.is_some() || card.network.dhcp);
        self.cards.iter().enumerate().map(move |(index, card)| (card, first == Some(index)))
    }

    fn name_servers_of<'b>(&'b self, card: &'b Card) -> &'b [Ipv4Addr] {
        if card.network.nat && card.network.dns.is_empty() { &self.name_servers } else { &card.network.dns }
    }

    fn network_config(&self) -> Value {
        let mut ethernets = Map::new();
        for (index, (card, is_default)) in self.routes().enumerate() {
            let gateway = card.network.gateway.filter(|_| is_default);
            let routes: Vec<_> = gateway.iter().map(|via| json!({ "to": "0.0.0.0/0", "via": via })).collect();
            let (matched, mtu) = (json!({ "macaddress": card.mac() }), card.network.mtu());
            let settings = if card.network.dhcp {
                // All clones of an image may have the same machine ID, which is the usual identifier.
                json!({
                    "match": matched,
                    "mtu": mtu,
                    "dhcp4": true,
                    "dhcp-identifier": "mac",
                    "dhcp4-overrides": { "use-routes": is_default },
                })
            } else {
                json!({
                    "match": matched,
                    "addresses": [card.cidr()],
                    "mtu": mtu,
                    "routes": routes,
                    "nameservers": { "addresses": self.name_servers_of(card) },
                })
            };
            ethernets.insert(format!("eth{index}"), settings);
        }
        json!({ "version": 2, "ethernets": ethernets })
    }

    /// The user's own cloud-config overrides these keys.
    fn vendor_data(&self) -> Value {
        // By default cloud-init applies the network configuration only at the first boot.
        let updates = json!({ "network": { "when": ["boot-new-instance", "boot"] } });
        let mut config = json!({ "disable_root": false, "updates": updates });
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
        // A stored VM may have no ID. It keeps this one, because another would make cloud-init run again.
        let instance = self.instance_id.clone().unwrap_or_else(|| {
            let digest = blake3::hash(network.as_bytes()).to_hex();
            format!("{}-{}-{:.8}", self.hostname, self.identity, digest.as_str())
        });
        let keys: Vec<_> = self.authorized_keys.lines().collect();
        let meta_data =
            json!({ "instance-id": instance, "local-hostname": self.hostname, "public-keys": keys });
        let interface = |(card, is_default): (&Card, bool)| {
            let address = if card.network.dhcp { "dhcp".to_owned() } else { card.cidr() };
            let gateway = card.network.gateway.filter(|_| is_default).map(|gateway| gateway.to_string());
            format!("{} {address} {}\n", card.mac(), gateway.unwrap_or_default())
        };
        let name_servers = self.cards.iter().flat_map(|card| self.name_servers_of(card));
        let mut files = vec![
            ("meta-data", meta_data.to_string()),
            ("network-config", network),
            ("vendor-data", format!("#cloud-config\n{}\n", self.vendor_data())),
            (USER_DATA, self.user_data.clone()),
            ("hostname", format!("{}\n", self.hostname)),
            ("interfaces", self.routes().map(interface).collect()),
            ("resolv.conf", name_servers.map(|address| format!("nameserver {address}\n")).collect()),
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
    fn each_card_is_configured_for_its_kind_of_network() {
        let networks = "[[network]]\nname = 'out'\nvxlan = 9\nsubnet = '10.9.0.0/24'\nnat = true\n\
                        [[network]]\nname = 'site'\nbridge = 'br0'\ndhcp = true\n";
        let config = plan::config::testing::parse(&[("machines.toml", networks)]).unwrap().machines;
        let cards = [("out", [10, 9, 0, 2]), ("site", [240, 0, 0, 1])].map(|(name, address)| Card {
            network: config.network(name).unwrap().clone(),
            address: address.into(),
        });
        let name_servers =
            name_servers_in("nameserver 127.0.0.53\nnameserver ::1\nnameserver\t192.0.2.53 # ours\n");
        let seed = Seed { cards: &cards, name_servers, ..Seed::default() };
        let (config, files) = (seed.network_config(), seed.files());
        let [nat, dhcp] = ["eth0", "eth1"].map(|name| &config["ethernets"][name]);
        assert_eq!(
            [&nat["routes"][0]["via"], &nat["nameservers"]["addresses"][0]],
            ["10.9.0.1", "192.0.2.53"]
        );
        assert_eq!([&dhcp["dhcp4"], &dhcp["dhcp4-overrides"]["use-routes"]], [true, false]);
        let interfaces = "02:b7:0a:09:00:02 10.9.0.2/24 10.9.0.1\n02:b7:f0:00:00:01 dhcp \n";
        assert!(files.contains(&("interfaces", interfaces.into())));
        assert!(files.contains(&("resolv.conf", "nameserver 192.0.2.53\n".into())));
    }

    #[test]
    fn a_guest_keeps_its_instance_id() {
        let ids = |dir: &Path, hostname| {
            let dir = UserDir::open(dir).unwrap();
            let image = Seed::read(&dir, hostname, &[]).unwrap().image().unwrap();
            disk::Disk::default().publish(&dir.path(), FILE, &image, 0o600).unwrap();
            instance_id_in(dir.file(FILE).unwrap()).unwrap()
        };
        let [vm, restored, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let first = ids(vm.path(), "a");
        std::fs::copy(vm.path().join(FILE), restored.path().join(FILE)).unwrap();
        assert_eq!([ids(vm.path(), "renamed"), ids(restored.path(), "a")], [first.as_str(); 2]);
        assert_ne!(ids(other.path(), "a"), first);
    }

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
