//! The new text of an attribute after `-mattr`, `-aattr`, `-dattr` or `-rattr`.

use files::names::{find_host, plain_name};
use queue::editor::forms::{Attribute, NONE, combine};
use queue::editor::per_host::PerHost;
use queue::lists::list;

/// The text `old` with a change. `host` is that of `QUEUE@HOST`.
pub(super) fn changed(
    attribute: &Attribute,
    option: &str,
    old: &str,
    host: Option<&str>,
    value: &str,
) -> files::Result<String> {
    let (mut now, given) = match host {
        Some(host) => {
            (PerHost::parse(old), PerHost { all: String::new(), hosts: vec![(host.into(), value.into())] })
        }
        None => (PerHost::parse(old), PerHost::parse(value)),
    };
    let is_whole =
        !given.all.is_empty() && (option == "-rattr" || option == "-mattr" && !given.hosts.is_empty());
    if is_whole {
        return Ok(value.to_owned());
    }
    if !given.all.is_empty() {
        now.all = one(attribute, option, &now.all, &given.all)?.unwrap_or(attribute.default.into());
    }
    for (hosts, value) in &given.hosts {
        let listed = find_host(hosts, now.hosts.iter().map(|(known, _)| known))?.unwrap_or(hosts).to_owned();
        let place = now.hosts.iter().position(|(known, _)| *known == listed);
        let old = place.map_or(NONE.to_owned(), |place| now.hosts.remove(place).1);
        let new = one(attribute, option, &old, value)?.filter(|_| place.is_some() || option != "-dattr");
        now.hosts.extend(new.map(|new| (listed, new)));
    }
    Ok(now.to_string())
}

/// The text `old` without the value for a host or a group.
pub(super) fn purged(old: &str, hosts: &str) -> files::Result<String> {
    let mut now = PerHost::parse(old);
    let listed = find_host(hosts, now.hosts.iter().map(|(known, _)| known))?.map(str::to_owned);
    now.hosts.retain(|(known, _)| Some(known) != listed.as_ref());
    Ok(now.to_string())
}

/// The value for one host, or for all. `None` if it is removed.
fn one(attribute: &Attribute, option: &str, old: &str, given: &str) -> files::Result<Option<String>> {
    Ok(match option {
        "-mattr" if attribute.form.has_values() && !given.eq_ignore_ascii_case(NONE) => {
            Some(combine(option, old, given))
        }
        "-aattr" | "-dattr" if attribute.form.is_list() => {
            Some(combine(option, old, &as_listed(attribute, old, given)?))
        }
        "-dattr" => None,
        _ => Some(given.to_owned()),
    })
}

/// The entries `given`, with each host that the list `old` has spelt as it is there.
fn as_listed(attribute: &Attribute, old: &str, given: &str) -> files::Result<String> {
    let old = list(old);
    let is_host = |entry: &&String| attribute.name == "hostlist" && plain_name(entry) && *entry != NONE;
    let respell = |entry: &String| -> files::Result<String> {
        let listed = if is_host(&entry) { find_host(entry, old.iter().filter(is_host))? } else { None };
        Ok(listed.unwrap_or(entry).to_owned())
    };
    Ok(list(given).iter().map(respell).collect::<files::Result<Vec<_>>>()?.join(","))
}
