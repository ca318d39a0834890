//! Finds NVIDIA's GPUs and their MIG instances, in the order of their PCI addresses.
//!
//! 1. The cards come from the driver's files, so a card that stops answering keeps its place
//!    (`cards_are_found_without_an_answer_of_the_program`).
//! 2. Only `nvidia-smi` knows the names of MIG instances. Without all of them there is no result
//!    (`a_card_with_mig_is_its_instances`).

use std::collections::BTreeMap;
use std::path::Path;

use files::layout::exists;
use files::{At, Error, Result, Stop, disk};
use monitor::nvidia_smi::NvidiaSmi;
use plan::hardware::Gpu;

use super::{Found, short_kind, sysfs};

const DRIVER: &str = "proc/driver/nvidia";

/// What `nvidia-smi -q` says about a card.
#[derive(Debug, Default)]
struct Details {
    product: String,
    uuid: String,
    has_mig: bool,
    instances: Vec<Instance>,
}

/// The numbers of a MIG instance.
#[derive(Debug, Default)]
struct Instance {
    index: String,
    gpu_instance: String,
    compute_instance: String,
}

/// The cards in the output of `nvidia-smi -q`, by their PCI addresses as the kernel writes them.
fn parse_details(output: &str) -> BTreeMap<String, Details> {
    let mut cards: Vec<(String, Details)> = Vec::new();
    let mut section = "";
    for line in output.lines() {
        if let Some(address) = line.strip_prefix("GPU ").and_then(kernel_address) {
            cards.push((address, Details::default()));
        }
        let Some((_, card)) = cards.last_mut() else { continue };
        let (key, value) = line.split_once(" : ").unwrap_or((line, ""));
        let value = value.trim().to_owned();
        // Each level of the output is indented by four more spaces.
        match (line.len() - line.trim_start().len(), section, key.trim()) {
            (4, _, key) => {
                section = key;
                match key {
                    "Product Name" => card.product = value,
                    "GPU UUID" => card.uuid = value,
                    "MIG Device" if value.is_empty() => card.instances.push(Instance::default()),
                    _ => {}
                }
            }
            (8, "MIG Mode", "Current") => card.has_mig = value == "Enabled",
            (8, "MIG Device", key) => match (card.instances.last_mut(), key) {
                (Some(instance), "Index") => instance.index = value,
                (Some(instance), "GPU Instance ID") => instance.gpu_instance = value,
                (Some(instance), "Compute Instance ID") => instance.compute_instance = value,
                _ => {}
            },
            _ => {}
        }
    }
    cards.into_iter().collect()
}

/// `0000:3b:00.0` for `00000000:3B:00.0`.
fn kernel_address(address: &str) -> Option<String> {
    let (domain, rest) = address.trim().split_once(':')?;
    Some(format!("{:04x}:{}", u32::from_str_radix(domain, 16).ok()?, rest.to_ascii_lowercase()))
}

/// The addresses of the cards that `nvidia-smi` cannot open, as after a fall off the bus.
fn lost_cards(output: &str) -> Vec<String> {
    let address = |line: &str| {
        let rest = line.strip_prefix("Unable to determine the device handle for GPU")?;
        rest.split_whitespace().find_map(|word| kernel_address(word.trim_end_matches(':')))
    };
    output.lines().filter_map(address).collect()
}

/// The profile and the UUID of a card's instance, from the output of `nvidia-smi -L`.
fn names_of<'a>(listing: &'a str, card_uuid: &str, index: &str) -> Option<(&'a str, &'a str)> {
    let card = format!("(UUID: {card_uuid})");
    let below_card = listing.lines().skip_while(|line| !line.contains(&card)).skip(1);
    below_card.take_while(|line| line.starts_with(' ')).find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let ["MIG", profile, "Device", number, "(UUID:", uuid] = words[..] else { return None };
        (number.strip_suffix(':')? == index).then_some((profile, uuid.strip_suffix(')')?))
    })
}

/// The MIG instances of a card. Each needs the card's file, and those of its two capabilities.
fn instances_of(root: &Path, card: &Gpu, minor: u32, details: &Details, listing: &str) -> Result<Vec<Gpu>> {
    let minors = sysfs::text(&root.join("proc/driver/nvidia-caps/mig-minors"))?;
    let describe = |instance: &Instance| {
        let (profile, uuid) = names_of(listing, &details.uuid, &instance.index)?;
        let gpu_instance = format!("gpu{minor}/gi{}", instance.gpu_instance);
        let compute_instance = format!("{gpu_instance}/ci{}", instance.compute_instance);
        let mut files = card.files.clone();
        for capability in [gpu_instance, compute_instance] {
            let number: u32 = sysfs::field(&minors, &format!("{capability}/access"))?.parse().ok()?;
            files.push(format!("/dev/nvidia-caps/nvidia-cap{number}"));
        }
        Some(Gpu { kind: profile.to_owned(), files, uuid: uuid.to_owned(), node: card.node })
    };
    details.instances.iter().map(|instance| describe(instance).ok_or_else(|| undescribed(minor))).collect()
}

