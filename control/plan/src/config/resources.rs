//! Resources: what `qsub -l` can request, and how their values are written.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The amount that stands for `INFINITY`.
pub const INFINITY: u64 = u64::MAX;
/// The largest finite amount. Sums over all jobs of a host stay far below `u64::MAX`.
const AMOUNT_MAX: f64 = (1u64 << 60) as f64;

/// The requests that reserve memory on a host. A job reserves the largest of them.
pub const RESERVE_MEMORY: [&str; 5] = ["h_vmem", "h_rss", "m_mem_free", "mem_free", "virtual_free"];
/// The requests that also limit the job's memory. The smallest counts.
pub const LIMIT_MEMORY: [&str; 3] = ["h_vmem", "h_rss", "m_mem_free"];

/// Whether this is `h_` or `s_` with `memorylocked`, `descriptors`, `maxproc` or `locks`.
///
/// A queue's value of these limits replaces that of a login, and may be higher. A cluster may
/// have a `[[resource]]` of such a name. That resource stays in force, and hides the limit.
pub fn replaces_login_limit(name: &str) -> bool {
    matches!(name.split_once('_'), Some(("h" | "s", "memorylocked" | "descriptors" | "maxproc" | "locks")))
}

/// Whether a feature, or any other resource, can have this name. It may have colons after its first character.
pub fn is_feature_name(name: &str) -> bool {
    !name.starts_with(':') && files::names::plain_name(&name.replace(':', "_"))
}

/// The request that runs a job in a VM.
pub const IMAGE: &str = "image";
/// The request that names a job's QOS, unless the site has a resource of this name.
pub const QOS: &str = "qos";
/// The request that names a job's reservation, unless the site has a resource of this name.
pub const RESERVATION: &str = "reservation";

/// The value of a resource.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged, expecting = "write a whole number, true, false, or a text in quotes")]
pub enum Value {
    /// A count, bytes or seconds.
    Amount(u64),
    /// True or false.
    Flag(bool),
    /// A name or an expression of patterns.
    Text(String),
}

impl Value {
    /// The amount, if it is a finite one.
    pub fn amount(&self) -> Option<u64> {
        match self {
            Value::Amount(amount) if *amount != INFINITY => Some(*amount),
            _ => None,
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Amount(INFINITY) => f.write_str("INFINITY"),
            Value::Amount(amount) => amount.fmt(f),
            Value::Flag(flag) => f.write_str(if *flag { "TRUE" } else { "FALSE" }),
            Value::Text(text) => f.write_str(text),
        }
    }
}

/// The type of a resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A count.
    #[default]
    Int,
    /// Bytes.
    Memory,
    /// Seconds.
    Time,
    /// True or false.
    Bool,
    /// A name.
    String,
}

impl Kind {
    /// Reads a value as Grid Engine writes it.
    ///
    /// # Errors
    /// The form that is expected.
    pub fn parse(self, text: &str) -> Result<Value, &'static str> {
        if matches!(self, Kind::Memory | Kind::Time) && text.eq_ignore_ascii_case("infinity") {
            return Ok(Value::Amount(INFINITY));
        }
        match self {
            Kind::Int => whole(text).map(Value::Amount).ok_or("a whole number"),
            Kind::Memory => bytes(text).map(Value::Amount).ok_or("a size such as 500M or 2G"),
            Kind::Time => seconds(text).map(Value::Amount).ok_or("seconds or hours:minutes:seconds"),
            Kind::Bool => match text.to_ascii_lowercase().as_str() {
                "true" | "t" | "yes" | "y" | "1" => Ok(Value::Flag(true)),
                "false" | "f" | "no" | "n" | "0" => Ok(Value::Flag(false)),
                _ => Err("true or false"),
            },
            Kind::String if text.is_empty() => Err("a text that is not empty"),
            Kind::String => Ok(Value::Text(text.to_owned())),
        }
    }

    /// Writes a value so that [`Kind::parse`] reads it back.
    pub fn show(self, value: &Value) -> String {
        let Some(bytes) = value.amount().filter(|bytes| self == Kind::Memory && *bytes > 0) else {
            return value.to_string();
        };
        let units = UNITS.iter().rev().find(|(_, factor)| bytes % factor == 0 && bytes / factor < 1_000_000);
        units.map_or_else(|| bytes.to_string(), |(unit, factor)| format!("{}{unit}", bytes / factor))
    }
}

