//! `qconf`: shows and changes the configuration files in Grid Engine's terms.
//!
//! A change is written only if the whole configuration is valid with it. The master applies it at once.

mod sheet;
mod spelling;

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use files::disk::Disk;
use files::layout::Layout;
use files::names::{self, HostNames};
use plan::config::resources::{BUILTINS, RESERVE_MEMORY};
use plan::config::settings::InForce;
use plan::config::{policy, users};
use queue::editor::document::{Files, new_object};
use queue::editor::forms::{self, Form, combine};
use queue::editor::kinds::{self, Kind};
use queue::editor::membership;
use queue::lists::list;
use queue::view::host_names;
use toml_edit::Array;

use crate::{Failure, Output, find, run, unknown_option, view, warn};
use sheet::Sheet;

const HELP: &str = "\
usage: qconf OPTION [ARGUMENTS]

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

Show, add, edit and delete take a name. Add and edit start $EDITOR. A FILE has the form that show prints.

  -mattr OBJECT ATTRIBUTE VALUE NAME,...   change one attribute; -rattr replaces a list, -aattr adds to it, -dattr removes
                        OBJECT: queue, exechost, hostgroup, user, userset, project, pe, ckpt
  -au USER,... LIST,...     add users or @groups to access lists; -du removes them
  -so, -ao USER,..., -do USER,...    show, add and remove operators
  -shgrp_resolved @GROUP    the hosts of a group
  -sc                   the resources that jobs can request
  -ssconf               the scheduling policy
  --help                this text
";

/// Runs `qconf` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qconf", args, HELP, qconf)
}