fn undescribed(minor: u32) -> Error {
    Error::Config(format!("nvidia-smi does not describe all MIG instances of /dev/nvidia{minor}"))
}

/// The number of compute instances that the driver has on a card.
fn count_instances(root: &Path, minor: u32) -> Result<usize> {
    let mig = root.join(DRIVER).join(format!("capabilities/gpu{minor}/mig"));
    sysfs::numbered(&mig, "gi")?.iter().map(|(_, dir)| Ok(sysfs::numbered(dir, "ci")?.len())).sum()
}

/// The cards whose device files this host has. A card with MIG stands for its instances.
pub(super) fn find(root: &Path, program: Option<&NvidiaSmi>) -> Result<Found> {
    let ask = |flag: &str| match program {
        Some(program) => program.ask(&[flag], &Stop::new()).at("run", &program.path),
        None => Ok(String::new()),
    };
    // The program comes first, because after a boot it loads the driver and makes the device files.
    let output = ask("-q")?;
    let answers = parse_details(&output);
    let lost = lost_cards(&output);
    let has_mig = answers.values().any(|details| details.has_mig);
    let listing = if has_mig { ask("-L")? } else { String::new() };

    let cards = root.join(DRIVER).join("gpus");
    let mut addresses = disk::optional(disk::names(&cards))?.unwrap_or_default();
    addresses.sort();
    let unanswered = Details::default();
    let mut found = Found::default();
    for address in addresses {
        let information = sysfs::text(&cards.join(&address).join("information"))?;
        let field = |key| sysfs::field(&information, key).unwrap_or_default();
        let Ok(minor) = field("Device Minor").parse::<u32>() else { continue };
        let file = format!("dev/nvidia{minor}");
        if [field("GPU Excluded"), field("Blacklisted")].contains(&"Yes") || !exists(&root.join(&file))? {
            continue;
        }
        let details = answers.get(&address).unwrap_or(&unanswered);
        if details.instances.len() < count_instances(root, minor)? {
            return Err(undescribed(minor));
        }
        let card = Gpu {
            kind: short_kind(if details.product.is_empty() { field("Model") } else { &details.product }),
            files: vec![format!("/{file}")],
            // Beside MIG instances, the place of a whole card in the list is not its number for CUDA.
            uuid: if has_mig { details.uuid.clone() } else { String::new() },
            node: sysfs::number(&root.join("sys/bus/pci/devices").join(&address).join("numa_node"))?,
        };
        let gpus =
            if details.has_mig { instances_of(root, &card, minor, details, &listing)? } else { vec![card] };
        if !lost.contains(&address) && (answers.is_empty() || answers.contains_key(&address)) {
            found.working.extend(gpus.clone());
        }
        found.all.extend(gpus);
    }
    Ok(found)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::super::sysfs::tests::Tree;
    use super::*;

    const DETAILS: &str = "
==============NVSMI LOG==============

Attached GPUs                             : 2
GPU 00000000:07:00.0
    Product Name                          : NVIDIA A100-SXM4-40GB
    MIG Mode
        Current                           : Enabled
        Pending                           : Disabled
    MIG Device
        Index                             : 0
        GPU Instance ID                   : 2
        Compute Instance ID               : 0
        Device Attributes
            Shared
                Multiprocessor count      : 42
    MIG Device
        Index                             : 1
        GPU Instance ID                   : 13
        Compute Instance ID               : 0
    GPU UUID                              : GPU-aa
    Processes
        GPU instance ID                   : 2
        Compute instance ID               : 0

GPU 00000000:B7:00.0
    Product Name                          : NVIDIA L40S
    MIG Mode
        Current                           : N/A
    GPU UUID                              : GPU-bb
    ECC Mode
        Current                           : Enabled";
    const LISTING: &str = "GPU 0: NVIDIA A100-SXM4-40GB (UUID: GPU-aa)
  MIG 3g.20gb     Device  0: (UUID: MIG-a0)
  MIG 1g.5gb      Device  1: (UUID: MIG-a1)
GPU 1: NVIDIA L40S (UUID: GPU-bb)";

    /// Two cards whose minor numbers are not in the order of their addresses, and two that this host cannot use.
    fn host() -> Tree {
        let tree = Tree::new();
        for (address, model, minor, is_excluded) in [
            ("0000:07:00.0", "NVIDIA A100-SXM4-40GB", 1, "No"),
            ("0000:b7:00.0", "Unknown", 0, "No"),
            ("0000:c1:00.0", "Tesla T4", 2, "Yes"),
            ("0000:c2:00.0", "Tesla T4", 3, "No"),
        ] {
            let text =
                format!("Model: \t\t {model}\nDevice Minor: \t {minor}\nGPU Excluded:\t {is_excluded}");
            tree.write(&format!("{DRIVER}/gpus/{address}/information"), &text);
        }
        (0..3).for_each(|minor| tree.write(&format!("dev/nvidia{minor}"), ""));
        tree.write("sys/bus/pci/devices/0000:07:00.0/numa_node", "3");
        tree.write("sys/bus/pci/devices/0000:b7:00.0/numa_node", "-1");
        tree
    }

    fn program(tree: &Tree, script: &str, answer_within: Duration) -> NvidiaSmi {
        let path = tree.path().join("nvidia-smi");
        // A file that this process has written cannot be run while another test's child has the descriptor.
        let mut write = std::process::Command::new("sh");
        write.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#]).arg(&path).arg(script);
        assert!(write.status().unwrap().success());
        NvidiaSmi { path, answer_within }
    }

    fn answering(tree: &Tree, details: &str, listing: &str) -> NvidiaSmi {
        let script = format!("case $1 in -q) echo '{details}' ;; -L) echo '{listing}' ;; esac; exit 15");
        program(tree, &script, Duration::from_secs(60))
    }

    fn gpu(kind: &str, files: &[&str], uuid: &str, node: Option<u32>) -> Gpu {
        Gpu {
            kind: kind.into(),
            files: files.iter().map(|file| format!("/dev/{file}")).collect(),
            uuid: uuid.into(),
            node,
        }
    }

    #[test]
    fn cards_are_found_without_an_answer_of_the_program() {
        let tree = host();
        let expected = [gpu("a100", &["nvidia1"], "", Some(3)), gpu("", &["nvidia0"], "", None)];
        assert_eq!(find(tree.path(), None).unwrap().all, expected);
        for script in
            ["sleep 600", "echo 'Failed to initialize NVML: Driver/library version mismatch'; exit 18"]
        {
            let program = program(&tree, script, Duration::from_millis(100));
            assert_eq!(find(tree.path(), Some(&program)).unwrap().all, expected, "{script}");
        }
        assert_eq!(find(Tree::new().path(), None).unwrap().all, []);
    }

    #[test]
    fn a_card_that_the_program_cannot_open_is_not_working() {
        for output in [
            "Unable to determine the device handle for GPU 0000:07:00.0: GPU is lost.  Reboot the system to recover this GPU",
            "Unable to determine the device handle for GPU0000:07:00.0: Unknown Error",
            "Unable to determine the device handle for GPU1: 0000:07:00.0: Unknown Error",
            "GPU 00000000:B7:00.0",
        ] {
            let tree = host();
            let Found { all, working } = find(tree.path(), Some(&answering(&tree, output, ""))).unwrap();
            assert_eq!((all.len(), working), (2, vec![gpu("", &["nvidia0"], "", None)]), "{output}");
        }
    }

    #[test]
    fn a_card_with_mig_is_its_instances() {
        let tree = host();
        let minors = "gpu0/gi2/access 21\ngpu1/gi2/access 156\ngpu1/gi2/ci0/access 157\ngpu1/gi13/access 255\n\
                      gpu1/gi13/ci0/access 256";
        tree.write("proc/driver/nvidia-caps/mig-minors", minors);
        for instance in [2, 13] {
            tree.write(&format!("{DRIVER}/capabilities/gpu1/mig/gi{instance}/ci0/access"), "");
        }
        let expected = [
            gpu(
                "3g.20gb",
                &["nvidia1", "nvidia-caps/nvidia-cap156", "nvidia-caps/nvidia-cap157"],
                "MIG-a0",
                Some(3),
            ),
            gpu(
                "1g.5gb",
                &["nvidia1", "nvidia-caps/nvidia-cap255", "nvidia-caps/nvidia-cap256"],
                "MIG-a1",
                Some(3),
            ),
            gpu("l40s", &["nvidia0"], "GPU-bb", None),
        ];
        assert_eq!(find(tree.path(), Some(&answering(&tree, DETAILS, LISTING))).unwrap().all, expected);
        for (details, listing) in [("", LISTING), (DETAILS, "")] {
            let error = find(tree.path(), Some(&answering(&tree, details, listing))).unwrap_err();
            assert!(error.to_string().contains("MIG instances of /dev/nvidia1"), "{error}");
        }
    }

    #[test]
    fn a_card_with_mig_and_no_instance_is_no_gpu() {
        let tree = host();
        let program = answering(&tree, &DETAILS.replace("MIG Device", "Other"), LISTING);
        assert_eq!(
            find(tree.path(), Some(&program)).unwrap().all,
            [gpu("l40s", &["nvidia0"], "GPU-bb", None)]
        );
    }
}
