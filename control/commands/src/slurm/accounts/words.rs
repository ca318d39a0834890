//! The words of `sacctmgr`: `VERB ENTITY [where] NAMES CONDITIONS [set KEY=VALUE...]`.

use crate::Failure;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Show,
    Add,
    Modify,
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entity {
    Association,
    Account,
    User,
    Qos,
    Cluster,
}

const VERBS: [(&str, Verb); 4] = [
    ("show list", Verb::Show),
    ("add create", Verb::Add),
    ("modify update", Verb::Modify),
    ("delete remove", Verb::Delete),
];
const ENTITIES: [(&str, Entity); 5] = [
    ("associations", Entity::Association),
    ("accounts acct", Entity::Account),
    ("users", Entity::User),
    ("qos", Entity::Qos),
    ("clusters", Entity::Cluster),
];

/// `KEY=VALUE`. The entries of `KEY+=A,B` are `+A` and `+B`, as they can also be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Assignment {
    pub key: String,
    pub value: String,
}

/// A command.
#[derive(Debug)]
pub(super) struct Request {
    pub verb: Verb,
    pub entity: Entity,
    pub users: Vec<String>,
    pub accounts: Vec<String>,
    pub qos: Vec<String>,
    pub clusters: Vec<String>,
    pub format: Vec<String>,
    pub with_associations: bool,
    pub assignments: Vec<Assignment>,
}

/// Whether a word is the beginning of one of the keywords between blanks, in any case.
pub(super) fn abbreviates(word: &str, keywords: &str) -> bool {
    let begins =
        |keyword: &str| keyword.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
    !word.is_empty() && keywords.split(' ').any(begins)
}

fn unquoted(text: &str) -> &str {
    let within = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    within('"').or_else(|| within('\'')).unwrap_or(text)
}

/// The entries of a list.
pub(super) fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(|entry| unquoted(entry.trim())).filter(|entry| !entry.is_empty())
}

impl Assignment {
    fn new(key: &str, value: &str) -> Assignment {
        let name = key.trim_end_matches(['+', '-']);
        let value = match &key[name.len()..] {
            "" => unquoted(value).to_owned(),
            sign => {
                unquoted(value).split(',').map(|entry| format!("{sign}{entry}")).collect::<Vec<_>>().join(",")
            }
        };
        Assignment { key: name.to_owned(), value }
    }
}

impl Request {
    pub fn parse(words: &[String]) -> Result<Request, Failure> {
        let word = |place: usize| words.get(place).map_or("", String::as_str);
        let verb = VERBS.into_iter().find(|(keywords, _)| abbreviates(word(0), keywords));
        let entity = ENTITIES.into_iter().find(|(keywords, _)| abbreviates(word(1), keywords));
        let (Some((_, verb)), Some((_, entity))) = (verb, entity) else {
            let given = format!("{} {}", word(0), word(1));
            return Err(Failure::new(format!(
                "{:?} cannot be honoured (sacctmgr --help lists the commands)",
                given.trim()
            )));
        };
        let mut request = Request {
            verb,
            entity,
            users: Vec::new(),
            accounts: Vec::new(),
            qos: Vec::new(),
            clusters: Vec::new(),
            format: Vec::new(),
            with_associations: false,
            assignments: Vec::new(),
        };
        let mut is_setting = false;
        for word in &words[2..] {
            match word.to_ascii_lowercase().as_str() {
                "where" => is_setting = false,
                "set" if verb != Verb::Show => is_setting = true,
                "withassoc" | "withassocs" => request.with_associations = true,
                // The column ParentName shows the hierarchy.
                "tree" if verb == Verb::Show => {}
                _ => request.take(word, is_setting)?,
            }
        }
        if verb == Verb::Delete && !request.assignments.is_empty() {
            return Err(Failure::new("delete takes no settings"));
        }
        if verb == Verb::Modify && request.assignments.is_empty() {
            return Err(Failure::new("You didn't give me anything to set"));
        }
        if verb != Verb::Show
            && entity != Entity::Cluster
            && request.names().is_empty()
            && request.accounts.is_empty()
        {
            return Err(Failure::new("No names given, so nothing is changed"));
        }
        Ok(request)
    }

    /// The names of the objects that it is about.
    fn names(&mut self) -> &mut Vec<String> {
        match self.entity {
            Entity::User | Entity::Association => &mut self.users,
            Entity::Account => &mut self.accounts,
            Entity::Qos => &mut self.qos,
            Entity::Cluster => &mut self.clusters,
        }
    }

    fn take(&mut self, word: &str, is_setting: bool) -> Result<(), Failure> {
        let (key, value) = word.split_once('=').unwrap_or(("name", word));
        let is_show = self.verb == Verb::Show;
        let is_of_accounts = !matches!(self.entity, Entity::Qos | Entity::Cluster);
        let condition = match key {
            _ if is_setting => None,
            _ if abbreviates(key, "names") => Some(self.names()),
            _ if abbreviates(key, "users") && is_of_accounts && (is_show || self.entity == Entity::User) => {
                Some(&mut self.users)
            }
            _ if abbreviates(key, "accounts acct") && is_of_accounts => Some(&mut self.accounts),
            _ if abbreviates(key, "clusters") => Some(&mut self.clusters),
            _ if abbreviates(key, "qoslevel") && (is_show || self.entity == Entity::Qos) => {
                Some(&mut self.qos)
            }
            _ if abbreviates(key, "format") && is_show => Some(&mut self.format),
            _ => None,
        };
        if let Some(entries) = condition {
            entries.extend(list(unquoted(value)).map(str::to_owned));
        } else if word.contains('=') && (is_setting || self.verb == Verb::Add) {
            self.assignments.push(Assignment::new(key, value));
        } else {
            return Err(Failure::new(format!(
                "Unknown {}: {word}",
                if is_setting { "option" } else { "condition" }
            )));
        }
        Ok(())
    }
}
