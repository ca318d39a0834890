//! `qquota`: shows what counts against the resource quota sets.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

use files::pattern::{self, WILDCARDS};
use files::{names, users};
use plan::config::quota_sets::{FILTERS, Filter, HOSTS, Measure, USERS};
use plan::config::resources::{Kind, Value};
use plan::config::settings::Settings;
use plan::planner::{self, Counter, World};
use queue::lists::list;
use queue::usage::show_bytes;

use crate::grid_engine::places::groups_of;
use crate::grid_engine::xml::Xml;
use crate::job::view;
use crate::{Failure, Output, find, run, unknown_option, value_of};

const HELP: &str = "\
usage: qquota [options]

Shows each limit of a resource quota set that running jobs count against, as USED/LIMIT, and each limit on requests.

  -u USER,...      the limits of these users; '*' for all. The default is yours
  -P PROJECT,...   only those of these projects
  -pe NAME,...     only those of these parallel environments
  -q QUEUE,...     only those of these queues
  -h HOST,...      only those of these hosts
  -l NAME,...      only those of these resources
  -xml             as XML
  --help           this text
";

/// The XML namespace of Grid Engine's `qquota`. A parser finds the elements only under this name.
const NAMESPACE: &str =
    "http://arc.liv.ac.uk/repos/darcs/sge/source/source/dist/util/resources/schemas/qquota/qquota.xsd";
/// The option for each of [`FILTERS`].
const OPTIONS: [&str; 5] = ["-u", "-P", "-pe", "-q", "-h"];

/// Runs `qquota` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qquota", args, HELP, qquota)
}

/// One limit of one counter.
struct Line<'a> {
    rule: &'a str,
    resource: &'a str,
    /// `None` for a limit on requests.
    used: Option<String>,
    bound: String,
    /// The rule's filters. One with braces has only the counter's member, if that is known.
    filters: Vec<(&'static str, Filter)>,
}

fn qquota(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (mut wanted, mut resources, mut as_xml) = (<[Vec<String>; 5]>::default(), Vec::new(), false);
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match (arg.as_str(), OPTIONS.iter().position(|option| *option == arg)) {
            (_, Some(place)) => wanted[place].extend(list(&value_of(&arg, &mut args)?)),
            ("-l", _) => resources.extend(list(&value_of(&arg, &mut args)?)),
            ("-xml", _) => as_xml = true,
            _ => return Err(unknown_option("qquota", &arg)),
        }
    }
    if wanted[USERS].is_empty() {
        wanted[USERS].push(users::me()?.name);
    }
    let view = view::load(find::layout()?)?;
    let proper = |name: &String| {
        view.settings.resource(name).ok_or_else(|| Failure::new(format!("unknown resource \"{name}\"")))
    };
    let resources: Vec<(&str, Kind)> = resources.iter().map(proper).collect::<Result<_, _>>()?;
    let (hosts, groups) = (view.hosts()?, view.groups_of(view.queue.counts().keys().copied()));
    let mut lines = lines(view.world(&hosts, &groups), &wanted)?;
    lines.retain(|line| resources.is_empty() || resources.iter().any(|(name, _)| *name == line.resource));
    if as_xml {
        return Ok(Xml::document_with(out, "qquota_result", &[("xmlns", NAMESPACE)], |xml| {
            lines.iter().try_for_each(|line| line.as_xml(xml))
        })?);
    }
    if !lines.is_empty() {
        writeln!(out, "resource quota rule limit                filter\n{}", "-".repeat(80))?;
    }
    Ok(lines.iter().try_for_each(|line| line.as_text(out))?)
}

