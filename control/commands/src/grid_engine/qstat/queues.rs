//! `qstat -f` and `qstat -g c`.

use std::collections::BTreeMap;
use std::io::{self, Write};

use plan::admission::any_selects;
use plan::planner::InstanceView;
use queue::rows::{Kind, Row};
use queue::view::View;

use super::{Args, jobs};
use crate::Failure;
use crate::grid_engine::resources::{self, Resource};
use crate::grid_engine::xml::Xml;

/// An instance with its running jobs.
struct Section<'a> {
    name: String,
    instance: InstanceView,
    load: String,
    arch: &'a str,
    resources: Vec<Resource>,
    rows: Vec<&'a Row<'a>>,
}

pub(super) fn with_jobs(
    out: &mut impl Write,
    view: &View,
    asked: &Args,
    rows: &[Row<'_>],
) -> Result<(), Failure> {
    let statuses = view.statuses()?;
    let hosts = view.hosts_from(&statuses);
    let mut running: BTreeMap<&str, Vec<&Row<'_>>> = BTreeMap::new();
    rows.iter()
        .filter(|row| row.kind == Kind::Running)
        .for_each(|row| running.entry(&row.place).or_default().push(row));
    let section = |instance: InstanceView| {
        let (name, host) = (format!("{}@{}", instance.queue, instance.host), hosts.get(&instance.host)?);
        let load = if host.up { format!("{:.2}", host.load_avg) } else { "-NA-".into() };
        let rows = running.remove(name.as_str()).unwrap_or_default();
        let arch = if host.arch.is_empty() { "-NA-" } else { &host.arch };
        let status = statuses.get(&instance.host)?;
        let resources = asked
            .resources
            .as_ref()
            .map(|wanted| resources::of_instance(&view.settings, status, &instance, wanted));
        let resources = resources.unwrap_or_default();
        (!asked.hide_empty || !rows.is_empty()).then_some(Section {
            name,
            instance,
            load,
            arch,
            resources,
            rows,
        })
    };
    let sections: Vec<Section<'_>> =
        asked.places.select(view, &hosts)?.into_iter().filter_map(section).collect();
    if asked.xml {
        return Ok(Xml::document(out, "job_info", |xml| {
            xml.element("queue_info", &[], |xml| {
                sections.iter().try_for_each(|section| section.as_xml(xml, view, asked))
            })?;
            xml.element("job_info", &[], |xml| {
                jobs::as_xml(xml, view, asked, rows.iter().filter(|row| row.kind != Kind::Running))
            })
        })?);
    }
    if sections.is_empty() && rows.is_empty() && asked.places.need_hosts() {
        return Ok(());
    }
    writeln!(out, "queuename                      qtype resv/used/tot. load_avg arch          states")?;
    sections.iter().try_for_each(|section| section.as_text(out, view, asked))?;
    for (kind, title) in [(Kind::Pending, " - PENDING JOBS"), (Kind::Finished, " - FINISHED JOBS")] {
        let mut waiting = rows.iter().filter(|row| row.kind == kind).peekable();
        if waiting.peek().is_some() {
            writeln!(out, "\n{hashes}\n{:.75}\n{hashes}", title.repeat(5), hashes = "#".repeat(76))?;
        }
        waiting.try_for_each(|row| jobs::line(out, view, asked, row))?;
    }
    Ok(())
}

impl Section<'_> {
    fn causes(&self, asked: &Args) -> Vec<String> {
        let state = &self.instance.state;
        let cause = |(letter, cause): (char, &str)| match &state.error {
            Some(error) if letter == 'E' => format!("E: {}", error.replace(char::is_control, " ")),
            _ => format!("{letter}: {cause}"),
        };
        state.causes().filter(|_| asked.explain).map(cause).collect()
    }

    fn as_text(&self, out: &mut impl Write, view: &View, asked: &Args) -> io::Result<()> {
        let Section { name, instance, load, arch, resources, rows } = self;
        let (kind, used) = (&instance.kinds, format!("0/{}/{}", instance.used, instance.slots));
        writeln!(
            out,
            "{}\n{name:<30} {kind:<5} {used:<14} {load:<8} {arch:<13} {}",
            "-".repeat(81),
            instance.state.letters()
        )?;
        self.causes(asked).iter().try_for_each(|cause| writeln!(out, "\t{cause}"))?;
        resources.iter().try_for_each(|(prefix, name, left)| writeln!(out, "\t{prefix}:{name}={left}"))?;
        rows.iter().try_for_each(|row| jobs::line(out, view, asked, row))
    }

    fn as_xml<W: Write>(&self, xml: &mut Xml<W>, view: &View, asked: &Args) -> io::Result<()> {
        let instance = &self.instance;
        xml.element("Queue-List", &[], |xml| {
            xml.text("name", &self.name)?;
            xml.text("qtype", &instance.kinds)?;
            for (name, slots) in
                [("slots_used", instance.used), ("slots_resv", 0), ("slots_total", instance.slots)]
            {
                xml.text(name, slots)?;
            }
            if !instance.state.unreachable {
                xml.text("load_avg", &self.load)?;
            }
            xml.text("arch", self.arch)?;
            Some(instance.state.letters())
                .iter()
                .filter(|state| !state.is_empty())
                .try_for_each(|state| xml.text("state", state))?;
            self.causes(asked).iter().try_for_each(|cause| xml.text("message", cause))?;
            for (prefix, name, left) in &self.resources {
                xml.text_with("resource", &[("name", name), ("type", prefix)], left)?;
            }
            jobs::as_xml(xml, view, asked, self.rows.iter().copied())
        })
    }
}

