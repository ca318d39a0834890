//! A page as a list of blocks. `templates/page.html` renders them.

use askama::Template;

/// The time ranges with their seconds.
pub(super) const RANGES: [(&str, u64); 6] = [
    ("10 minutes", 600),
    ("hour", 3600),
    ("day", 86_400),
    ("week", 7 * 86_400),
    ("month", 31 * 86_400),
    ("year", 365 * 86_400),
];
const NAVIGATION: [(&str, &str); 11] = [
    ("Cluster", "/"),
    ("Hosts", "/hosts"),
    ("Jobs", "/jobs"),
    ("Usage", "/usage"),
    ("Storage", "/storage"),
    ("Volumes", "/volumes"),
    ("Services", "/services"),
    ("VMs", "/vms"),
    ("Images", "/images"),
    ("Alerts", "/alerts"),
    ("Manual", "/manual/"),
];

/// A path with a query. Pairs with an empty value are left out.
pub(super) fn url(path: &str, query: &[(&str, &str)]) -> String {
    let pairs = Vec::from_iter(query.iter().filter(|(_, value)| !value.is_empty()));
    serde_urlencoded::to_string(&pairs)
        .ok()
        .filter(|query| !query.is_empty())
        .map_or(path.to_owned(), |query| format!("{path}?{query}"))
}

/// Text that may be a link.
#[derive(Debug, Clone, Default)]
pub(super) struct Text {
    pub text: String,
    pub href: Option<String>,
    /// A class of the style sheet.
    pub class: &'static str,
    /// A bar before the text, in percent.
    pub meter: Option<u64>,
}

impl<T: std::fmt::Display> From<T> for Text {
    fn from(text: T) -> Text {
        Text { text: text.to_string(), ..Text::default() }
    }
}

impl Text {
    pub fn link(text: impl Into<Text>, href: impl Into<String>) -> Text {
        Text { href: Some(href.into()), ..text.into() }
    }

    pub fn styled(text: impl Into<Text>, class: &'static str) -> Text {
        Text { class, ..text.into() }
    }

    pub fn with_meter(text: impl Into<Text>, part: u64, all: u64) -> Text {
        Text {
            meter: (u128::from(part.min(all)) * 100).checked_div(all.into()).map(|percent| percent as u64),
            ..text.into()
        }
    }
}

/// One chart of a row.
#[derive(Debug, Clone)]
pub(super) struct Chart {
    pub title: String,
    /// JSON: the name and the label of each metric.
    pub series: String,
}

impl Chart {
    pub fn new(title: &str, series: &[(&str, &str)]) -> Chart {
        Chart { title: title.to_owned(), series: serde_json::json!(series).to_string() }
    }
}

/// A cell has any number of texts.
pub(super) type Cell = Vec<Text>;

/// Makes the cells of a row from single texts.
macro_rules! row {
    ($($text:expr),* $(,)?) => { vec![$(vec![$crate::web::page::Text::from($text)]),*] };
}
pub(super) use row;

/// Some problems, and the commands for them.
#[derive(Debug, Clone)]
pub(super) struct Card {
    pub severity: &'static str,
    pub messages: Vec<Text>,
    pub remedies: Vec<health::Remedy>,
    /// The address of its page in the manual.
    pub manual: String,
}

/// One input of a form.
#[derive(Debug, Clone, Default)]
pub(super) struct Field {
    pub name: &'static str,
    pub label: &'static str,
    /// The type of the `input`. A field with options has none.
    pub kind: &'static str,
    pub value: String,
    /// Each with its value and its label.
    pub options: Vec<(&'static str, &'static str)>,
}

impl Field {
    fn is(&self, value: &str) -> bool {
        self.value == value
    }

    pub fn input(kind: &'static str, name: &'static str, label: &'static str, value: &str) -> Field {
        Field { name, label, kind, value: value.to_owned(), options: Vec::new() }
    }

    pub fn select(
        name: &'static str,
        label: &'static str,
        value: &str,
        options: Vec<(&'static str, &'static str)>,
    ) -> Field {
        Field { options, ..Field::input("", name, label, value) }
    }
}

#[derive(Debug, Clone)]
pub(super) enum Block {
    /// The state of the whole cluster, and what was not checked.
    Verdict(Text, Option<String>),
    Problem(Card),
    Heading(Text),
    Note(Text),
    /// Figures with their labels.
    Tiles(Vec<(&'static str, Text)>),
    /// The source of the history, and the charts.
    Charts(String, Vec<Chart>),
    Table(&'static [&'static str], Vec<Vec<Cell>>),
    /// Values with their labels, one below the other.
    Facts(Vec<(&'static str, Text)>),
    /// The label of its button, and its fields. It loads the same page again.
    Form(&'static str, Vec<Field>),
    /// Links in a line.
    Choices(Vec<Text>),
    /// Hosts with one value each.
    Map(Vec<(Text, String)>),
}

#[derive(Debug, Default, Template)]
#[template(path = "page.html")]
pub(super) struct Page {
    pub title: String,
    /// The entry of the navigation that the page is under.
    pub section: &'static str,
    pub banners: Vec<String>,
    /// The state of the whole cluster, in a few words.
    pub verdict: Text,
    /// Whether its figures may be old. A banner says why.
    pub is_old: bool,
    pub alerts: usize,
    pub blocks: Vec<Block>,
    pub is_missing: bool,
}

impl Page {
    pub fn new(section: &'static str, title: impl Into<String>) -> Page {
        Page { title: title.into(), section, ..Page::default() }
    }

    pub fn missing(why: &str) -> Page {
        Page { is_missing: true, ..Page::new("", "Not found").with_note(why) }
    }

    pub fn heading(&mut self, text: impl Into<Text>) {
        self.blocks.push(Block::Heading(text.into()));
    }

    pub fn with_note(mut self, text: impl Into<Text>) -> Page {
        self.blocks.push(Block::Note(text.into()));
        self
    }

    /// A table, or a note if it has no rows.
    pub fn table(
        &mut self,
        head: &'static [&'static str],
        rows: impl IntoIterator<Item = Vec<Cell>>,
        if_empty: &str,
    ) {
        let rows = Vec::from_iter(rows);
        self.blocks.push(if rows.is_empty() {
            Block::Note(if_empty.into())
        } else {
            Block::Table(head, rows)
        });
    }

    fn navigation(&self) -> [(&'static str, &'static str); 11] {
        NAVIGATION
    }

    fn ranges(&self) -> [(&'static str, u64); 6] {
        RANGES
    }

    fn has_charts(&self) -> bool {
        self.blocks.iter().any(|block| matches!(block, Block::Charts(..)))
    }
}
