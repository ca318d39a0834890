//! Gives the hosts in a change the spelling that they have in the list that it changes.

use files::names::{find_host, plain_name};
use queue::editor::forms::{Attribute, Form};
use queue::lists::list;

/// The host in an entry of `hostlist`, or in an entry `[HOST=N]` of `slots`.
fn host_in<'a>(attribute: &Attribute, entry: &'a str) -> Option<&'a str> {
    let host = match attribute.form {
        Form::Slots => entry.strip_prefix('[')?.split('=').next()?,
        _ if attribute.name == "hostlist" && entry != "NONE" => entry,
        _ => return None,
    };
    plain_name(host).then_some(host)
}

/// The entries `given`, with each host that the value `old` has spelt as it is there.
pub(super) fn as_listed(attribute: &Attribute, old: &str, given: &str) -> files::Result<String> {
    let old = list(old);
    let listed = || old.iter().filter_map(|entry| host_in(attribute, entry));
    let respell = |entry: &String| -> files::Result<String> {
        let Some(host) = host_in(attribute, entry) else { return Ok(entry.clone()) };
        Ok(entry.replacen(host, find_host(host, listed())?.unwrap_or(host), 1))
    };
    Ok(list(given).iter().map(respell).collect::<files::Result<Vec<_>>>()?.join(","))
}
