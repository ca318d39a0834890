//! `qhost`: shows the hosts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use plan::admission::{is_listed, selects_host};
use plan::config::settings::Settings;
use plan::hardware;
use plan::planner::{self, Groups, InstanceView};
use queue::lists::list;
use queue::local_time;
use queue::message::HostStatus;
use queue::rows::{Row, running_rows};

use crate::grid_engine::places::parse_requests;
use crate::grid_engine::resources::{self, Resource};
use crate::grid_engine::xml::Xml;
use crate::job::view;
use crate::{Failure, Output, find, run, unknown_option, value_of};

const HELP: &str = "\
usage: qhost [options]

Shows the hosts with their processors, load and memory. A host without a running agent shows - for its load.

  -h HOST,...     only these hosts: names, patterns or @GROUP
  -l NAME=VALUE   only those that could meet these requests when idle
  -q              with their queues
  -j              with their jobs
  -u USER,...     with the jobs of these users
  -F [NAME,...]   with their resources and what is left of the consumables; num_gpu and gpu_types are their GPUs
  -ncb            without the columns of sockets, cores and threads
  -vm             with the accelerator of VMs, and why KVM does not work; a terminal gets this if a host has QEMU
  -xml            as XML
  --help          this text
";

/// The title, XML name and width of each column after the name.
const COLUMNS: [(&str, &str, usize); 10] = [
    ("ARCH", "arch_string", 12),
    ("NCPU", "num_proc", 4),
    ("NSOC", "m_socket", 4),
    ("NCOR", "m_core", 4),
    ("NTHR", "m_thread", 4),
    ("LOAD", "load_avg", 5),
    ("MEMTOT", "mem_total", 7),
    ("MEMUSE", "mem_used", 7),
    ("SWAPTO", "swap_total", 7),
    ("SWAPUS", "swap_used", 7),
];

/// Runs `qhost` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qhost", args, HELP, qhost)
}

#[derive(Debug, Default)]
struct Args {
    hosts: Vec<String>,
    queues: bool,
    /// Whose jobs are shown.
    users: Vec<String>,
    resources: Option<Vec<String>>,
    xml: bool,
    /// The entries of `-l`.
    requests: Vec<String>,
    hides_topology: bool,
    shows_accelerator: bool,
}

impl Args {
    /// The columns that are shown, each with its value.
    fn columns<'a>(
        &self,
        values: &'a [String; 10],
    ) -> impl Iterator<Item = ((&'static str, &'static str, usize), &'a String)> {
        COLUMNS
            .into_iter()
            .zip(values)
            .filter(|((_, name, _), _)| !(self.hides_topology && name.starts_with("m_")))
    }
}

fn parse(args: Vec<String>) -> Result<Args, Failure> {
    let (mut asked, mut args) = (Args::default(), args.into_iter().peekable());
    let mut shows_jobs = false;
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "-h" => asked.hosts.extend(list(&value_of(&arg, &mut args)?)),
            "-l" => asked.requests.extend(list(&value_of(&arg, &mut args)?)),
            "-ncb" => asked.hides_topology = true,
            "-vm" => asked.shows_accelerator = true,
            "-q" => asked.queues = true,
            "-j" => shows_jobs = true,
            "-u" => asked.users.extend(list(&value_of(&arg, &mut args)?)),
            "-F" => asked.resources = Some(list(&args.next_if(|a| !a.starts_with('-')).unwrap_or_default())),
            "-xml" => asked.xml = true,
            other => return Err(unknown_option("qhost", other)),
        }
    }
    if shows_jobs && asked.users.is_empty() {
        asked.users.push("*".into());
    }
    Ok(asked)
}

/// All that is shown of one host.
#[derive(Debug, Default)]
struct Entry<'a> {
    name: &'a str,
    values: [String; 10],
    /// What a new VM gets, and why KVM does not work.
    accelerator: Option<(String, Option<String>)>,
    resources: Vec<Resource>,
    queues: Vec<&'a InstanceView>,
    jobs: Vec<&'a Row<'a>>,
}

fn size(bytes: u64) -> String {
    let unit = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')].into_iter().find(|(shift, _)| bytes >> shift > 0);
    unit.map_or(format!("{bytes}.0"), |(shift, unit)| {
        format!("{:.1}{unit}", bytes as f64 / (1u64 << shift) as f64)
    })
}

