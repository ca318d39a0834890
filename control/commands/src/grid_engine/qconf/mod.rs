//! `qconf`: shows and changes the configuration files in Grid Engine's terms.
//!
//! A change is written only if the whole configuration is valid with it. The master applies it at once.

mod attributes;
mod cluster;
mod complexes;
mod lines;
mod quota_sets;
mod resolved;
mod sheet;
mod unknown;

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use files::disk::Disk;
use files::layout::Layout;
use files::names::{self, HostNames};
use plan::config::settings::InForce;
use plan::config::{hosts, policy, users};
use queue::editor::document::{Files, new_object};
use queue::editor::forms;
use queue::editor::kinds::{self, Kind, QUOTA_SET};
use queue::editor::membership;
use queue::lists::list;
use queue::view::host_names;
use toml_edit::{Array, Table};

use crate::job::view;
use crate::{Failure, Output, find, run, unknown_option, warn};
use lines::{Findings, Line};
use sheet::{Resolved, Sheet};

const HELP: &str = "\
usage: qconf [-force] OPTION [ARGUMENTS]

Shows and changes the files in .cluster/config. Changing takes root, and applies at once.

                        list     show    add     from FILE  edit    from FILE  delete
  queue                 -sql     -sq     -aq     -Aq        -mq     -Mq        -dq
  host                  -sel     -se     -ae     -Ae        -me     -Me        -de
  host group            -shgrpl  -shgrp  -ahgrp  -Ahgrp     -mhgrp  -Mhgrp     -dhgrp
  user                  -suserl  -suser  -auser  -Auser     -muser  -Muser     -duser
  access list           -sul     -su             -Au        -mu     -Mu        -dul
  project               -sprjl   -sprj   -aprj   -Aprj      -mprj   -Mprj      -dprj
  parallel environment  -spl     -sp     -ap     -Ap        -mp     -Mp        -dp
  checkpointing         -sckptl  -sckpt  -ackpt  -Ackpt     -mckpt  -Mckpt     -dckpt
  resource quota set    -srqsl   -srqs   -arqs   -Arqs      -mrqs   -Mrqs      -drqs
  maintenance window    -smwl    -smw    -amw    -Amw       -mmw    -Mmw       -dmw
  resources                      -sc                        -mc     -Mc

Show, add, edit and delete take a name. Add and edit start $EDITOR. A FILE has the form that show prints, here or in
Grid Engine. Each line that cannot be honoured is named. If one is refused, nothing is changed, unless -force is given.
Without a name, -srqs, -mrqs and -Mrqs mean all sets. The host global has the resources of the whole cluster.

  -mattr OBJECT ATTRIBUTE VALUE NAME,...   change one attribute; -rattr replaces a list, -aattr adds to it, -dattr removes
                        OBJECT: queue, exechost, hostgroup, user, userset, project, pe, ckpt, resource_quota, maintenance
                        NAME can be QUEUE@HOST, QUEUE@@GROUP, or SET/RULE for the attribute limit
  -purge queue ATTRIBUTE,... QUEUE@HOST    remove the values that a queue has for one host or group; '*' for all
  -au USER,... LIST,...     add users or @groups to access lists; -du removes them
  -so, -ao USER,..., -do USER,...    show, add and remove operators
  -shgrp_resolved @GROUP    the hosts of a group
  -sconf                the parameters of the whole cluster
  -sh, -ss              the hosts that are known to have a mount, which is all that it takes to administer and submit
  -sss                  the host of the master
  -ssconf               the scheduling policy
  --help                this text
";

/// Runs `qconf` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qconf", args, HELP, qconf)
}