fn qconf(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let Some((option, values)) = words.split_first() else {
        return Err(Failure::new("no option given (qconf --help lists them)"));
    };
    let mut qconf = Qconf { layout: find::layout()?, out };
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
        ("-sc", []) => qconf.resources(),
        ("-ssconf", []) => Ok(write!(qconf.out, "{}", Files::read(&qconf.layout, policy::FILE)?.document)?),
        ("-shgrp_resolved", [name]) => qconf.resolved_group(name),
        ("-dul", [names]) => qconf.delete(&kinds::ACCESS_LIST, names),
        (
            "-aattr" | "-mattr" | "-rattr" | "-dattr" | "-au" | "-du" | "-ao" | "-do" | "-dul"
            | "-shgrp_resolved",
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
}

impl Qconf<'_> {
    fn lines(&mut self, lines: impl IntoIterator<Item = String>) -> Result<(), Failure> {
        Ok(lines.into_iter().try_for_each(|line| writeln!(self.out, "{line}"))?)
    }

    /// Reports changes in Grid Engine's words.
    fn done(&mut self, kind: &Kind, verb: &str, names: &[String]) -> Result<(), Failure> {
        let (user, host) = (files::users::me()?.name, names::hostname());
        let to = match verb {
            "added" => "to",
            "removed" => "from",
            _ => "in",
        };
        self.lines(
            names.iter().map(|name| format!("{user}@{host} {verb} \"{name}\" {to} {} list", kind.noun)),
        )
    }

    fn on_object(&mut self, option: &str, values: &[&str]) -> Result<(), Failure> {
        let unknown = || unknown_option("qconf", option);
        let (verb, suffix) = option.split_at_checked(2).ok_or_else(unknown)?;
        if let Some(mistake) = InForce::load(&self.layout)
            .map_or_else(Some, |in_force| in_force.mistake)
            .filter(|mistake| verb == "-s" && !mistake.is_denied())
        {
            warn(&format!("these settings are from the files, and are not in force: {mistake}"));
        }
        let find = |suffix: &str| kinds::ALL.into_iter().find(|kind| kind.suffix == suffix);
        if let Some(kind) = suffix.strip_suffix('l').and_then(find).filter(|_| verb == "-s") {
            return self.lines(Files::read(&self.layout, kind.file)?.names(kind)?);
        }
        let kind = find(suffix).ok_or_else(unknown)?;
        let text_of = |name: &str| {
            Ok::<_, Failure>(sheet::show(
                kind,
                name,
                &Files::read(&self.layout, kind.file)?.find(kind, name)?,
            ))
        };
        match (verb, values) {
            ("-s", [names]) => {
                list(names).iter().try_for_each(|name| Ok(self.out.write_all(text_of(name)?.as_bytes())?))
            }
            ("-a", [] | [_]) => {
                let name = values.first().unwrap_or(&"template");
                self.add(kind, &Sheet::edit(kind, &sheet::show(kind, name, &new_object(kind, name)))?)
            }
            ("-A", [file]) => self.add(kind, &Sheet::read(kind, Path::new(file))?),
            ("-m", [name]) => match Sheet::edit(kind, &text_of(name)?)? {
                sheet if kind.spell(&sheet.name) == kind.spell(name) => self.modify(kind, &sheet),
                _ => Err(Failure::new(format!("nothing is changed: a {} cannot be renamed", kind.noun))),
            },
            ("-M", [file]) => self.modify(kind, &Sheet::read(kind, Path::new(file))?),
            ("-d", [names]) => self.delete(kind, names),
            ("-s" | "-a" | "-A" | "-m" | "-M" | "-d", _) => Err(usage(option)),
            _ => Err(unknown()),
        }
    }

    fn add(&mut self, kind: &Kind, sheet: &Sheet) -> Result<(), Failure> {
        let mut files = Files::lock(&self.layout, kind.file)?;
        if files.entry(kind, &sheet.name).is_some() {
            return Err(Failure::new(format!("the {} \"{}\" exists already", kind.noun, sheet.name)));
        }
        let mut table = new_object(kind, &sheet.name);
        sheet.apply(kind, &mut table)?;
        files.put(kind, &sheet.name, Some(table));
        files.commit()?;
        self.done(kind, "added", std::slice::from_ref(&sheet.name))
    }

    fn modify(&mut self, kind: &Kind, sheet: &Sheet) -> Result<(), Failure> {
        let mut files = Files::lock(&self.layout, kind.file)?;
        let mut table = files.find(kind, &sheet.name)?;
        sheet.apply(kind, &mut table)?;
        files.put(kind, &sheet.name, Some(table));
        files.commit()?;
        self.done(kind, "modified", std::slice::from_ref(&sheet.name))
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
        let (mut files, attribute) =
            (Files::lock(&self.layout, kind.file)?, kind.attribute(attribute).map_err(Failure::new)?);
        for name in names {
            let instance = name.split_once('@').filter(|_| kind.table == kinds::QUEUE.table);
            let name = instance.map_or(name.as_str(), |(queue, _)| queue);
            let mut table = files.find(kind, name)?;
            let old = forms::show(&table, attribute);
            let combined = |given: &str| {
                spelling::as_listed(attribute, &old, given).map(|given| combine(option, &old, &given))
            };
            let text = match (instance, attribute.form) {
                (Some((_, host)), Form::Slots) => combined(&format!("[{host}={value}]"))?,
                (Some(_), _) => {
                    return Err(Failure::new(
                        "only slots can differ from host to host; use a queue of its own",
                    ));
                }
                (None, Form::Slots) if option == "-mattr" && !value.contains(['[', ',']) => {
                    old.split_once(',').map_or(value.to_owned(), |(_, others)| format!("{value},{others}"))
                }
                (None, Form::Values | Form::HostValues) if option != "-rattr" => combine(option, &old, value),
                (None, form) if form.is_list() && matches!(option, "-aattr" | "-dattr") => combined(value)?,
                (None, _) if option == "-dattr" => attribute.default.to_owned(),
                (None, _) => value.to_owned(),
            };
            forms::set(&mut table, attribute, &text)
                .map_err(|why| Failure::new(format!("{}: {why}", attribute.name)))?;
            files.put(kind, name, Some(table));
        }
        files.commit()?;
        self.done(kind, "modified", names)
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
        self.lines(list(lists).iter().map(|name| format!("{verb} \"{entries}\" {to} access list \"{name}\"")))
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
        self.lines([format!("{verb} \"{names}\" {to} operator list")])
    }

    fn resolved_group(&mut self, name: &str) -> Result<(), Failure> {
        let settings = view::settings(&self.layout)?;
        let group = settings.host_groups.get(&kinds::HOST_GROUP.spell(name));
        let group = group.ok_or_else(|| Failure::new(format!("the host group \"{name}\" does not exist")))?;
        let hosts = host_names(&self.layout, &settings)?.into_iter().filter(|host| group.contains(host));
        self.lines([hosts.collect::<Vec<_>>().join(" ")])
    }

    fn resources(&mut self) -> Result<(), Failure> {
        let settings = view::settings(&self.layout)?;
        let line = |name: &str, shortcut: &str, kind: String, consumable: String| {
            format!("{name:<20} {shortcut:<12} {:<8} {}", kind.to_uppercase(), consumable.to_uppercase())
        };
        let builtins = BUILTINS.iter().map(|known| {
            let is_consumed = RESERVE_MEMORY.contains(&known.name) || known.name == "slots";
            let per = if is_consumed { "slot" } else { "no" };
            line(
                known.name,
                known.aliases.first().unwrap_or(&known.name),
                format!("{:?}", known.kind),
                per.into(),
            )
        });
        let own = settings.resources.values().map(|known| {
            line(
                &known.name,
                &known.name,
                format!("{:?}", known.kind),
                known.per.map_or("no".into(), |per| format!("{per:?}")),
            )
        });
        let mut lines: Vec<String> = builtins.chain(own).collect();
        lines.sort_unstable();
        self.lines(
            [format!("{:<20} {:<12} {:<8} consumable", "#name", "shortcut", "type")].into_iter().chain(lines),
        )
    }
}