/// What does not change is shown for a host that is down, too.
fn values(status: &HostStatus, is_up: bool) -> [String; 10] {
    let count = |count: u32| if count == 0 { "-".to_owned() } else { count.to_string() };
    let fixed = |text: String| if status.arch.is_empty() { "-".to_owned() } else { text };
    let live = |text: String| if is_up { text } else { "-".to_owned() };
    [
        fixed(status.arch.clone()),
        count(status.cores),
        count(status.sockets),
        count(status.physical_cores),
        count(status.cores),
        live(format!("{:.2}", status.load_avg)),
        fixed(size(status.mem_total_bytes)),
        live(size(status.mem_total_bytes.saturating_sub(status.mem_available_bytes))),
        fixed(size(status.swap_total_bytes)),
        live(size(status.swap_used_bytes)),
    ]
}

/// The number of a host's GPUs and the count of each type, if they are `wanted`. An empty list wants all.
fn gpu_values(settings: &Settings, name: &str, status: &HostStatus, wanted: &[String]) -> Vec<Resource> {
    let gpus = hardware::gpus_of(settings.host(name), &status.hardware, &settings.policy);
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for gpu in gpus.iter().filter(|gpu| !gpu.kind.is_empty()) {
        *counts.entry(&gpu.kind).or_default() += 1;
    }
    let kinds: Vec<String> = counts.iter().map(|(kind, count)| format!("{kind}:{count}")).collect();
    let values = [
        (!gpus.is_empty()).then(|| ("num_gpu", gpus.len().to_string())),
        (!kinds.is_empty()).then(|| ("gpu_types", kinds.join(","))),
    ];
    let is_wanted = |key: &str| wanted.is_empty() || wanted.iter().any(|name| name == key);
    let shown =
        values.into_iter().flatten().filter(|(key, _)| is_wanted(key) && settings.resource(key).is_none());
    shown.map(|(key, value)| ("hl".to_owned(), key.to_owned(), value)).collect()
}

fn qhost(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (mut asked, view) = (parse(args)?, view::load(find::layout()?)?);
    let statuses = view.statuses()?;
    // Programs expect Grid Engine's columns.
    let has_qemu = statuses.values().any(|status| status.virtualization.is_some());
    asked.shows_accelerator |= has_qemu && !asked.xml && io::stdout().is_terminal();
    let (hosts, rows) = (view.hosts_from(&statuses), running_rows(&view));
    let instances = planner::instances(view.world(&hosts, &Groups::new()));
    let is_meant = |wanted: &String, host: &String| selects_host(&view.settings, wanted, host);
    if let Some(unknown) = asked.hosts.iter().find(|wanted| !hosts.keys().any(|host| is_meant(wanted, host)))
    {
        return Err(Failure::new(format!("there is no host \"{unknown}\"")));
    }
    let offering = planner::hosts_offering(
        view.world(&hosts, &Groups::new()),
        &parse_requests(&view.settings, &asked.requests)?,
    );
    let resources_of = |name: &str, status: &HostStatus, instance: Option<&InstanceView>| {
        let listed = asked
            .resources
            .as_ref()
            .map(|wanted| resources::of_host(&view.settings, name, status, instance, wanted));
        listed.unwrap_or_default()
    };
    let mut entries = Vec::new();
    if asked.requests.is_empty() {
        let mut resources = resources_of("global", &HostStatus::default(), instances.first());
        resources.retain(|(prefix, ..)| prefix.starts_with('g'));
        entries.push(Entry {
            name: "global",
            values: values(&HostStatus::default(), false),
            resources,
            ..Entry::default()
        });
    }
    for (name, status) in statuses.iter().filter(|(name, _)| {
        offering.contains(*name)
            && (asked.hosts.is_empty() || asked.hosts.iter().any(|wanted| is_meant(wanted, name)))
    }) {
        let own: Vec<&InstanceView> = instances.iter().filter(|instance| instance.host == *name).collect();
        let mut resources = resources_of(name, status, own.first().copied());
        resources.extend(
            asked.resources.iter().flat_map(|wanted| gpu_values(&view.settings, name, status, wanted)),
        );
        let is_here = |row: &&Row<'_>| row.place.split_once('@').is_some_and(|(_, host)| host == name);
        entries.push(Entry {
            name,
            values: values(status, hosts.get(name).is_some_and(|host| host.up)),
            accelerator: resources::accelerator(&view.settings, status),
            resources,
            queues: if asked.queues { own } else { Vec::new() },
            jobs: rows.iter().filter(is_here).filter(|row| is_listed(&asked.users, &row.new.owner)).collect(),
        });
    }
    if asked.xml {
        return Ok(Xml::document(out, "qhost", |xml| {
            entries.iter().try_for_each(|entry| entry.as_xml(xml, &asked))
        })?);
    }
    if entries.is_empty() {
        return Ok(());
    }
    let (values, accelerator) = (COLUMNS.map(|(title, ..)| title.to_owned()), Some(("ACCEL".into(), None)));
    let head = Entry { name: "HOSTNAME", values, accelerator, ..Entry::default() };
    head.as_text(out, &asked)?;
    let width = if asked.hides_topology { 79 } else { 94 } + if asked.shows_accelerator { 6 } else { 0 };
    writeln!(out, "{}", "-".repeat(width))?;
    entries.iter().try_for_each(|entry| entry.as_text(out, &asked))?;
    let mut faults: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for entry in entries.iter().filter(|_| asked.shows_accelerator) {
        if let Some((_, Some(fault))) = &entry.accelerator {
            faults.entry(fault).or_default().push(entry.name);
        }
    }
    Ok(faults
        .iter()
        .try_for_each(|(fault, hosts)| writeln!(out, "no KVM on {}: {fault}", hosts.join(", ")))?)
}

