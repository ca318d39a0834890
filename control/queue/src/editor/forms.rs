//! Converting the value of one attribute between Grid Engine's text and TOML.
//!
//! 1. Setting the text that is shown changes nothing, and a text that is set is shown with the same meaning
//!    (`each_form_survives_the_file`).

use files::{pattern, units};
use plan::config::resources::{Kind, RESERVE_MEMORY, builtin_called};
use plan::config::thresholds;
use toml_edit::{Array, InlineTable, Item, Table, Value};

use super::per_host::{self, PerHost};
use crate::lists::list;
use crate::local_time;

/// A queue that has as many slots as each of its hosts.
pub const ALL_SLOTS: &str = "ALL";
/// An empty value.
pub const NONE: &str = "NONE";

/// One attribute of an object.
#[derive(Debug, Clone, Copy)]
pub struct Attribute {
    /// Grid Engine's name.
    pub name: &'static str,
    /// Its key in the TOML file.
    pub key: &'static str,
    /// The syntax of its value.
    pub form: Form,
    /// What is shown while the key is missing.
    pub default: &'static str,
    /// Whether it can have other values for some hosts, as in `1,[@big=4]`.
    pub is_per_host: bool,
    /// Grid Engine lacks it.
    pub is_own: bool,
}

/// The syntax of an attribute's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// Any text.
    Text,
    /// A number.
    Number,
    /// `TRUE` or `FALSE`.
    Flag,
    /// A duration.
    Time,
    /// A date and a time of day.
    Moment,
    /// A list of names.
    List,
    /// `np_load_avg=1.75,mem_free=1G`: the key with an `s` after it, or the key itself for `np_load_avg` alone.
    Thresholds,
    /// `BATCH`, `INTERACTIVE`, both or neither: the keys `batch` and `interactive`.
    QueueType,
    /// `4,[node1=8]`: the keys `slots` and `host_slots`.
    Slots,
    /// `a.q=2 b.q` or `slots=4(a.q,b.q)`: the keys `subordinates` and `subordinate_slots`.
    Subordinates,
    /// An entry of the key `limits`.
    Limit,
    /// `a=1,b=2`.
    Values,
    /// The same, with `slots` and `h_vmem` for the keys `slots` and `memory`.
    HostValues,
    /// An attribute that has no key.
    Unsupported {
        /// The values that need none, as an expression of patterns.
        harmless: &'static str,
        /// What happens instead of any other value. `None`: jobs would run when or how they must not, so it is refused.
        instead: Option<&'static str>,
    },
}

impl Form {
    /// Whether its text is a list of entries.
    pub fn is_list(self) -> bool {
        matches!(self, Form::List | Form::Subordinates) || self.has_values()
    }

    /// Whether its text is a list of `NAME=VALUE`.
    pub fn has_values(self) -> bool {
        matches!(self, Form::Values | Form::HostValues | Form::Thresholds)
    }
}

/// What Brickyard does otherwise than a value says, if anything.
pub type Caveat = Option<String>;

/// A value as Grid Engine writes it.
pub fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.value().clone(),
        Value::Boolean(flag) => if *flag.value() { "TRUE" } else { "FALSE" }.into(),
        other => other.clone().decorated("", "").to_string(),
    }
}

fn text_of(item: Option<&Item>) -> Option<String> {
    item?.as_value().map(plain)
}

fn entries(item: Option<&Item>) -> Vec<(String, String)> {
    let entries = item.and_then(Item::as_table_like).into_iter().flat_map(|table| table.iter());
    entries.filter_map(|(name, value)| Some((name.to_owned(), plain(value.as_value()?)))).collect()
}