/// The slots of a cluster queue.
#[derive(Debug, Default)]
struct Totals {
    used: u32,
    free: u32,
    all: u32,
    /// In instances that the scheduler has closed, and in those that need an administrator.
    closed_for_now: u32,
    closed: u32,
    load: f64,
    cores: u32,
}

pub(super) fn summary(out: &mut impl Write, view: &View, asked: &Args) -> Result<(), Failure> {
    let hosts = view.hosts()?;
    let queues = view
        .settings
        .queues
        .iter()
        .filter(|queue| any_selects(&view.settings, &asked.places.queues, &queue.name, None));
    let mut totals: BTreeMap<&str, Totals> =
        queues.map(|queue| (queue.name.as_str(), Totals::default())).collect();
    for instance in asked.places.select(view, &hosts)? {
        let (Some(sum), Some(host)) = (totals.get_mut(instance.queue.as_str()), hosts.get(&instance.host))
        else {
            continue;
        };
        let letters = instance.state.letters();
        (sum.used, sum.free, sum.all) =
            (sum.used + instance.used, sum.free + instance.free, sum.all + instance.slots);
        if letters.contains(['d', 's', 'u', 'E']) {
            sum.closed += instance.slots;
        } else if !letters.is_empty() {
            sum.closed_for_now += instance.slots;
        }
        if host.up {
            (sum.load, sum.cores) = (sum.load + host.load_avg, sum.cores + host.cores.max(1));
        }
    }
    let load = |sum: &Totals| {
        if sum.cores == 0 { "-NA-".to_owned() } else { format!("{:.2}", sum.load / f64::from(sum.cores)) }
    };
    let slots = |sum: &Totals| [sum.used, 0, sum.free, sum.all, sum.closed_for_now, sum.closed];
    if asked.xml {
        let names = ["used", "resv", "available", "total", "temp_disabled", "manual_intervention"];
        return Ok(Xml::document(out, "job_info", |xml| {
            totals.iter().try_for_each(|(name, sum)| {
                xml.element("cluster_queue_summary", &[], |xml| {
                    xml.text("name", name).and_then(|()| xml.text("load", load(sum)))?;
                    names.iter().zip(slots(sum)).try_for_each(|(name, count)| xml.text(name, count))
                })
            })
        })?);
    }
    writeln!(
        out,
        "CLUSTER QUEUE                   CQLOAD   USED    RES  AVAIL  TOTAL aoACDS  cdsuE  \n{}",
        "-".repeat(80)
    )?;
    for (name, sum) in &totals {
        writeln!(
            out,
            "{name:<30.30} {:>7} {}",
            load(sum),
            slots(sum).map(|count| format!("{count:>6} ")).concat()
        )?;
    }
    Ok(())
}