/// Lower case is a power of 1000, and upper case one of 1024.
const UNITS: [(char, u64); 8] = [
    ('k', 1_000),
    ('K', 1 << 10),
    ('m', 1_000_000),
    ('M', 1 << 20),
    ('g', 1_000_000_000),
    ('G', 1 << 30),
    ('t', 1_000_000_000_000),
    ('T', 1 << 40),
];

/// Digits, and nothing else.
pub fn whole(text: &str) -> Option<u64> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| scaled(text, 1)).flatten()
}

/// A decimal number times a factor, rounded up.
pub fn scaled(number: &str, factor: u64) -> Option<u64> {
    let is_plain = number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let amount = number.parse::<f64>().ok().filter(|_| is_plain)? * factor as f64;
    // 0.4 times 10^9 must not become 400,000,001.
    (amount <= AMOUNT_MAX).then_some((amount - 0.001).ceil().max(0.0) as u64)
}

fn bytes(text: &str) -> Option<u64> {
    let unit = UNITS.iter().find_map(|(unit, factor)| Some((text.strip_suffix(*unit)?, *factor)));
    unit.map_or_else(|| scaled(text, 1), |(number, factor)| scaled(number, factor))
}

fn seconds(text: &str) -> Option<u64> {
    let part = |part: &str, factor| if part.is_empty() { Some(0) } else { scaled(part, factor) };
    match text.split(':').collect::<Vec<_>>()[..] {
        [seconds] => scaled(seconds, 1),
        [hours, minutes, seconds] => Some(part(hours, 3600)? + part(minutes, 60)? + part(seconds, 1)?),
        _ => None,
    }
}

/// How often a job is charged for a consumable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Once for each slot.
    Slot,
    /// Once on each host.
    Host,
    /// Once for the whole job.
    Job,
}

/// How a requested number must compare with the value of a host or a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Relation(usize);

impl Relation {
    /// Each operator, and whether it holds for a request that is less than, equal to and greater than the value.
    const ALL: [(&str, [bool; 3]); 6] = [
        ("<=", [true, true, false]),
        ("<", [true, false, false]),
        ("==", [false, true, false]),
        ("!=", [true, false, true]),
        (">=", [false, true, true]),
        (">", [false, false, true]),
    ];

    /// The operator.
    pub fn symbol(self) -> &'static str {
        Relation::ALL[self.0].0
    }

    /// Whether a value meets a request.
    pub fn holds(self, asked: u64, offered: u64) -> bool {
        Relation::ALL[self.0].1[usize::from(asked >= offered) + usize::from(asked > offered)]
    }
}

impl TryFrom<String> for Relation {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let place = Relation::ALL.iter().position(|(symbol, _)| *symbol == text);
        place.map(Relation).ok_or_else(|| format!("{text:?} is not <=, <, ==, !=, >= or >"))
    }
}

/// A `[[resource]]` of `hosts.toml`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resource {
    /// The name that `qsub -l` gives.
    pub name: String,
    /// Another name for it.
    pub shortcut: Option<String>,
    /// For a number that is not a consumable.
    #[serde(default)]
    pub relop: Relation,
    /// The type of its values.
    #[serde(default, rename = "type")]
    pub kind: Kind,
    /// Makes it a consumable. Without this, a request is only compared with the host's or queue's value.
    pub per: Option<Scope>,
    /// What the whole cluster has, such as licences.
    pub total: Option<Value>,
    /// What a job consumes without requesting it, on a host that has the resource.
    pub default: Option<Value>,
    /// Numbers the units on each host. A job finds the numbers of its own in this environment variable.
    pub variable: Option<String>,
    /// A host or queue that has the resource takes only jobs that request it.
    #[serde(default)]
    pub forced: bool,
}

impl Resource {
    /// The name under which a host can have GPUs without a `[[resource]]`.
    pub const GPU: &str = "gpu";

    pub(crate) fn gpu() -> Resource {
        let variable = Some("CUDA_VISIBLE_DEVICES".into());
        Resource { name: Resource::GPU.into(), per: Some(Scope::Host), variable, ..Resource::default() }
    }
}

