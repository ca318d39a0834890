//! Resource quota sets: the tables `[[quota_set]]` of `scheduler.toml`. Their rules have Grid Engine's syntax.
//!
//! 1. Of each enabled set, the first rule that matches applies (`the_first_rule_of_each_set_applies`).
//! 2. A rule names only resources, access lists and host groups that exist (`a_wrong_rule_is_refused_with_its_cause`).

use files::pattern;
use serde::Deserialize;

use super::resources::{Kind, RESERVE_MEMORY, Value};
use super::settings::{Member, Settings};

/// The words that begin the filters of a rule. All arrays of five follow this order.
pub const FILTERS: [&str; 5] = ["users", "projects", "pes", "queues", "hosts"];
/// The place of `users` in [`FILTERS`].
pub const USERS: usize = 0;
/// The place of `hosts` in [`FILTERS`].
pub const HOSTS: usize = 4;

/// A set as the file has it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QuotaSetEntry {
    pub(super) name: String,
    description: Option<String>,
    enabled: bool,
    rules: Vec<String>,
}

impl Default for QuotaSetEntry {
    fn default() -> Self {
        QuotaSetEntry { name: String::new(), description: None, enabled: true, rules: Vec::new() }
    }
}

/// An enabled set.
#[derive(Debug, Clone, PartialEq)]
pub struct QuotaSet {
    /// In the order of the file.
    pub rules: Vec<Rule>,
}

/// One line `limit` of a set.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// `SET/NAME`, or `SET/NUMBER` for a rule without a name.
    pub name: String,
    /// A missing filter matches everything.
    pub filters: [Option<Filter>; 5],
    /// There is at least one.
    pub limits: Vec<Limit>,
}

/// A list such as `{ann,@lab,!bob}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    /// Names, patterns, and `@lists` or `@groups`. Those with `!` exclude.
    pub entries: Vec<String>,
    /// The list has braces, so each member has the limits alone.
    pub is_for_each: bool,
}

/// The bound of one resource.
#[derive(Debug, Clone, PartialEq)]
pub struct Limit {
    /// The resource's proper name.
    pub resource: String,
    /// What the bound applies to.
    pub measure: Measure,
    /// The bound.
    pub bound: Bound,
}

/// What a limit bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// The sum of the slots.
    Slots,
    /// The sum of the reserved memory.
    Memory,
    /// The sum of a consumable.
    Consumable,
    /// The request of each single job, such as `h_rt`.
    Request,
}

/// The value of a limit.
#[derive(Debug, Clone, PartialEq)]
pub enum Bound {
    /// A value of the resource.
    Fixed(Value),
    /// `$num_proc*FACTOR`.
    Cores(f64),
    /// `$mem_total*FACTOR`.
    Memory(f64),
}

impl QuotaSetEntry {
    /// Reads the rules. `None` for a set that is valid but not enabled.
    pub(super) fn resolve(&self, settings: &Settings) -> Result<Option<QuotaSet>, String> {
        let rule = |(text, number): (&String, usize)| {
            Rule::parse(settings, &self.name, number, text).map_err(|why| {
                format!("quota set {}: rule {number}: {}", self.name, files::typography::explain(why, text))
            })
        };
        let rules = self.rules.iter().zip(1..).map(rule).collect::<Result<_, _>>()?;
        Ok(self.enabled.then_some(QuotaSet { rules }))
    }
}

/// Removes the blanks within the lists of a rule, which a continued line leaves there.
pub fn compact(rule: &str) -> String {
    let words = rule.split_whitespace().collect::<Vec<_>>().join(" ");
    [(", ", ","), (" ,", ","), ("{ ", "{"), (" }", "}")]
        .iter()
        .fold(words, |text, (from, to)| text.replace(from, to))
}

impl Rule {
    /// Reads `[name NAME] [FILTER LIST]... to RESOURCE=VALUE,...`.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(settings: &Settings, set: &str, number: usize, text: &str) -> Result<Rule, String> {
        let mut rule =
            Rule { name: format!("{set}/{number}"), filters: Default::default(), limits: Vec::new() };
        let text = compact(text);
        let mut words = text.split(' ').filter(|word| !word.is_empty());
        while let Some(word) = words.next() {
            let value = words.next().ok_or_else(|| format!("{word:?} has no value"))?;
            let keyword = word.to_ascii_lowercase();
            match (keyword.as_str(), FILTERS.iter().position(|known| *known == keyword)) {
                _ if !rule.limits.is_empty() => return Err(format!("{word:?} comes after the limits")),
                ("name", _) => rule.name = format!("{set}/{value}"),
                ("to", _) => {
                    let is_for_each_host =
                        rule.filters[HOSTS].as_ref().is_some_and(|hosts| hosts.is_for_each);
                    let limits =
                        value.split(',').map(|limit| Limit::parse(settings, limit, is_for_each_host));
                    rule.limits = limits.collect::<Result<_, _>>()?;
                }
                (_, Some(place)) if rule.filters[place].is_some() => {
                    return Err(format!("it has {word} twice"));
                }
                (_, Some(place)) => rule.filters[place] = Some(Filter::parse(settings, place, value)?),
                _ => return Err(format!("{word:?} is not name, {} or to", FILTERS.join(", "))),
            }
        }
        if rule.limits.is_empty() { Err("it does not end with `to RESOURCE=VALUE`".into()) } else { Ok(rule) }
    }
}

