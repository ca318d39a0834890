//! A node's `Gres` and its lines in `gres.conf` as GPUs and other counted resources.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use files::host_list;
use plan::config::resources::{Resource, whole};
use queue::editor::kinds::HOST;
use toml_edit::{Array, InlineTable, value};

use super::conf::Conf;
use super::nodes::Node;
use super::source::{Record, Setting, is_among};
use super::wanted::{Role, Wanted};

/// A line of `gres.conf`.
struct Line<'a> {
    record: &'a Record,
    /// `None` means all nodes.
    nodes: Option<BTreeSet<String>>,
    is_used: Cell<bool>,
}

/// `gres.conf`.
pub(super) struct GresConf<'a> {
    lines: Vec<Line<'a>>,
    auto_detect: Option<&'a Setting>,
}

impl<'a> GresConf<'a> {
    pub fn new(conf: &'a Conf) -> GresConf<'a> {
        let line = |record: &'a Record| Line {
            record,
            nodes: record.take("NodeName").map(|list| list.names().into_iter().collect()),
            is_used: Cell::new(false),
        };
        GresConf {
            lines: conf.objects.iter().map(line).collect(),
            auto_detect: conf.general.take("AutoDetect"),
        }
    }

    fn on(&self, node: &str) -> impl Iterator<Item = &Line<'a>> {
        self.lines.iter().filter(move |line| line.nodes.as_ref().is_none_or(|nodes| nodes.contains(node)))
    }

    /// The lines of one resource of a node.
    fn lines_of(&self, node: &str, name: &str) -> Vec<&'a Record> {
        let is_it = |line: &&Line<'a>| line.record.take("Name").is_some_and(|own| own.is(name));
        self.on(node).filter(is_it).inspect(|line| line.is_used.set(true)).map(|line| line.record).collect()
    }

    /// The `AutoDetect` of a node, unless it is off.
    fn auto_detect(&self, node: &str) -> Option<&'a Setting> {
        let own = self.on(node).filter_map(|line| line.record.take("AutoDetect")).last();
        own.or(self.auto_detect).filter(|setting| !setting.is("off"))
    }

    pub fn refuse_unused(&self) {
        for line in self.lines.iter().filter(|line| !line.is_used.get() && line.record.take("Name").is_some())
        {
            line.record.refuse("no imported Gres of a node in slurm.conf uses this line");
        }
    }
}

/// An entry `NAME[:TYPE][:no_consume][:COUNT]` of `Gres`.
struct Entry {
    name: String,
    kind: String,
    is_consumed: bool,
    count: i64,
}

/// A count such as `4` or `2K`.
fn count(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let power =
        ["", "K", "M", "G", "T"].iter().position(|unit| unit.eq_ignore_ascii_case(&text[digits.len()..]))?;
    whole(digits)?.checked_mul(1 << (10 * power))
}

impl Entry {
    fn parse(text: &str) -> Result<Entry, String> {
        // `scontrol show node` appends the sockets, as in `gpu:4(S:0-1)`.
        let mut parts: Vec<&str> = text.split('(').next().unwrap_or(text).split(':').collect();
        let name = parts.remove(0).to_owned();
        let number = parts.last().and_then(|last| count(last));
        parts.truncate(parts.len() - usize::from(number.is_some()));
        let is_consumed = !parts.iter().any(|part| is_among(part, "no_consume"));
        parts.retain(|part| !is_among(part, "no_consume"));
        if parts.len() > 1 || parts.iter().any(|kind| kind.is_empty() || kind.starts_with('-')) {
            return Err(format!("{text:?} is not NAME[:TYPE][:COUNT]"));
        }
        let count =
            i64::try_from(number.unwrap_or(1)).map_err(|_| format!("{text:?} has too large a count"))?;
        Ok(Entry { name, kind: parts.concat(), is_consumed, count })
    }
}

/// Expands a list such as `/dev/nvidia[0-3],/dev/dri/card1`.
fn paths(list: &Setting) -> Vec<String> {
    let expand = |entry: &str| {
        let (dir, name) =
            entry.rsplit_once('/').filter(|(dir, _)| dir.starts_with('/') && !dir.contains('['))?;
        Some(host_list::expand(name).ok()?.iter().map(|name| format!("{dir}/{name}")).collect::<Vec<_>>())
    };
    let all = |text: &str| host_list::entries(text).into_iter().map(expand).collect::<Option<Vec<_>>>();
    list.read("paths such as /dev/nvidia[0-3]", all).unwrap_or_default().concat()
}

/// The socket that has all of a GPU's `Cores`.
fn socket(cores: &Setting, node: &Node<'_>) -> Option<i64> {
    let ends =
        |text: &str| text.trim_matches(['[', ']']).split([',', '-']).map(whole).collect::<Option<Vec<_>>>();
    let ends = cores.read("numbers and ranges such as 0-15", ends)?;
    let each = node.line.take("CoresPerSocket").and_then(Setting::number).filter(|each| *each > 0);
    let Some(each) = each else {
        cores.refuse("the node has no CoresPerSocket in slurm.conf");
        return None;
    };
    let sockets: BTreeSet<u64> = ends.iter().map(|core| core / u64::from(each)).collect();
    let socket = sockets.first().filter(|_| sockets.len() == 1)?;
    cores.differs(
        "the socket's number is taken as the GPU's NUMA node; correct `node` if a socket has several",
    );
    i64::try_from(*socket).ok()
}

