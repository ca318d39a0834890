//! Converting the value of one attribute between Grid Engine's text and TOML.

use files::units;
use plan::config::resources::{Kind, RESERVE_MEMORY, builtin_called};
use toml_edit::{Array, InlineTable, Item, Table, Value};

use crate::lists::list;

/// A queue that has as many slots as each of its hosts.
pub(super) const ALL_SLOTS: &str = "ALL";

/// One attribute of an object.
#[derive(Debug)]
pub struct Attribute {
    /// Grid Engine's name.
    pub name: &'static str,
    /// Its key in the TOML file.
    pub key: &'static str,
    /// The syntax of its value.
    pub form: Form,
    /// What is shown while the key is missing.
    pub default: &'static str,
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
    /// A list of names.
    List,
    /// `np_load_avg=1.75`.
    Threshold,
    /// `BATCH`, or `BATCH INTERACTIVE`.
    QueueType,
    /// `4,[node1=8]`: the keys `slots` and `host_slots`.
    Slots,
    /// An entry of the key `limits`.
    Limit,
    /// `a=1,b=2`.
    Values,
    /// The same, with `slots` and `h_vmem` for the keys `slots` and `memory`.
    HostValues,
}

impl Form {
    /// Whether its text is a list of entries.
    pub fn is_list(self) -> bool {
        matches!(self, Form::List | Form::Values | Form::HostValues)
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.value().clone(),
        Value::Boolean(flag) => if *flag.value() { "TRUE" } else { "FALSE" }.into(),
        other => other.clone().decorated("", "").to_string(),
    }
}

fn pairs(item: Option<&Item>) -> Vec<String> {
    let entries = item.and_then(Item::as_table_like).into_iter().flat_map(|table| table.iter());
    entries.filter_map(|(name, value)| Some(format!("{name}={}", plain(value.as_value()?)))).collect()
}

/// The attribute's value as `qconf -s` shows it.
pub fn show(table: &Table, attribute: &Attribute) -> String {
    let (item, text_of) = (table.get(attribute.key), |item: Option<&Item>| item?.as_value().map(plain));
    let joined = |entries: Vec<String>, between| Some(entries.join(between)).filter(|text| !text.is_empty());
    let text = match attribute.form {
        Form::Text | Form::Number | Form::Flag => text_of(item),
        Form::Time => {
            text_of(item).map(|text| match units::parse_duration(&text).map(|time| time.as_secs()) {
                Ok(seconds) => format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
                Err(_) => text,
            })
        }
        Form::List => item
            .and_then(Item::as_array)
            .map(|all| joined(all.iter().map(plain).collect(), " ").unwrap_or("NONE".into())),
        Form::Threshold => text_of(item).map(|load| format!("np_load_avg={load}")),
        Form::QueueType => (item.and_then(Item::as_bool) == Some(false)).then(|| "BATCH".into()),
        Form::Slots => {
            let mut others = pairs(table.get("host_slots"));
            let anywhere =
                others.extract_if(.., |pair| pair.starts_with("*=")).last().map(|pair| pair[2..].to_owned());
            let all = anywhere.or(text_of(item).filter(|slots| slots != "0")).unwrap_or(ALL_SLOTS.into());
            joined([all].into_iter().chain(others.iter().map(|pair| format!("[{pair}]"))).collect(), ",")
        }
        Form::Limit => text_of(table.get("limits").and_then(|limits| limits.get(attribute.key))),
        Form::Values => joined(pairs(item), ","),
        Form::HostValues => {
            let own = [("slots", "slots"), ("h_vmem", "memory")]
                .map(|(name, key)| Some(format!("{name}={}", text_of(table.get(key))?)));
            joined(own.into_iter().flatten().chain(pairs(item)).collect(), ",")
        }
    };
    text.unwrap_or_else(|| attribute.default.to_owned())
}

/// A number or a flag where the text is one.
fn typed(text: &str) -> Value {
    text.parse::<i64>()
        .map(Value::from)
        .or_else(|_| text.to_ascii_lowercase().parse::<bool>().map(Value::from))
        .unwrap_or_else(|_| text.into())
}