fn lines<'a>(world: World<'a>, wanted: &[Vec<String>; 5]) -> Result<Vec<Line<'a>>, Failure> {
    let settings = world.settings;
    let mut counters = planner::counters(world);
    let mut lines = Vec::new();
    // A limit on requests is shown once for its rule, whether or not a job runs.
    for (set, rules) in settings.quota_sets.iter().enumerate() {
        for rule in 0..rules.rules.len() {
            counters.entry(Counter { set, rule, members: Default::default() }).or_default();
        }
    }
    let groups = wanted[USERS].iter().map(|user| Ok((user.as_str(), groups_of(user)?.unwrap_or_default())));
    let groups: BTreeMap<&str, Vec<String>> = groups.collect::<Result<_, Failure>>()?;
    for (counter, used) in &counters {
        let rule = counter.rule(world);
        let filter = |place: usize| match (&counter.members[place], &rule.filters[place]) {
            (Some(member), _) => Some(Filter { entries: vec![member.clone()], is_for_each: false }),
            (None, filter) => filter.clone(),
        };
        let is_wanted = |place: usize| {
            let concerns = |filter: Filter| {
                wanted[place].iter().any(|name| concerns(settings, place, &filter, name, &groups))
            };
            wanted[place].is_empty() || filter(place).is_none_or(concerns)
        };
        if !(0..FILTERS.len()).all(is_wanted) {
            continue;
        }
        for (place, limit) in rule.limits.iter().enumerate() {
            let used = used.get(place).copied().filter(|used| *used > 0);
            if used.is_some()
                || limit.measure == Measure::Request && counter.members.iter().all(Option::is_none)
            {
                let show = |value: Value| match (settings.resource(&limit.resource), value.amount()) {
                    (Some((_, Kind::Memory)), Some(bytes)) => show_bytes(bytes),
                    _ => value.to_string(),
                };
                lines.push(Line {
                    rule: &rule.name,
                    resource: &limit.resource,
                    used: used.map(|used| show(Value::Amount(used))),
                    bound: show(counter.bound(world, limit)),
                    filters: (0..FILTERS.len())
                        .filter_map(|place| Some((FILTERS[place], filter(place)?)))
                        .collect(),
                });
            }
        }
    }
    Ok(lines)
}

/// Whether a filter takes a name of the command line, or has an entry that a pattern or a group there means.
fn concerns(
    settings: &Settings,
    place: usize,
    filter: &Filter,
    name: &str,
    groups: &BTreeMap<&str, Vec<String>>,
) -> bool {
    let means = |entry: &String| match place {
        HOSTS => entry == name || settings.means_host(name, entry) || names::host_matches(name, entry),
        _ => pattern::matches(name, entry),
    };
    let is_several = name.contains(WILDCARDS) || name.starts_with('@');
    is_several && filter.entries.iter().any(means)
        || filter.takes(settings, place, Some(name), groups.get(name).map_or(&[][..], Vec::as_slice))
}

impl Line<'_> {
    fn as_text(&self, out: &mut impl Write) -> io::Result<()> {
        let used = self.used.as_ref().map(|used| format!("{used}/")).unwrap_or_default();
        let filters =
            self.filters.iter().map(|(name, Filter { entries, is_for_each })| match entries.join(",") {
                entries if *is_for_each => format!("{name} {{{entries}}}"),
                entries => format!("{name} {entries}"),
            });
        let filters = Some(filters.collect::<Vec<_>>().join(" ")).filter(|text| !text.is_empty());
        let limit = format!("{}={used}{}", self.resource, self.bound);
        writeln!(out, "{:<18} {limit:<20} {}", self.rule, filters.as_deref().unwrap_or("-"))
    }

    fn as_xml<W: Write>(&self, xml: &mut Xml<W>) -> io::Result<()> {
        xml.element("qquota_rule", &[("name", self.rule)], |xml| {
            for (name, filter) in &self.filters {
                filter.entries.iter().try_for_each(|entry| match entry.strip_prefix('!') {
                    Some(excluded) => xml.text(&format!("x{name}"), excluded),
                    None => xml.text(name, entry),
                })?;
            }
            let attributes = [("resource", self.resource), ("limit", &self.bound)].into_iter();
            let attributes: Vec<_> =
                attributes.chain(self.used.as_deref().map(|used| ("value", used))).collect();
            xml.text_with("limit", &attributes, "")
        })
    }
}