/// The GPUs of a node that have files, up to the count of each entry.
fn listed_gpus(entries: &mut [Entry], node: &Node<'_>, lines: &[&Record]) -> Array {
    let mut listed = Vec::new();
    for line in lines {
        let Some(list) = line.take("File Files MultipleFiles") else { continue };
        let kind = line.take("Type").map_or("", |kind| kind.value.as_str());
        let near = line.take("Cores CPUs").and_then(|cores| socket(cores, node));
        let files = paths(list);
        let size = if is_among(&list.key, "MultipleFiles") { files.len().max(1) } else { 1 };
        if let Some(count) =
            line.take("Count").filter(|count| whole(&count.value) != Some((files.len() / size) as u64))
        {
            count.refuse("the files give the number of GPUs");
        }
        if files.iter().any(|file| file.contains("nvidia-caps")) {
            list.refuse(
                "CUDA needs the UUID of a MIG instance: use AutoDetect=nvml, so that the agent finds it",
            );
            continue;
        }
        for files in files.chunks(size) {
            let fits = |entry: &&mut Entry| {
                entry.count > 0 && (kind.is_empty() || entry.kind.is_empty() || is_among(kind, &entry.kind))
            };
            let Some(entry) = entries.iter_mut().find(fits) else {
                list.refuse("the GPUs that exceed the node's Gres in slurm.conf are left out");
                break;
            };
            entry.count -= 1;
            let kind = if kind.is_empty() { entry.kind.as_str() } else { kind };
            let mut gpu = InlineTable::new();
            gpu.extend((!kind.is_empty()).then_some(("type", kind)));
            gpu.insert("files", files.iter().collect());
            gpu.extend(near.map(|near| ("node", near)));
            listed.push((files[0].clone(), gpu));
        }
    }
    // In the order of the device numbers, which is that of CUDA.
    listed.sort_by(|(one, _), (other, _)| (one.len(), one).cmp(&(other.len(), other)));
    let mut gpus = Array::new();
    for (_, gpu) in listed {
        gpus.push_formatted(toml_edit::Value::from(gpu).decorated("\n    ", ""));
    }
    gpus.set_trailing("\n");
    gpus.set_trailing_comma(true);
    gpus
}

fn import_gpus(
    wanted: &mut Wanted<'_>,
    node: &Node<'_>,
    gres: &Setting,
    entries: &mut [Entry],
    conf: &GresConf<'_>,
) {
    let total: i64 = entries.iter().map(|entry| entry.count).fold(0, i64::saturating_add);
    let lines = conf.lines_of(&node.name, Resource::GPU);
    let auto_detect = conf.auto_detect(&node.name);
    let gpus = listed_gpus(entries, node, &lines);
    if gpus.len() as i64 == total || (!gpus.is_empty() && auto_detect.is_none()) {
        if (gpus.len() as i64) < total {
            gres.refuse("the GPUs that gres.conf gives no File are left out");
        }
        wanted.entry(&HOST, &node.host)["gpus"] = value(gpus);
        return;
    }
    wanted.entry(&HOST, &node.host)["resources"][Resource::GPU] = value(total);
    let found = "the agent finds the GPUs of the node, with their types and files";
    let described = lines
        .iter()
        .flat_map(|line| ["Type", "File Files", "Count", "Cores CPUs"].map(|keys| line.take(keys)));
    described.flatten().for_each(|setting| setting.differs(found));
    if auto_detect.is_some() && entries.iter().any(|entry| !entry.kind.is_empty()) {
        gres.differs("the agent names the types; compare them with `scontrol show node`");
    }
    match auto_detect {
        Some(setting) if setting.is("nvml") => {}
        Some(setting) => {
            setting.differs("the agent may not find these GPUs: `scontrol show node` shows their types")
        }
        None => gres.differs(format!("gres.conf gives no File, so {found}")),
    }
}

pub(super) fn import(wanted: &mut Wanted<'_>, node: &Node<'_>, conf: &GresConf<'_>) {
    let Some(gres) = node.line.take("Gres") else { return };
    let mut by_name: BTreeMap<String, Vec<Entry>> = BTreeMap::new();
    for text in gres.list() {
        match Entry::parse(text) {
            Ok(entry) if is_among(&entry.name, "mps shard") => {
                gres.refuse(format!("{} is left out: a job gets whole GPUs or MIG instances", entry.name));
            }
            Ok(entry) if !entry.is_consumed => {
                gres.refuse(format!("{} is left out: use a feature in place of no_consume", entry.name));
            }
            Ok(entry) => by_name.entry(entry.name.to_ascii_lowercase()).or_default().push(entry),
            Err(reason) => gres.mistake(reason),
        }
    }
    for (name, mut entries) in by_name {
        match wanted.resource(&name, Role::Gres) {
            Ok(name) if name == Resource::GPU => import_gpus(wanted, node, gres, &mut entries, conf),
            Ok(name) => {
                if entries.iter().any(|entry| !entry.kind.is_empty()) {
                    gres.differs(format!("the types of {name} count together, because only GPUs have types"));
                }
                // The count of slurm.conf is the one that Slurm schedules.
                conf.lines_of(&node.name, &name).iter().for_each(|line| _ = line.take("Count"));
                let total: i64 = entries.iter().map(|entry| entry.count).fold(0, i64::saturating_add);
                wanted.entry(&HOST, &node.host)["resources"][&name] = value(total);
            }
            Err(reason) => gres.refuse(reason),
        }
    }
}
