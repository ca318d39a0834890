//! The processor models that a VM can ask for: `NAME[,+FEATURE|,-FEATURE]...`.
//!
//! A name is a level of the x86-64 psABI, `host`, or a model of QEMU. QEMU refuses to start if the host lacks a feature
//! of a level, or under KVM of any model. It would otherwise drop the feature, and a migrated guest would crash.

use files::{Result, refuse};
use plan::config::ENTRY_MAX;
use plan::config::size::Size;

/// The features that each level from 2 on adds, by QEMU's names. Level 2 also has AES-GCM, like the default model.
const LEVELS: [&[&str]; 3] = [
    &["aes", "pclmulqdq", "pni", "popcnt", "sse4.1", "sse4.2", "ssse3"],
    &["abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe", "xsave"],
    &["avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl"],
];
/// The most memory that fits into QEMU's default of 40 address bits, beside the devices and a range that AMD reserves.
const MEMORY_IN_40_BITS: Size = Size::mib(976 << 10);
/// What a larger guest needs beyond its memory: for AMD, QEMU moves the memory above 1 TiB, and the devices follow it.
const OTHER_ADDRESSES: u64 = (1024 + 64) << 30;

/// What the name of a model stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Model {
    /// A level of x86-64, from 1 to 4. Any vendor's processor of that level runs it.
    Level(u8),
    /// All features of the host.
    Host,
    /// One of QEMU's models of real processors.
    Named,
}

impl Model {
    pub fn of(model: &str) -> Model {
        match model.split(',').next().unwrap_or_default() {
            "qemu64" | "kvm64" => Model::Level(1),
            "x86-64-v2" => Model::Level(2),
            "x86-64-v3" => Model::Level(3),
            "x86-64-v4" => Model::Level(4),
            "host" | "max" => Model::Host,
            _ => Model::Named,
        }
    }
}

/// Checks a user's text. Only QEMU knows its models and features.
pub(crate) fn check(model: &str) -> Result<()> {
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric())
            && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    let mut parts = model.split(',');
    let is_valid = parts.next().is_some_and(|name| is_word(name) && name != "help")
        && parts.all(|feature| feature.strip_prefix(['+', '-']).is_some_and(is_word));
    if is_valid && model.len() <= ENTRY_MAX {
        return Ok(());
    }
    refuse(format!(
        "{model:.80?} is not a processor model: give x86-64-v2, x86-64-v3, x86-64-v4, host or a model of QEMU, and then \
         any features as ,+NAME or ,-NAME"
    ))
}

/// The value of QEMU's `-cpu` for a checked model.
pub(super) fn option(model: &str, has_kvm: bool) -> String {
    let (name, features) = model.split_at(model.find(',').unwrap_or(model.len()));
    match Model::of(name) {
        Model::Level(level @ 2..) => {
            let added = LEVELS[..usize::from(level) - 1].concat().join(",+");
            format!("qemu64,+{added}{features},enforce")
        }
        // Only KVM has the model `host`.
        Model::Host if !has_kvm => format!("max{features}"),
        Model::Level(_) | Model::Named if has_kvm => format!("{model},enforce"),
        _ => model.to_owned(),
    }
}

/// Adds enough address bits for the memory to a value of `-cpu`. A guest that needs no more keeps its processor.
pub(super) fn with_address_bits(cpu: String, memory: Size) -> String {
    if memory <= MEMORY_IN_40_BITS || cpu.contains("phys-bits") {
        return cpu;
    }
    format!("{cpu},phys-bits={}", (memory.bytes() + OTHER_ADDRESSES).next_power_of_two().ilog2())
}

/// The level of a processor with these flags of `/proc/cpuinfo`.
pub(super) fn level_of(flags: &str) -> u8 {
    let has = |feature: &&str| flags.split_whitespace().any(|flag| flag == feature.replace('.', "_"));
    LEVELS.iter().take_while(|features| features.iter().all(has)).fold(1, |level, _| level + 1)
}

#[cfg(test)]
mod tests {
    use plan::config::machines::MachinesConfig;

    use super::*;

    #[test]
    fn a_model_is_a_name_with_features_and_nothing_else() {
        for good in ["host", "x86-64-v3", "Skylake-Server-v4,-pku,+sse4.1"] {
            assert!(check(good).is_ok(), "{good}");
        }
        for bad in ["", "help", "?", "-S", "host,", "host,vendor=x", "host,+a b", "host,+"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_missing_feature_is_an_error_wherever_a_guest_relies_on_it() {
        let default = MachinesConfig::default().hypervisor().cpu;
        assert_eq!(option("x86-64-v2,-aes", false), format!("{default},-aes,enforce"));
        assert_eq!([option("host", true), option("host,-x2apic", false)], ["host", "max,-x2apic"]);
        assert_eq!([option("EPYC", true), option("EPYC", false)], ["EPYC,enforce", "EPYC"]);
    }

    #[test]
    fn only_a_large_guest_gets_more_address_bits() {
        let cpu = |model: &str, gib: u64| with_address_bits(model.into(), Size::mib(gib << 10));
        let found = [976, 977, 1100, 4096].map(|gib| cpu("qemu64", gib));
        assert_eq!(found, ["qemu64", "qemu64,phys-bits=42", "qemu64,phys-bits=42", "qemu64,phys-bits=43"]);
        assert_eq!(cpu("EPYC,phys-bits=48", 4096), "EPYC,phys-bits=48");
    }

    #[test]
    fn a_level_needs_all_lower_ones() {
        let (second, third) =
            ("pni pclmulqdq ssse3 sse4_1 sse4_2 popcnt aes", "fma movbe xsave avx f16c abm bmi1 avx2 bmi2");
        assert_eq!([third, second, &format!("{second} {third} avx512f")].map(level_of), [1, 2, 3]);
    }
}