fn qconf(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let force = words.first() == Some(&"-force");
    let Some((option, values)) = words[usize::from(force)..].split_first() else {
        return Err(Failure::new("no option given (qconf --help lists them)"));
    };
    let layout = find::layout()?;
    let in_force = InForce::load(&layout);
    let mistake =
        in_force.map_or_else(Some, |in_force| in_force.mistake).filter(|mistake| !mistake.is_denied());
    let mut qconf = Qconf { layout, out, force, mistake };
    match (*option, values) {
        ("-aattr" | "-mattr" | "-rattr" | "-dattr", [object, attribute, value, names @ ..])
            if !names.is_empty() =>
        {
            let kind = kinds::ALL.into_iter().find(|kind| kind.object == *object);
            let kind = kind.ok_or_else(|| {
                Failure::new(format!("there is no object {object:?} (qconf --help lists them)"))
            })?;
            qconf.change_attribute(kind, option, attribute, value, &list(&names.join(",")))
        }
        ("-au" | "-du", [entries, lists]) => qconf.change_members(*option == "-au", entries, lists),
        ("-ao" | "-do", [names]) => qconf.change_operators(*option == "-ao", names),
        ("-so", []) => qconf.lines(view::settings(&qconf.layout)?.operators),
        ("-sm", []) => qconf.lines(["root".to_owned()]),
        ("-sc", []) => Ok(write!(qconf.out, "{}", complexes::show(&view::settings(&qconf.layout)?))?),
        ("-mc", []) => {
            let text = complexes::show(&Files::read(&qconf.layout, hosts::FILE)?.check()?);
            qconf.load_complexes(&lines::edit("complex", &text)?)
        }
        ("-Mc", [file]) => qconf.load_complexes(&lines::read(Path::new(file))?),
        ("-purge", ["queue", attributes, instance]) => qconf.purge(&list(attributes), instance),
        ("-sconf", [] | ["global"]) => {
            qconf.lines(cluster::configuration(&qconf.layout, &view::settings(&qconf.layout)?)?)
        }
        ("-sconf", [host]) => Err(Failure::new(format!("configuration {host} not defined"))),
        ("-sconfl", []) => Err(Failure::new("no config defined")),
        ("-sh" | "-ss", []) => qconf.lines(cluster::mounting_hosts(&qconf.layout)?),
        ("-sss", []) => match queue::masters::active(&qconf.layout)? {
            Some(active) => qconf.lines([active.host]),
            None => Err(Failure::new("no master has run yet")),
        },
        ("-ah" | "-as", [_]) => qconf
            .say(["nothing is changed: every host that has a mount can administer and submit".to_owned()]),
        ("-ssconf", []) => Ok(write!(qconf.out, "{}", Files::read(&qconf.layout, policy::FILE)?.document)?),
        ("-shgrp_resolved", [name]) => qconf.resolved_group(name),
        ("-dul", [names]) => qconf.delete(&kinds::ACCESS_LIST, names),
        (
            "-aattr" | "-mattr" | "-rattr" | "-dattr" | "-au" | "-du" | "-ao" | "-do" | "-dul"
            | "-shgrp_resolved" | "-sc" | "-mc" | "-Mc" | "-purge",
            _,
        ) => Err(usage(option)),
        _ => qconf.on_object(option, values),
    }
}

fn usage(option: &str) -> Failure {
    Failure::new(format!("{option} has the wrong number of arguments (qconf --help shows them)"))
}

struct Qconf<'a> {
    layout: Layout,
    out: &'a mut Output,
    /// A refused line is left out, and the others are loaded.
    force: bool,
    /// Why the files are not in force.
    mistake: Option<files::Error>,
}

