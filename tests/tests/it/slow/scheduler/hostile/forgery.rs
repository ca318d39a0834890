//! Valid contents for the requests that the player forges, and the names of their proofs.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

/// The name of every forged job.
pub const JOB_NAME: &str = "forged";
/// The VM of the other user.
pub const VM: &str = "kept";
/// The administrator's metric.
pub const METRIC: &str = "guarded";

/// What the player knows about the cluster.
#[derive(Debug, Clone)]
pub struct Forger {
    /// The kind and version in a submission's first line.
    kind: String,
    spec: Value,
    /// The player's own key, which it also passes off as that of others.
    pub key: blake3::Hash,
    /// The other user's held job.
    held: u64,
}

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

fn seal(kind: &str, content: &str) -> String {
    format!("brickyard {kind} {:08x} {}\n{content}", crc32c(content.as_bytes()), content.len())
}

/// The directory that proves who has sent the request at `path`.
pub fn proof_of(path: &Path, content: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let [of_name, of_both] =
        [name.to_string(), format!("{name}/{content}")].map(|text| blake3::hash(text.as_bytes()));
    path.with_file_name(format!(".tmp.proof.{}.{of_both}", &of_name.to_string()[..32]))
}

impl Forger {
    /// `genuine` is a submission that `qsub -h -b y` has written, and signed with `key`.
    pub fn new(genuine: &str, key: &str, held: u64) -> Result<Forger> {
        let (header, content) = genuine.split_once('\n').context("the submission has no header")?;
        let kind = Vec::from_iter(header.split(' ').skip(1).take(2)).join(" ");
        ensure!(seal(&kind, content) == genuine, "the forger does not seal as qsub does: {header}");
        let (signature, content) = content.split_once('\n').context("the submission has no signature")?;
        let key = blake3::Hash::from_hex(key)?;
        let expected = blake3::keyed_hash(key.as_bytes(), content.as_bytes());
        ensure!(signature.ends_with(expected.to_hex().as_str()), "the forger does not sign as qsub does");
        let mut spec: Value = serde_json::from_str(content)?;
        spec["hold"] = false.into();
        Ok(Forger { kind, spec, key, held })
    }

    /// A submission that names the key `key_name`, and is signed with the player's.
    pub fn submission(&self, id: u64, key_name: &str) -> String {
        let mut spec = self.spec.clone();
        spec["id"] = id.into();
        let content = format!("{spec}\n");
        let signature = blake3::keyed_hash(self.key.as_bytes(), content.as_bytes());
        seal(&self.kind, &format!("{key_name} {signature}\n{content}"))
    }

    pub fn release(&self) -> String {
        seal("command 2", &json!([{ "hold": { "job": self.held, "hold": false } }]).to_string())
    }

    pub fn deletion(&self) -> String {
        let command = json!([{ "delete": { "job": self.held, "tasks": null, "force": false } }]);
        seal("command 2", &command.to_string())
    }

    pub fn vm_deletion(&self) -> String {
        seal("vm-requests 1", &json!([{ "vm": VM, "action": "delete" }]).to_string())
    }

    pub fn metric(&self) -> String {
        seal(
            "metric 1",
            &json!({ "name": METRIC, "value": 666.0, "units": "", "expires_s": null }).to_string(),
        )
    }
}