fn pairs(item: Option<&Item>) -> Vec<String> {
    entries(item).into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

/// The attribute's value as `qconf -s` shows it.
pub fn show(table: &Table, attribute: &Attribute) -> String {
    if attribute.form == Form::Slots {
        let mut hosts = entries(table.get("host_slots"));
        let anywhere = hosts.extract_if(.., |(hosts, _)| hosts == "*").last().map(|(_, slots)| slots);
        let all = anywhere.or(text_of(table.get("slots")).filter(|slots| slots != "0"));
        return PerHost { all: all.unwrap_or(ALL_SLOTS.into()), hosts }.to_string();
    }
    let own = per_host::tables(table).into_iter().filter(|_| attribute.is_per_host);
    let hosts = own.filter_map(|(hosts, table)| Some((hosts, show_one(&table, attribute)?))).collect();
    PerHost { all: show_one(table, attribute).unwrap_or(attribute.default.into()), hosts }.to_string()
}

/// The value in one table. `None` if the table lacks its keys.
fn show_one(table: &Table, attribute: &Attribute) -> Option<String> {
    let item = table.get(attribute.key);
    let names = |item: &Item| item.as_array().into_iter().flatten().map(plain).collect::<Vec<_>>();
    let text = match attribute.form {
        Form::Text | Form::Number | Form::Flag | Form::Moment | Form::Slots => text_of(item)?,
        Form::Time => {
            text_of(item).map(|text| match units::parse_duration(&text).map(|time| time.as_secs()) {
                Ok(seconds) => format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
                Err(_) => text,
            })?
        }
        Form::List => names(item?).join(" "),
        Form::Subordinates => match text_of(table.get("subordinate_slots")) {
            Some(slots) => format!("slots={slots}({})", names(item?).join(":0:sr,") + ":0:sr"),
            None => names(item?).join(" "),
        },
        Form::Thresholds => {
            let others = table.get(&format!("{}s", attribute.key));
            item.or(others)?;
            text_of(item)
                .map(|load| format!("np_load_avg={load}"))
                .into_iter()
                .chain(pairs(others))
                .collect::<Vec<_>>()
                .join(",")
        }
        Form::QueueType => {
            item.or(table.get("batch"))?;
            let kinds = ["batch", "interactive"]
                .into_iter()
                .filter(|key| table.get(key).and_then(Item::as_bool) != Some(false));
            kinds.collect::<Vec<_>>().join(" ").to_uppercase()
        }
        Form::Limit => text_of(table.get("limits")?.get(attribute.key))?,
        Form::Values => pairs(Some(item?)).join(","),
        Form::HostValues => {
            let own = [("slots", "slots"), ("h_vmem", "memory")]
                .map(|(name, key)| Some(format!("{name}={}", text_of(table.get(key))?)));
            own.into_iter().flatten().chain(pairs(item)).collect::<Vec<_>>().join(",")
        }
        Form::Unsupported { .. } => return None,
    };
    Some(if text.is_empty() { NONE.into() } else { text })
}

/// A number or a flag where the text is one.
pub fn typed(text: &str) -> Value {
    text.parse::<i64>()
        .map(Value::from)
        .or_else(|_| text.to_ascii_lowercase().parse::<bool>().map(Value::from))
        .unwrap_or_else(|_| text.into())
}

/// Sets or removes a key. A comment after its old value stays.
pub fn put(table: &mut Table, key: &str, value: Option<Value>) {
    let Some(mut value) = value else { return drop(table.remove(key)) };
    if let Some(old) = table.get(key).and_then(Item::as_value) {
        *value.decor_mut() = old.decor().clone();
    }
    table[key] = Item::Value(value);
}

fn split_pairs(text: &str) -> Result<Vec<(String, Value)>, String> {
    let pair = |entry: &String| entry.split_once('=').map(|(name, value)| (name.to_owned(), typed(value)));
    list(text).iter().map(|entry| pair(entry).ok_or_else(|| format!("{entry:?} is not NAME=VALUE"))).collect()
}

fn inline(pairs: Vec<(String, Value)>) -> Option<Value> {
    (!pairs.is_empty()).then(|| InlineTable::from_iter(pairs).into())
}

/// Sets the attribute. The whole configuration is checked afterwards.
///
/// # Errors
/// What is wrong with the text.
pub fn set(table: &mut Table, attribute: &Attribute, text: &str) -> Result<Caveat, String> {
    if show(table, attribute) == text {
        return Ok(None);
    }
    let given = PerHost::parse(text);
    if let Form::Unsupported { harmless, instead } = attribute.form {
        let mut values = given.hosts.iter().map(|(_, value)| value).chain([&given.all]);
        let Some(value) =
            values.find(|value| !pattern::meets(&harmless.to_lowercase(), &value.to_lowercase()))
        else {
            return Ok(None);
        };
        return instead
            .map(|instead| Some(format!("{value} has no effect: {instead}")))
            .ok_or_else(|| format!("{value} is not supported"));
    }
    if !attribute.is_per_host && !given.hosts.is_empty() {
        return Err("it cannot differ from host to host".into());
    }
    if given.all.is_empty() {
        return Err("it has no value for the other hosts".into());
    }
    let mut caveats = vec![repetition(attribute.form, &given)];
    if attribute.form == Form::Slots {
        return set_slots(table, &given).map(|()| joined(caveats));
    }
    let for_all = Some(given.all.as_str()).filter(|text| *text != attribute.default);
    caveats.push(set_one(table, attribute, for_all, false)?);
    if attribute.is_per_host {
        let mut tables = per_host::tables(table);
        let is_new = |hosts: &&String| tables.iter().all(|(known, _)| known != *hosts);
        let new: Vec<_> = given
            .hosts
            .iter()
            .map(|(hosts, _)| hosts)
            .filter(is_new)
            .map(|hosts| (hosts.clone(), Table::new()))
            .collect();
        tables.extend(new);
        for (hosts, own) in &mut tables {
            let text = given.hosts.iter().rfind(|(known, _)| known == hosts).map(|(_, text)| text.as_str());
            caveats.push(set_one(own, attribute, text, true)?);
        }
        per_host::put_tables(table, tables);
    }
    Ok(joined(caveats))
}

/// Sets the keys in one table, or removes them for `None`. The table for some hosts also needs keys for empty values.
fn set_one(
    table: &mut Table,
    attribute: &Attribute,
    text: Option<&str>,
    is_for_hosts: bool,
) -> Result<Caveat, String> {
    let text = text.map(|text| if text.eq_ignore_ascii_case(NONE) { "" } else { text });
    let (given, is_explicit) = (text.unwrap_or_default(), is_for_hosts && text.is_some());
    let table_of = |pairs| inline(pairs).or(is_explicit.then(|| InlineTable::new().into()));
    let value = match attribute.form {
        Form::Subordinates => return set_subordinates(table, text),
        Form::Limit => {
            let mut limits = split_pairs(&pairs(table.get("limits")).join(","))?;
            limits.retain(|(name, _)| name != attribute.key);
            let most =
                Some(given).filter(|most| !most.is_empty() && !most.eq_ignore_ascii_case(attribute.default));
            let lifts = is_explicit && most.is_none();
            limits.extend(
                most.or(lifts.then_some("INFINITY")).map(|most| (attribute.key.to_owned(), typed(most))),
            );
            put(table, "limits", inline(limits));
            return Ok(
                (lifts && attribute.default == NONE).then(|| "NONE for some hosts means INFINITY".into())
            );
        }
        Form::Thresholds => {
            let mut bounds = split_pairs(given)?;
            for (name, bound) in &mut bounds {
                thresholds::parse(name, &plain(bound))?;
                *bound = plain(bound)
                    .parse::<f64>()
                    .ok()
                    .filter(|_| name.contains("load") && bound.is_str())
                    .map_or(bound.clone(), Value::from);
            }
            let is_alone = !is_for_hosts && matches!(&bounds[..], [(name, _)] if name == "np_load_avg");
            let alone = bounds.pop_if(|_| is_alone).map(|(_, bound)| bound);
            put(table, &format!("{}s", attribute.key), table_of(bounds));
            alone
        }
        Form::QueueType => {
            let kinds = list(&text.unwrap_or(attribute.default).to_ascii_lowercase());
            if kinds.iter().any(|kind| kind != "batch" && kind != "interactive") {
                return Err(format!("{given:?} is not BATCH, INTERACTIVE, both or NONE"));
            }
            let flag = |key: &str| {
                Some(kinds.iter().any(|kind| kind == key))
                    .filter(|takes| !takes || is_explicit)
                    .map(Value::from)
            };
            put(table, "batch", flag("batch"));
            flag("interactive")
        }
        Form::Values | Form::HostValues => {
            let mut values = split_pairs(given)?;
            let caveats = [take_exclusive(&mut values), keep_least_memory(&mut values)?];
            if attribute.form == Form::HostValues {
                put(table, "slots", take(&mut values, &["slots"]));
                put(table, "memory", take(&mut values, &RESERVE_MEMORY));
            }
            put(table, attribute.key, table_of(values));
            return Ok(joined(caveats));
        }
        _ if text.is_none() => None,
        Form::List => Some(Array::from_iter(list(given)).into()),
        _ if given.is_empty() && !is_for_hosts => None,
        Form::Text if attribute.key == "initial_state" && given == attribute.default => {
            Some("enabled".into())
        }
        form => Some(scalar(form, given)?),
    };
    put(table, attribute.key, value);
    Ok(None)
}

/// Several caveats as one.
fn joined(caveats: impl IntoIterator<Item = Caveat>) -> Caveat {
    caveats.into_iter().flatten().reduce(|first, next| format!("{first}; {next}"))
}

/// Whether a name is that of one of these built-in resources, or an alias of it.
fn is_among(name: &str, builtins: &[&str]) -> bool {
    builtin_called(name).is_some_and(|known| builtins.contains(&known.name))
}

/// Removes the values of some built-in resources, and returns the last.
fn take(values: &mut Vec<(String, Value)>, builtins: &[&str]) -> Option<Value> {
    values.extract_if(.., |(name, _)| is_among(name, builtins)).last().map(|(_, value)| value)
}

fn take_exclusive(values: &mut Vec<(String, Value)>) -> Caveat {
    let value = plain(&take(values, &["excl"])?);
    let is_allowed = Kind::Bool.parse(&value).is_ok_and(|flag| flag.to_string() == "TRUE");
    (!is_allowed).then(|| format!("exclusive={value} has no effect: a job can have any host to itself"))
}

/// All names of memory draw on one amount, so the least of their values is the one that no job may exceed.
fn keep_least_memory(values: &mut Vec<(String, Value)>) -> Result<Caveat, String> {
    let mut sizes = Vec::new();
    for (name, value) in values.iter().filter(|(name, _)| is_among(name, &RESERVE_MEMORY)) {
        let size = Kind::Memory.parse(&plain(value)).map_err(|form| format!("{name} takes {form}"))?;
        sizes.push((size.amount().unwrap_or(u64::MAX), format!("{name}={}", plain(value))));
    }
    let Some((least, kept)) = sizes.iter().min() else { return Ok(None) };
    let larger: Vec<&str> =
        sizes.iter().filter(|(size, _)| size > least).map(|(_, entry)| entry.as_str()).collect();
    values.retain(|(name, value)| !larger.contains(&format!("{name}={}", plain(value)).as_str()));
    Ok((!larger.is_empty()).then(|| {
        format!("{} has no effect: all names of memory draw on one amount, which is {kept}", larger.join(","))
    }))
}

/// Names the first host, or name of a value, that a text has twice.
fn repetition(form: Form, given: &PerHost) -> Caveat {
    let first_repeated = |mut names: Vec<String>| {
        names.sort_unstable();
        names.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone())
    };
    let proper_name = |entry: &String| {
        let name = entry.split('=').next().unwrap_or_default();
        builtin_called(name).map_or(name, |known| known.name).to_owned()
    };
    let lists = given.hosts.iter().map(|(_, text)| text).chain([&given.all]).filter(|_| form.has_values());
    let hosts: Vec<String> = given.hosts.iter().map(|(hosts, _)| hosts.clone()).collect();
    let mut all = lists.map(|text| list(text).iter().map(proper_name).collect::<Vec<_>>()).chain([hosts]);
    all.find_map(first_repeated).map(|name| format!("{name} is there twice, and one value has no effect"))
}