impl Filter {
    fn parse(settings: &Settings, place: usize, text: &str) -> Result<Filter, String> {
        let inner = text.strip_prefix('{').and_then(|text| text.strip_suffix('}'));
        let entries: Vec<String> = inner.unwrap_or(text).split(',').map(str::to_owned).collect();
        for entry in entries.iter().map(|entry| entry.strip_prefix('!').unwrap_or(entry)) {
            if entry.is_empty()
                || entry.contains(['{', '}'])
                || entry.chars().any(|char| files::typography::describe(char).is_some())
            {
                return Err(format!("{text:?} is not a list such as a,b or {{a,b}}"));
            }
            match (place, entry.strip_prefix('@')) {
                (USERS, Some(list)) if !settings.access_lists.contains_key(list) => {
                    return Err(format!("there is no access list {list:?}"));
                }
                (HOSTS, Some(_)) if !settings.host_groups.contains_key(entry) => {
                    return Err(format!("there is no host group {entry}"));
                }
                _ => {}
            }
        }
        Ok(Filter { entries, is_for_each: inner.is_some() })
    }

    /// Whether it takes a value. `place` is its place in [`FILTERS`], and `groups` are the Unix groups of a user. A job
    /// without a project or a parallel environment has no value, which only a list of exclusions takes.
    pub fn takes(&self, settings: &Settings, place: usize, value: Option<&str>, groups: &[String]) -> bool {
        let means = |entry: &str| {
            value.is_some_and(|value| match (place, entry.strip_prefix('@')) {
                (USERS, Some(list)) => {
                    settings.is_in_list(list, Member { name: value, groups: Some(groups) })
                }
                (HOSTS, _) => settings.means_host(entry, value),
                _ => pattern::matches(entry, value),
            })
        };
        let mut wanted = self.entries.iter().filter(|entry| !entry.starts_with('!')).peekable();
        (wanted.peek().is_none() || wanted.any(|entry| means(entry)))
            && !self.entries.iter().filter_map(|entry| entry.strip_prefix('!')).any(means)
    }
}

impl Limit {
    fn parse(settings: &Settings, text: &str, is_for_each_host: bool) -> Result<Limit, String> {
        let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not RESOURCE=VALUE"))?;
        let (resource, kind) =
            settings.resource(name).ok_or_else(|| format!("unknown resource \"{name}\""))?;
        let measure = match resource {
            "slots" => Measure::Slots,
            _ if RESERVE_MEMORY.contains(&resource) => Measure::Memory,
            _ if settings.resources.get(resource).is_some_and(|own| own.per.is_some()) => Measure::Consumable,
            _ => Measure::Request,
        };
        let Some(formula) = value.strip_prefix('$') else {
            let bound = Bound::Fixed(settings.parse_request(name, value)?.1);
            return Ok(Limit { resource: resource.to_owned(), measure, bound });
        };
        let (base, factor) = formula.split_once('*').unwrap_or((formula, "1"));
        let bound = match (base, factor.parse::<f64>().ok().filter(|factor| (0.0..=1e6).contains(factor))) {
            _ if !is_for_each_host => {
                return Err(format!("{value} needs hosts in braces, such as hosts {{*}}"));
            }
            ("num_proc", Some(factor)) if kind == Kind::Int => Bound::Cores(factor),
            ("mem_total", Some(factor)) if kind == Kind::Memory => Bound::Memory(factor),
            _ => {
                return Err(format!(
                    "{value} is neither $num_proc*FACTOR for a count nor $mem_total*FACTOR for a size"
                ));
            }
        };
        Ok(Limit { resource: resource.to_owned(), measure, bound })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::config::testing::parse;

    #[test]
    fn a_wrong_rule_is_refused_with_its_cause() {
        for (rule, cause) in [
            ("users {*}", "does not end with"),
            ("user ann to slots=1", "\"user\" is not name, users"),
            ("users {ann to slots=1", "is not a list"),
            ("users @x to slots=1", "no access list \"x\""),
            ("hosts !@x to slots=1", "no host group @x"),
            ("to cores=1", "unknown resource"),
            ("to slots=many", "slots takes a whole number"),
            ("to slots=1 users ann", "comes after the limits"),
            ("hosts * to slots=$num_proc", "needs hosts in braces"),
            ("hosts {*} to slots=$num_proc+1", "is neither"),
        ] {
            let text =
                format!("[[quota_set]]\nname = 's'\nenabled = false\nrules = ['to slots=1', '{rule}']");
            let error = parse(&[("scheduler.toml", &text)]).unwrap_err().to_string();
            assert!(
                error.contains("scheduler.toml: quota set s: rule 2: ") && error.contains(cause),
                "{error}"
            );
        }
    }
}