impl Qconf<'_> {
    fn lines(&mut self, lines: impl IntoIterator<Item = String>) -> Result<(), Failure> {
        Ok(lines.into_iter().try_for_each(|line| writeln!(self.out, "{line}"))?)
    }

    /// Reports changes. Grid Engine does that on standard error.
    fn say(&mut self, lines: impl IntoIterator<Item = String>) -> Result<(), Failure> {
        Ok(lines.into_iter().try_for_each(|line| writeln!(std::io::stderr(), "{line}"))?)
    }

    /// Reports changes in Grid Engine's words.
    fn done(&mut self, kind: &Kind, verb: &str, names: &[String]) -> Result<(), Failure> {
        let lines = self.report(kind, verb, names)?;
        // Grid Engine has these on standard output, and those of `-mattr`, its kin and `-purge`.
        if kind.table == QUOTA_SET.table && verb != "removed" { self.lines(lines) } else { self.say(lines) }
    }

    fn report(&self, kind: &Kind, verb: &str, names: &[String]) -> Result<Vec<String>, Failure> {
        let (user, host) = (files::users::me()?.name, names::hostname());
        let to = match verb {
            "added" => "to",
            "removed" => "from",
            _ => "in",
        };
        let noun = if ["exechost", "userset"].contains(&kind.object) { kind.object } else { kind.noun };
        Ok(names.iter().map(|name| format!("{user}@{host} {verb} \"{name}\" {to} {noun} list")).collect())
    }

    fn on_object(&mut self, option: &str, values: &[&str]) -> Result<(), Failure> {
        let unknown = || unknown_option("qconf", option);
        let (verb, suffix) = option.split_at_checked(2).ok_or_else(unknown)?;
        if let Some(mistake) = self.mistake.as_ref().filter(|_| verb == "-s") {
            warn(&format!("these settings are from the files, and are not in force: {mistake}"));
        }
        let find = |suffix: &str| kinds::ALL.into_iter().find(|kind| kind.suffix == suffix);
        if let Some(kind) = suffix.strip_suffix('l').and_then(find).filter(|_| verb == "-s") {
            return self.lines(Files::read(&self.layout, kind.file)?.names(kind)?);
        }
        let kind = find(suffix).ok_or_else(unknown)?;
        if kind.table == QUOTA_SET.table {
            return self.on_quota_sets(option, verb, values);
        }
        let read = |file: &str| Sheet::new(kind, lines::read(Path::new(file))?, file);
        let edit = |name: &str, table: &Table| {
            Sheet::new(
                kind,
                lines::edit(kind.object, &sheet::show_for_editing(kind.of(name), name, table))?,
                "the text",
            )
        };
        match (verb, values) {
            ("-s", [names]) => list(names).iter().try_for_each(|name| self.show(kind.of(name), name)),
            ("-a", [] | [_]) => {
                let name = values.first().unwrap_or(&"template");
                self.load(kind, &edit(name, &new_object(kind, name))?, true, false)
            }
            ("-A", [file]) => self.load(kind, &read(file)?, true, false),
            ("-m", [name]) => {
                match edit(name, &Files::read(&self.layout, kind.file)?.find(kind.of(name), name)?)? {
                    sheet if kind.spell(&sheet.name) == kind.spell(name) => {
                        self.load(kind, &sheet, false, false)
                    }
                    _ => Err(Failure::new(format!("nothing is changed: a {} cannot be renamed", kind.noun))),
                }
            }
            ("-M", [file]) => self.load(kind, &read(file)?, false, true),
            ("-d", [names]) => self.delete(kind, names),
            ("-s" | "-a" | "-A" | "-m" | "-M" | "-d", _) => Err(usage(option)),
            _ => Err(unknown()),
        }
    }

    fn show(&mut self, kind: &Kind, name: &str) -> Result<(), Failure> {
        let table = Files::read(&self.layout, kind.file)?.find(kind, name)?;
        let text = sheet::show(kind, name, &table, &resolved::of(&self.layout, kind, name, &table)?);
        Ok(self.out.write_all(text.as_bytes())?)
    }

    /// Adds or changes an object. If the sheet `may_be_shown`, a value that `-s` shows for another one stands for that.
    fn load(&mut self, kind: &Kind, sheet: &Sheet, is_new: bool, may_be_shown: bool) -> Result<(), Failure> {
        let (kind, name) = (kind.of(&sheet.name), &sheet.name);
        let (mut files, mut findings) = (Files::lock(&self.layout, kind.file)?, Findings::default());
        if is_new && files.entry(kind, name).is_some() {
            return Err(Failure::new(format!("the {} \"{name}\" exists already", kind.noun)));
        }
        let base = if is_new { new_object(kind, name) } else { files.find(kind, name)? };
        let shown =
            if may_be_shown { resolved::of(&self.layout, kind, name, &base)? } else { Resolved::new() };
        sheet.load(&mut files, kind, &base, &mut findings, |table, line| {
            match shown.get(line.name.as_str()) {
                Some(value) if *value == line.value => Ok(None),
                _ => sheet::set(kind, table, line),
            }
        });
        findings.report(self.force)?;
        files.commit()?;
        unknown::warn_of_names(&self.layout, kind, name)?;
        self.done(kind, if is_new { "added" } else { "modified" }, std::slice::from_ref(name))
    }

    fn load_complexes(&mut self, lines: &[Line]) -> Result<(), Failure> {
        if lines.is_empty() {
            return Err(Failure::new("nothing is changed: the file has no resource"));
        }
        let (mut files, mut findings) = (Files::lock(&self.layout, hosts::FILE)?, Findings::default());
        let changes = complexes::load(&mut files, lines, &mut findings)?;
        findings.report(self.force)?;
        files.commit()?;
        if changes.is_empty() {
            return self.say(["Complex attribute configuration has not been changed".to_owned()]);
        }
        changes.into_iter().try_for_each(|(verb, name)| self.done(&kinds::RESOURCE, verb, &[name]))
    }

    fn on_quota_sets(&mut self, option: &str, verb: &str, values: &[&str]) -> Result<(), Failure> {
        let text_of = |names: &[&str]| {
            let files = Files::read(&self.layout, QUOTA_SET.file)?;
            let names = if names.is_empty() { files.names(&QUOTA_SET)? } else { list(&names.join(",")) };
            names
                .iter()
                .map(|name| Ok(quota_sets::show(name, &files.find(&QUOTA_SET, name)?)))
                .collect::<Result<String, Failure>>()
        };
        let (lines, names) = match (verb, values) {
            ("-s", names) => {
                let text = Some(text_of(names)?).filter(|text| !text.is_empty());
                return Ok(write!(
                    self.out,
                    "{}",
                    text.ok_or_else(|| Failure::new("No resource quota set found"))?
                )?);
            }
            ("-d", [names]) => return self.delete(&QUOTA_SET, names),
            ("-a", [] | [_]) => {
                let mut template = Table::from_iter([("enabled", false)]);
                template["rules"] = toml_edit::value(Array::from_iter(["to slots=0"]));
                (
                    lines::edit("rqs", &quota_sets::show(values.first().unwrap_or(&"template"), &template))?,
                    None,
                )
            }
            ("-A", [file]) => (lines::read(Path::new(file))?, None),
            ("-m", names) => (lines::edit("rqs", &text_of(names)?)?, Some(list(&names.join(",")))),
            ("-M", [file, names @ ..]) => (lines::read(Path::new(file))?, Some(list(&names.join(",")))),
            ("-a" | "-A" | "-M" | "-d", _) => return Err(usage(option)),
            _ => return Err(unknown_option("qconf", option)),
        };
        self.load_quota_sets(quota_sets::split(lines)?, names)
    }

    /// Adds the sets, or replaces those of some names. An empty list of names replaces all sets.
    fn load_quota_sets(
        &mut self,
        mut sets: Vec<Sheet>,
        replaced: Option<Vec<String>>,
    ) -> Result<(), Failure> {
        let (kind, mut findings, mut changes) = (&QUOTA_SET, Findings::default(), Vec::new());
        let mut files = Files::lock(&self.layout, kind.file)?;
        if sets.is_empty() {
            return Err(Failure::new("nothing is changed: the file has no resource quota set"));
        }
        let has = |sets: &[Sheet], name: &String| sets.iter().any(|set| set.name == *name);
        match &replaced {
            Some(names) if names.is_empty() => {
                for name in files.names(kind)?.into_iter().filter(|name| !has(&sets, name)) {
                    files.put(kind, &name, None);
                    changes.push(("removed", name));
                }
            }
            Some(names) => {
                if let Some(name) = names.iter().find(|name| !has(&sets, name)) {
                    return Err(Failure::new(format!("nothing is changed: the file has no set \"{name}\"")));
                }
                sets.retain(|set| names.contains(&set.name));
            }
            None => {}
        }
        for set in sets {
            let old = files.entry(kind, &set.name);
            if old.is_some() && replaced.is_none() {
                return Err(Failure::new(format!("the {} \"{}\" exists already", kind.noun, set.name)));
            }
            changes.push((if old.is_some() { "modified" } else { "added" }, set.name.clone()));
            let base = old.map_or_else(|| new_object(kind, &set.name), quota_sets::emptied);
            set.load(&mut files, kind, &base, &mut findings, quota_sets::set);
        }
        findings.report(self.force)?;
        files.commit()?;
        changes.iter().try_for_each(|(_, name)| unknown::warn_of_names(&self.layout, kind, name))?;
        changes.into_iter().try_for_each(|(verb, name)| self.done(kind, verb, &[name]))
    }

    fn delete(&mut self, kind: &Kind, names: &str) -> Result<(), Failure> {
        let (mut files, names, view) =
            (Files::lock(&self.layout, kind.file)?, list(names), view::load(self.layout.clone())?);
        let (is_host, is_queue) = (kind.table == kinds::HOST.table, kind.table == kinds::QUEUE.table);
        let hosts: HostNames = if is_host {
            host_names(&self.layout, &view.settings)?.iter().collect()
        } else {
            HostNames::default()
        };
        let mut removed = Vec::new();
        for given in &names {
            files.find(kind, given)?;
            let name = hosts.find(given)?.unwrap_or(given);
            let sets = view.settings.host_groups.values().chain(&view.settings.queue_hosts);
            // A name in a list stays valid while it means another host too.
            let mut listed = sets.flat_map(|set| set.names.matching(name));
            let runs_there = |run: &plan::Run| {
                (is_host && run.is_on(name))
                    || (is_queue && view.settings.queue_name(run.allocation.queue()) == name)
            };
            let obstacle = match () {
                () if view.queue.runs().any(|(_, run)| runs_there(run)) => "still has running jobs",
                () if is_host && listed.any(|listed| hosts.matching(listed).count() == 1) => {
                    "is still named by a host group or a queue"
                }
                () if is_host && view.hosts()?.get(name).is_some_and(|host| host.up) => {
                    "still has a running agent"
                }
                () if !is_host && files.entry(kind, name).is_none() => "is built in",
                () => {
                    files.put(kind, name, None);
                    removed.push(name);
                    continue;
                }
            };
            return Err(Failure::new(format!("denied: the {} \"{name}\" {obstacle}", kind.noun)));
        }
        files.commit()?;
        removed
            .iter()
            .filter(|_| is_host)
            .try_for_each(|name| Disk::default().remove(&self.layout.status().join(name)))?;
        self.done(kind, "removed", &names)
    }

    fn change_attribute(
        &mut self,
        kind: &Kind,
        option: &str,
        attribute: &str,
        value: &str,
        names: &[String],
    ) -> Result<(), Failure> {
        let mut files = Files::lock(&self.layout, kind.file)?;
        let separator =
            [(&kinds::QUEUE, '@'), (&QUOTA_SET, '/')].into_iter().find(|(own, _)| own.table == kind.table);
        let split = |given: &'_ String| match separator.and_then(|(_, separator)| given.split_once(separator))
        {
            Some((name, part)) => (name.to_owned(), Some(part.to_owned())),
            None => (given.clone(), None),
        };
        for (name, part) in names.iter().map(split) {
            let (kind, about) = (kind.of(&name), |why: String| Failure::new(format!("{attribute}: {why}")));
            let mut table = files.find(kind, &name)?;
            if kind.table == QUOTA_SET.table && attribute == "limit" {
                quota_sets::change_limits(&mut table, &part.unwrap_or_default(), option, value)
                    .map_err(about)?;
            } else {
                let attribute = kind.attribute(attribute).map_err(Failure::new)?;
                let mut old = forms::show(&table, attribute);
                if option == "-dattr" && attribute.name == "pe_list" && old == attribute.default {
                    old = resolved::names_in(&old, files.check()?.parallel_environments.keys());
                }
                let text = attributes::changed(attribute, option, &old, part.as_deref(), value)?;
                let caveat = forms::set(&mut table, attribute, &text).map_err(about)?;
                let is_missing = option == "-dattr" && forms::show(&table, attribute) == old;
                if let Some(caveat) =
                    caveat.or(is_missing.then(|| format!("{name} has no {value} to remove")))
                {
                    warn(&format!("{}: {caveat}", attribute.name));
                }
            }
            files.put(kind, &name, Some(table));
        }
        files.commit()?;
        let objects: Vec<String> = names.iter().map(|given| split(given).0).collect();
        objects.iter().try_for_each(|name| unknown::warn_of_names(&self.layout, kind, name))?;
        self.lines(self.report(kind, "modified", &objects)?)
    }

    fn purge(&mut self, attributes: &[String], instance: &str) -> Result<(), Failure> {
        let (kind, (name, hosts)) = (&kinds::QUEUE, instance.split_once('@').ok_or_else(|| usage("-purge"))?);
        let mut files = Files::lock(&self.layout, kind.file)?;
        let mut table = files.find(kind, name)?;
        let attributes = match attributes {
            [all] if all == "*" => kind.attributes.iter().collect(),
            _ => attributes
                .iter()
                .map(|name| kind.attribute(name))
                .collect::<Result<Vec<_>, _>>()
                .map_err(Failure::new)?,
        };
        for attribute in attributes.into_iter().filter(|attribute| attribute.is_per_host) {
            let text = attributes::purged(&forms::show(&table, attribute), hosts)?;
            forms::set(&mut table, attribute, &text).map_err(Failure::new)?;
        }
        files.put(kind, name, Some(table));
        files.commit()?;
        self.lines(self.report(kind, "modified", &[name.to_owned()])?)
    }

    fn change_members(&mut self, add: bool, entries: &str, lists: &str) -> Result<(), Failure> {
        let (kind, mut files) = (&kinds::ACCESS_LIST, Files::lock(&self.layout, users::FILE)?);
        for name in list(lists) {
            if !add {
                files.find(kind, &name)?;
            }
            membership::change_list(&mut files, kind, &name, "entries", entries, add)?;
        }
        files.commit()?;
        let (verb, to) = if add { ("added", "to") } else { ("deleted", "from") };
        let entries = list(entries);
        let line = |entry: &String, name: &String| format!("{verb} \"{entry}\" {to} access list \"{name}\"");
        self.say(list(lists).iter().flat_map(|name| entries.iter().map(move |entry| line(entry, name))))
    }

    fn change_operators(&mut self, add: bool, names: &str) -> Result<(), Failure> {
        let mut files = Files::lock(&self.layout, users::FILE)?;
        let old = files.document.get("operators").and_then(|item| item.as_array()).into_iter().flatten();
        let mut operators: Vec<String> = old.filter_map(|name| name.as_str().map(str::to_owned)).collect();
        operators.retain(|name| !list(names).contains(name));
        operators.extend(list(names).into_iter().filter(|_| add));
        files.document["operators"] = toml_edit::value(Array::from_iter(operators));
        files.commit()?;
        let (verb, to) = if add { ("added", "to") } else { ("removed", "from") };
        self.say([format!("{verb} \"{names}\" {to} operator list")])
    }

    fn resolved_group(&mut self, name: &str) -> Result<(), Failure> {
        let settings = view::settings(&self.layout)?;
        let group = settings.host_groups.get(&kinds::HOST_GROUP.spell(name));
        let group = group.ok_or_else(|| Failure::new(format!("the host group \"{name}\" does not exist")))?;
        let hosts = host_names(&self.layout, &settings)?.into_iter().filter(|host| group.contains(host));
        self.lines([hosts.collect::<Vec<_>>().join(" ")])
    }
}