/// A resource that every cluster has.
#[derive(Debug)]
pub struct Builtin {
    /// Its proper name.
    pub name: &'static str,
    /// Other names that `qsub -l` accepts.
    pub aliases: &'static [&'static str],
    /// The type of its values.
    pub kind: Kind,
    /// The shepherd enforces it, and a queue can have it among its `limits`.
    pub is_limit: bool,
}

const fn limit(name: &'static str, kind: Kind) -> Builtin {
    Builtin { name, aliases: &[], kind, is_limit: true }
}

const fn property(name: &'static str, aliases: &'static [&'static str], kind: Kind) -> Builtin {
    Builtin { name, aliases, kind, is_limit: false }
}

/// The resources that every cluster has.
pub const BUILTINS: [Builtin; 35] = [
    limit("h_rt", Kind::Time),
    limit("s_rt", Kind::Time),
    limit("h_cpu", Kind::Time),
    limit("s_cpu", Kind::Time),
    limit("h_vmem", Kind::Memory),
    limit("s_vmem", Kind::Memory),
    limit("h_rss", Kind::Memory),
    limit("s_rss", Kind::Memory),
    limit("m_mem_free", Kind::Memory),
    limit("h_fsize", Kind::Memory),
    limit("s_fsize", Kind::Memory),
    limit("h_data", Kind::Memory),
    limit("s_data", Kind::Memory),
    limit("h_stack", Kind::Memory),
    limit("s_stack", Kind::Memory),
    limit("h_core", Kind::Memory),
    limit("s_core", Kind::Memory),
    limit("h_memorylocked", Kind::Memory),
    limit("s_memorylocked", Kind::Memory),
    limit("h_descriptors", Kind::Int),
    limit("s_descriptors", Kind::Int),
    limit("h_maxproc", Kind::Int),
    limit("s_maxproc", Kind::Int),
    limit("h_locks", Kind::Int),
    limit("s_locks", Kind::Int),
    // Kaldi sends `ram_free`, and Snakemake's plugin `tmem`.
    property("mem_free", &["mf", "ram_free", "tmem"], Kind::Memory),
    property("virtual_free", &["vf"], Kind::Memory),
    property("mem_total", &["mt"], Kind::Memory),
    property("num_proc", &["p"], Kind::Int),
    property("slots", &["s"], Kind::Int),
    property("excl", &["exclusive"], Kind::Bool),
    property("arch", &["a"], Kind::String),
    property("hostname", &["h"], Kind::String),
    property("qname", &["q"], Kind::String),
    property(IMAGE, &[], Kind::String),
];

/// The built-in resource of exactly this name.
pub fn builtin(name: &str) -> Option<&'static Builtin> {
    BUILTINS.iter().find(|builtin| builtin.name == name)
}

/// The built-in resource that has this name or alias, in any case.
pub fn builtin_called(name: &str) -> Option<&'static Builtin> {
    let is = |known: &&str| known.eq_ignore_ascii_case(name);
    BUILTINS.iter().find(|builtin| is(&builtin.name) || builtin.aliases.iter().any(is))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_read_as_grid_engine_reads_them() {
        for (kind, text, amount) in [
            (Kind::Memory, "0.4g", 400_000_000),
            (Kind::Memory, "1.5G", 3 << 29),
            (Kind::Memory, "2048", 2048),
            (Kind::Memory, "900T", 900 << 40),
            (Kind::Time, "2", 2),
            (Kind::Time, "1::", 3600),
            (Kind::Time, "0:90:0", 5400),
            (Kind::Time, "infinity", INFINITY),
        ] {
            let value = Value::Amount(amount);
            assert_eq!(kind.parse(text), Ok(value.clone()), "{text}");
            assert_eq!(kind.parse(&kind.show(&value)), Ok(value));
        }
        for text in ["2:0:0:0", "10:00", "1h", "-1", "", "1e3", "nan"] {
            assert!(Kind::Time.parse(text).is_err(), "{text}");
        }
        for text in ["2GB", "G", "1,5G", "99999999999T"] {
            assert!(Kind::Memory.parse(text).is_err(), "{text}");
        }
        assert_eq!(Kind::Memory.show(&Value::Amount(400 << 20)), "400M");
    }
}