impl Entry<'_> {
    fn as_text(&self, out: &mut impl Write, asked: &Args) -> io::Result<()> {
        write!(out, "{:<23} {:<12}", self.name, self.values[0])?;
        asked
            .columns(&self.values)
            .skip(1)
            .try_for_each(|((_, _, width), value)| write!(out, " {value:>width$}"))?;
        if asked.shows_accelerator {
            write!(out, " {:>5}", self.accelerator.as_ref().map_or("-", |(used, _)| used))?;
        }
        writeln!(out)?;
        let has_title = asked.resources.as_ref().is_some_and(|names| !names.is_empty());
        for (number, (prefix, name, value)) in self.resources.iter().enumerate() {
            let title = if has_title && number == 0 { "    Host Resource(s):   " } else { "" };
            writeln!(out, "{title}   {prefix}:{name}={value}")?;
        }
        for queue in &self.queues {
            let used = format!("0/{}/{}", queue.used, queue.slots);
            writeln!(out, "   {:<20} {:<5} {used:<14} {}", queue.queue, queue.kinds, queue.state.letters())?;
        }
        if !self.jobs.is_empty() {
            let titles = "job-ID  prior   name       user         state submit/start at     queue      master ja-task-ID";
            writeln!(out, "   {titles}\n   {}", "-".repeat(titles.len()))?;
        }
        for Row { new, rank, letters: state, at_ms, place, tasks, is_master, .. } in &self.jobs {
            write!(
                out,
                "   {:>7} {:7.5} {:<10.10} {:<12.12} {state:<5} ",
                new.id.0, rank.priority, new.name, new.owner
            )?;
            let share = if *is_master { "MASTER" } else { "SLAVE " };
            writeln!(out, "{} {place:<10.10} {share} {tasks}", local_time::short(*at_ms))?;
        }
        Ok(())
    }

    fn as_xml<W: Write>(&self, xml: &mut Xml<W>, asked: &Args) -> io::Result<()> {
        let named = |xml: &mut Xml<W>, element: &str, values: &[(&str, String)]| {
            values.iter().try_for_each(|(name, value)| xml.text_with(element, &[("name", name)], value))
        };
        xml.element("host", &[("name", self.name)], |xml| {
            named(
                xml,
                "hostvalue",
                &asked
                    .columns(&self.values)
                    .map(|((_, name, _), value)| (name, value.clone()))
                    .collect::<Vec<_>>(),
            )?;
            if let Some((used, _)) = self.accelerator.as_ref().filter(|_| asked.shows_accelerator) {
                named(xml, "hostvalue", &[("vm_accelerator", used.clone())])?;
            }
            for (prefix, name, left) in &self.resources {
                xml.text_with("resourcevalue", &[("name", name), ("dominance", prefix)], left)?;
            }
            for queue in &self.queues {
                let values = [
                    ("qtype_string", queue.kinds.clone()),
                    ("slots_used", queue.used.to_string()),
                    ("slots", queue.slots.to_string()),
                    ("state_string", queue.state.letters()),
                ];
                xml.element("queue", &[("name", &queue.queue)], |xml| named(xml, "queuevalue", &values))?;
            }
            self.jobs.iter().try_for_each(|row| {
                let values = [
                    ("job_name", row.new.name.clone()),
                    ("job_owner", row.new.owner.clone()),
                    ("job_state", row.letters.clone()),
                    ("queue_name", row.place.clone()),
                    ("taskid", row.tasks.clone()),
                ];
                xml.element("job", &[("name", &row.new.id.to_string())], |xml| {
                    named(xml, "jobvalue", &values)
                })
            })
        })
    }
}