/// Sets or removes a key. A comment after its old value stays.
fn put(table: &mut Table, key: &str, value: Option<Value>) {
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
pub fn set(table: &mut Table, attribute: &Attribute, text: &str) -> Result<(), String> {
    if show(table, attribute) == text {
        return Ok(());
    }
    let is_per_host = |entry: &str| entry.trim_start().starts_with('[') && entry.contains('=');
    if attribute.form != Form::Slots && text.split(',').skip(1).any(is_per_host) {
        return Err("only slots can differ from host to host; use a queue of its own".into());
    }
    let is_none = text.eq_ignore_ascii_case("NONE");
    let given = if is_none { "" } else { text };
    let value = match attribute.form {
        Form::Slots => return set_slots(table, text),
        Form::Limit => {
            let mut limits = split_pairs(&pairs(table.get("limits")).join(","))?;
            limits.retain(|(name, _)| name != attribute.key);
            limits.extend(
                (!is_none && !text.eq_ignore_ascii_case("INFINITY"))
                    .then(|| (attribute.key.to_owned(), typed(text))),
            );
            put(table, "limits", inline(limits));
            return Ok(());
        }
        Form::HostValues => {
            let mut values = split_pairs(given)?;
            let mut take = |names: &[&str]| {
                values
                    .extract_if(.., |(name, _)| {
                        builtin_called(name).is_some_and(|known| names.contains(&known.name))
                    })
                    .last()
                    .map(|(_, value)| value)
            };
            put(table, "slots", take(&["slots"]));
            put(table, "memory", take(&RESERVE_MEMORY));
            // Every host can be used exclusively.
            take(&["excl"]);
            inline(values)
        }
        _ if text == attribute.default => None,
        Form::List => Some(Array::from_iter(list(given)).into()),
        _ if is_none => None,
        Form::Values => inline(split_pairs(given)?),
        _ => Some(scalar(attribute.form, text)?),
    };
    put(table, attribute.key, value);
    Ok(())
}

fn scalar(form: Form, text: &str) -> Result<Value, String> {
    let not = |expected: &str| format!("{text:?} is not {expected}");
    Ok(match form {
        Form::Number => text.parse::<i64>().map_err(|_| not("a whole number"))?.into(),
        Form::Flag => (Kind::Bool.parse(text).map_err(not)?.to_string() == "TRUE").into(),
        Form::Time => format!("{}s", Kind::Time.parse(text).map_err(not)?).into(),
        Form::Threshold => {
            let load = text.strip_prefix("np_load_avg=").and_then(|load| load.parse::<f64>().ok());
            load.ok_or_else(|| not("np_load_avg=NUMBER"))?.into()
        }
        Form::QueueType => {
            let kinds = list(&text.to_ascii_uppercase());
            let has = |kind: &str| kinds.iter().any(|given| given == kind);
            let is_known = kinds.len() == 1 + usize::from(has("INTERACTIVE"));
            (has("BATCH") && is_known)
                .then(|| has("INTERACTIVE"))
                .ok_or_else(|| not("BATCH, or BATCH INTERACTIVE"))?
                .into()
        }
        _ => text.into(),
    })
}

fn set_slots(table: &mut Table, text: &str) -> Result<(), String> {
    let (all, others) = text.split_once(',').unwrap_or((text, ""));
    let mut others = split_pairs(&others.replace(['[', ']'], ""))?;
    let slots =
        if all.trim().eq_ignore_ascii_case(ALL_SLOTS) { 0.into() } else { scalar(Form::Number, all.trim())? };
    // Grid Engine's 0 means none, and that of the key `slots` means all.
    others.extend((all.trim().parse() == Ok(0)).then(|| ("*".to_owned(), 0.into())));
    put(table, "slots", Some(slots));
    put(table, "host_slots", inline(others));
    Ok(())
}

/// Adds entries to a list, or removes them for `-dattr`. An entry `NAME=VALUE` replaces the one of that name.
pub fn combine(option: &str, old: &str, given: &str) -> String {
    let (given, name) = (list(given), |entry: &String| entry.split('=').next().map(str::to_owned));
    let mut entries = list(old);
    entries.retain(|entry| entry != "NONE" && !given.iter().any(|other| name(other) == name(entry)));
    entries.extend(given.into_iter().filter(|_| option != "-dattr"));
    if entries.is_empty() { "NONE".into() } else { entries.join(",") }
}