fn scalar(form: Form, text: &str) -> Result<Value, String> {
    let not = |expected: &str| format!("{text:?} is not {expected}");
    Ok(match form {
        Form::Number => text.parse::<i64>().map_err(|_| not("a whole number"))?.into(),
        Form::Flag => (Kind::Bool.parse(text).map_err(not)?.to_string() == "TRUE").into(),
        Form::Time => format!("{}s", Kind::Time.parse(text).map_err(not)?).into(),
        Form::Moment => {
            local_time::with_offset(text).ok_or_else(|| not("a time such as 2027-03-01 08:00"))?.into()
        }
        _ => text.into(),
    })
}

fn set_slots(table: &mut Table, given: &PerHost) -> Result<(), String> {
    let own = given.hosts.iter().map(|(hosts, slots)| Ok((hosts.clone(), scalar(Form::Number, slots)?)));
    let mut others = own.collect::<Result<Vec<_>, String>>()?;
    let slots =
        if given.all.eq_ignore_ascii_case(ALL_SLOTS) { 0.into() } else { scalar(Form::Number, &given.all)? };
    // Grid Engine's 0 means none, and that of the key `slots` means all.
    others.extend((given.all.parse() == Ok(0)).then(|| ("*".to_owned(), 0.into())));
    put(table, "slots", Some(slots));
    put(table, "host_slots", inline(others));
    Ok(())
}

fn set_subordinates(table: &mut Table, text: Option<&str>) -> Result<Caveat, String> {
    let slotwise = text.and_then(|text| text.strip_prefix("slots=")?.split_once('('));
    let (slots, entries) = match slotwise {
        Some((slots, rest)) => {
            let entries = rest.strip_suffix(')').ok_or("its list does not end with a bracket")?;
            (Some(scalar(Form::Number, slots.trim())?), Some(list(entries)))
        }
        None => (None, text.map(list)),
    };
    // Each is `QUEUE[:SEQUENCE[:ACTION]]`.
    let parts: Vec<Vec<&str>> = entries.iter().flatten().map(|entry| entry.split(':').collect()).collect();
    let sequence = |parts: &[&str]| parts.get(1).map_or(0, |number| number.parse().unwrap_or(0));
    let is_ordered =
        parts.iter().any(|own| own.get(2) == Some(&"lr") || sequence(own) != sequence(&parts[0]));
    put(
        table,
        "subordinates",
        entries.as_ref().map(|_| Array::from_iter(parts.iter().map(|own| own[0])).into()),
    );
    put(table, "subordinate_slots", slots);
    Ok(is_ordered
        .then(|| "the sequence numbers and lr have no effect: the newest job is suspended first".into()))
}

/// Adds entries to a list, or removes them for `-dattr`. An entry `NAME=VALUE` replaces the one of that name.
pub fn combine(option: &str, old: &str, given: &str) -> String {
    let (given, name) = (list(given), |entry: &String| entry.split('=').next().map(str::to_owned));
    let mut entries = list(old);
    entries.retain(|entry| entry != NONE && !given.iter().any(|other| name(other) == name(entry)));
    entries.extend(given.into_iter().filter(|_| option != "-dattr"));
    if entries.is_empty() { NONE.into() } else { entries.join(",") }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::config::testing::parse;
    use toml_edit::DocumentMut;

    use super::*;
    use crate::editor::kinds::{self, HOST, QUEUE};

    #[test]
    fn a_value_that_is_dropped_is_named() {
        for (kind, name, text, shown, dropped) in [
            (&HOST, "complex_values", "h_vmem=8G,virtual_free=64G", "h_vmem=8G", "virtual_free=64G"),
            (&HOST, "complex_values", "h_vmem=INFINITY,vf=9000M,mf=8G", "h_vmem=8G", "vf=9000M"),
            (&QUEUE, "complex_values", "NONE,[n1=mf=2G,h_rss=1G]", "NONE,[n1=h_rss=1G]", "mf=2G"),
            (&HOST, "complex_values", "slots=4,s=8", "slots=8", "slots is there twice"),
            (&HOST, "complex_values", "exclusive=false,gpu=1", "gpu=1", "exclusive=FALSE"),
            (&QUEUE, "seq_no", "0,[n1=1],[n1=2]", "0,[n1=2]", "n1 is there twice"),
        ] {
            let attribute = kind.attribute(name).unwrap();
            let mut table = Table::new();
            let caveat = set(&mut table, attribute, text).unwrap().unwrap();
            assert!(caveat.contains(dropped), "{text}: {caveat}");
            assert_eq!(show(&table, attribute), shown);
        }
        let values = HOST.attribute("complex_values").unwrap();
        assert_eq!(set(&mut Table::new(), values, "h_vmem=1G,vf=1024M,exclusive=true"), Ok(None));
    }

    #[test]
    fn a_stack_is_shown_as_unlimited_only_if_jobs_get_that() {
        let stack = QUEUE.attribute("s_stack").unwrap();
        let mut table = Table::new();
        assert_eq!(show(&table, stack), NONE);
        for (text, is_stored) in [(NONE, false), ("INFINITY", true), (NONE, false)] {
            assert_eq!(set(&mut table, stack, text), Ok(None));
            assert_eq!((show(&table, stack).as_str(), table.contains_key("limits")), (text, is_stored));
        }
    }

    #[test]
    fn every_attribute_is_stored_refused_or_warned_of() {
        // Grid Engine reports or uses these in ways that no job can notice.
        let unneeded = ["load_values", "processors", "delete_time", "job_is_first_task", "urgency_slots"];
        for attribute in kinds::ALL.into_iter().chain([&kinds::GLOBAL]).flat_map(|kind| kind.attributes) {
            let text = match attribute.form {
                Form::Flag if attribute.default == "TRUE" => "FALSE",
                Form::Flag => "TRUE",
                Form::Moment => "2030-03-01 08:00",
                Form::QueueType => "BATCH",
                Form::Thresholds => "np_load_avg=7",
                Form::Values | Form::HostValues => "gpu=7",
                _ => "7",
            };
            let mut table = Table::new();
            let outcome = set(&mut table, attribute, text);
            let is_silent = outcome == Ok(None) && show(&table, attribute) == attribute.default;
            assert!(!is_silent || unneeded.contains(&attribute.name), "{}", attribute.name);
        }
    }

    #[test]
    fn each_form_survives_the_file() {
        let lines = [
            ("seq_no", "0,[@allhosts=10],[n1.a.org=0]"),
            ("load_thresholds", "np_load_avg=1.75,[n1=NONE],[n2=load_avg=8.5,mem_free=1G]"),
            ("qtype", "NONE,[n1=BATCH INTERACTIVE],[n2=INTERACTIVE]"),
            ("pe_list", "smp,[n1=smp mpi],[n2=NONE]"),
            ("slots", "0,[n1=4]"),
            ("prolog", "test a,[ b ],[n1=NONE]"),
            ("notify", "00:01:00,[n1=00:00:05]"),
            ("subordinate_list", "low.q=2,[n1=slots=4(low.q:0:sr)],[n2=NONE]"),
            ("complex_values", "h_vmem=60G,[n1=NONE]"),
            ("h_vmem", "4G,[n1=INFINITY],[n2=16G]"),
        ];
        let mut file: DocumentMut = "[[queue]]\nname = 'a.q'\n[[queue]]\nname = 'low.q'\n".parse().unwrap();
        fn first(file: &mut DocumentMut) -> &mut Table {
            file["queue"].as_array_of_tables_mut().unwrap().get_mut(0).unwrap()
        }
        for (name, text) in lines {
            assert_eq!(set(first(&mut file), QUEUE.attribute(name).unwrap(), text), Ok(None), "{name}");
        }
        let settings = parse(&[("queues.toml", &file.to_string())]).unwrap();
        let (own, other) = (settings.queue_on(0, "n1"), settings.queue_on(0, "n3"));
        assert_eq!(
            (own.load_threshold, &own.prolog, own.subordinate_slots, own.batch),
            (None, &None, Some(4), true)
        );
        assert_eq!((other.load_threshold, other.seq_no, other.batch), (Some(1.75), 10, false));
        let mut file: DocumentMut = file.to_string().parse().unwrap();
        for (attribute, text) in lines.map(|(name, text)| (QUEUE.attribute(name).unwrap(), text)) {
            assert_eq!(show(first(&mut file), attribute), text);
            set(first(&mut file), attribute, attribute.default).unwrap();
        }
        assert_eq!(Vec::from_iter(first(&mut file).iter().map(|(key, _)| key)), ["name", "slots"]);
    }
}
