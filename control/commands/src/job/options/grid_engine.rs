//! Grid Engine's options.

use std::path::Path;

use files::clock::now_ms;
use files::{text_file, typography};
use plan::config::resources::Kind;
use plan::request::{Binding, Parallel};
use queue::lists::list;
use queue::local_time;

use super::values::{self, filled, number, yes_no};
use super::{ContextEdit, Options, Tool, Validation, text};

/// How deep files may name files by `-@`.
const NESTING_MAX: u32 = 8;

/// Options of Grid Engine that would change the result, each with what to do instead.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("-dl", "there are no deadlines; an operator can raise the priority"),
    ("-jsv", "there are no submission verifiers"),
    ("-ot", "there are no override tickets; use -p"),
    ("-display", "use -v DISPLAY=VALUE"),
];

type Words = std::iter::Peekable<std::vec::IntoIter<String>>;

/// Reads the options of one source: a command line, a script or a file.
pub(super) struct Parser {
    tool: Tool,
    pub options: Options,
    /// `-soft` holds until `-hard`, also across lines.
    is_soft: bool,
    depth: u32,
}

impl Parser {
    pub fn new(tool: Tool) -> Parser {
        Parser { tool, options: Options::default(), is_soft: false, depth: 0 }
    }

    /// Returns the words that are no options.
    pub fn command_line(&mut self, words: Vec<String>) -> Result<Vec<String>, String> {
        let (all, mut words, mut rest) = (words.clone(), words.into_iter().peekable(), Vec::new());
        while let Some(word) = words.next() {
            if let Some(cause) = word.chars().next().and_then(typography::describe) {
                return Err(format!("{word:?} isn't an option: {cause}"));
            }
            if word.starts_with('-') && word != "-" && word != "--" {
                self.option(&word, &mut words)?;
                continue;
            }
            rest.extend((word != "--").then_some(word));
            if self.tool != Tool::Alter {
                rest.extend(&mut words);
            }
        }
        self.options.note_line(String::new(), &all, usize::MAX);
        Ok(rest)
    }

    /// Reads a line that has nothing but options.
    pub fn line(&mut self, place: String, line: &str) -> Result<(), String> {
        let (hard, warnings) = (self.options.hard.len(), self.options.warnings.len());
        let mut read = || {
            let all = text::split(line)?;
            let mut words = all.clone().into_iter().peekable();
            while let Some(word) = words.next() {
                if !word.starts_with('-') {
                    return Err(format!("{word:?} isn't an option"));
                }
                self.option(&word, &mut words)?;
            }
            Ok(all)
        };
        let words = read().map_err(|error| format!("{place}: {}", typography::explain(error, line)))?;
        self.options
            .warnings
            .iter_mut()
            .skip(warnings)
            .for_each(|warning| *warning = format!("{place}: {warning}"));
        self.options.note_line(place, &words, hard);
        Ok(())
    }

    pub fn file(&mut self, path: &Path) -> Result<(), String> {
        if self.depth == NESTING_MAX {
            return Err(format!(
                "option -@ {}: more than {NESTING_MAX} files name each other",
                path.display()
            ));
        }
        let text = text_file::read(path).map_err(|error| error.to_string())?;
        self.depth += 1;
        for (number, line) in text.replace("\r\n", "\n").split(['\n', '\r']).enumerate() {
            self.line(format!("{}, line {}", path.display(), number + 1), line)?;
        }
        self.depth -= 1;
        Ok(())
    }

    fn option(&mut self, option: &str, words: &mut Words) -> Result<(), String> {
        let readers =
            [Parser::start_option, Parser::resource_option, Parser::control_option, Parser::tool_option];
        for read in readers {
            if read(self, option, words)? {
                return Ok(());
            }
        }
        Err(match UNSUPPORTED.iter().find(|(name, _)| *name == option) {
            Some((_, advice)) => format!("option {option} isn't supported: {advice}"),
            None if option.contains(char::is_uppercase) && option.len() > 2 => {
                format!("unknown option {option:?}: letter case matters (--help lists the options)")
            }
            None => format!("unknown option {option:?} (--help lists them)"),
        })
    }

    /// How the job is started. Like the other three, this is false for an option that is not its own.
    fn start_option(&mut self, option: &str, words: &mut Words) -> Result<bool, String> {
        let (o, mut value) = (&mut self.options, || value_of(option, words));
        match option {
            "-N" => o.name = Some(value()?),
            "-cwd" => o.directory = Some(".".into()),
            "-wd" => o.directory = Some(value()?),
            "-o" => o.stdout = Some(value()?),
            "-e" => o.stderr = Some(value()?),
            "-i" => o.stdin = Some(value()?),
            "-j" => o.join = Some(yes_no(option, &value()?)?),
            "-S" => o.interpreter = Some(values::interpreter(&value()?)?),
            "-v" => o.variables.extend(values::variables(&value()?)?),
            "-notify" => o.notify = Some(true),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn resource_option(&mut self, option: &str, words: &mut Words) -> Result<bool, String> {
        let (o, mut value) = (&mut self.options, || value_of(option, words));
        match option {
            "-hard" | "-soft" => self.is_soft = option == "-soft",
            "-l" => if self.is_soft { &mut o.soft } else { &mut o.hard }.extend(values::requests(&value()?)),
            "-q" => {
                let queues = if self.is_soft { &mut o.soft_queues } else { &mut o.queues };
                queues.get_or_insert_default().extend(list(&value()?));
            }
            "-masterq" => o.master_queues.get_or_insert_default().extend(list(&value()?)),
            "-pe" => {
                let (name, (min, max)) = (value()?, values::slots(&value()?)?);
                o.parallel = Some(Parallel::new(&name, min, max));
            }
            "-P" => o.project = Some(value()?),
            "-A" => o.account = Some(value()?),
            "-p" => o.priority = Some(values::priority(&value()?)?),
            "-R" => o.reserve = Some(yes_no(option, &value()?)?),
            "-tc" => o.task_limit = Some(number(option, &value()?)?),
            "-binding" => {
                let mut text = value()?;
                if matches!(text.as_str(), "env" | "pe" | "set") {
                    text = format!("{text} {}", value()?);
                }
                match Binding::parse(&text) {
                    Ok(binding) => o.binding = Some(Some(binding)),
                    Err(_) if text.eq_ignore_ascii_case("none") => o.binding = Some(None),
                    // Later Grid Engines have more strategies.
                    Err(why) => o.warnings.push(format!("{why}, so it has no effect")),
                }
            }
            "-ar" => o.reservation = Some(Some(value()?).filter(|name| name != "0" && name != "NONE")),
            "-js" => {
                o.job_share = Some(number(option, &value()?)?);
                o.warnings.push("-js has no effect: -p orders your own jobs".into());
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn control_option(&mut self, option: &str, words: &mut Words) -> Result<bool, String> {
        let (o, mut value) = (&mut self.options, || value_of(option, words));
        match option {
            "-hold_jid" => o.after.extend(list(&value()?)),
            "-hold_jid_ad" => o.after_arrays.extend(list(&value()?)),
            "-a" => o.start_ms = Some(local_time::parse_compact(&value()?, now_ms())?),
            "-r" => o.rerun = Some(yes_no(option, &value()?)?),
            "-ckpt" => o.checkpoint = Some(value()?),
            "-c" => {
                let text = value()?;
                o.occasions = Some(occasions(&text)?);
                let warning = "-c r has no effect: -r y runs a job again after the loss of its host";
                o.warnings.extend(text.contains('r').then(|| warning.to_owned()));
            }
            "-m" => o.mail_at = Some(values::mail_occasions(o.mail_at.as_deref(), &value()?)?),
            "-M" => o.mail_to.get_or_insert_default().extend(values::mail_addresses(&value()?)?),
            "-ac" | "-sc" => {
                o.context.extend((option == "-sc").then_some(ContextEdit::Clear));
                let pairs = values::variables(&value()?)?.into_iter();
                o.context
                    .extend(pairs.map(|(name, value)| ContextEdit::Set(name, value.unwrap_or_default())));
            }
            "-dc" => o.context.extend(list(&value()?).into_iter().map(ContextEdit::Delete)),
            "-w" => o.validation = Some(validation(&value()?)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The options about the command itself, and those that only some commands have.
    fn tool_option(&mut self, option: &str, words: &mut Words) -> Result<bool, String> {
        let o = &mut self.options;
        match (option, self.tool) {
            ("-help" | "--help", _) => o.help = true,
            ("-clear", _) => *o = Options { clear: true, terse: o.terse, ..Options::default() },
            ("-@", _) => self.file(Path::new(&value_of(option, words)?))?,
            ("-terse", _) => o.terse = true,
            ("-h", Tool::Alter) => {
                let is_letters =
                    |word: &String| !word.is_empty() && word.chars().all(|letter| "usonUSO".contains(letter));
                o.hold_changes += &words.next_if(is_letters).unwrap_or_else(|| "u".into());
            }
            ("-u", Tool::Alter) => o.users.extend(list(&value_of(option, words)?)),
            (
                "-t" | "-b" | "-shell" | "-C" | "-V" | "-sync" | "-now" | "-verify" | "-snapshot" | "-freeze"
                | "-freeze_except" | "-freeze_from" | "-retain" | "-warm",
                Tool::Alter,
            ) => {
                return Err(format!("option {option} cannot be changed after the submission"));
            }
            ("-h", _) => o.hold = true,
            ("-snapshot", _) => o.snapshot = true,
            ("-freeze" | "-freeze_except" | "-freeze_from" | "-retain" | "-warm", _) => {
                o.data.set(option, &value_of(option, words)?)?
            }
            ("-V", _) => o.all_variables = true,
            ("-b", _) => o.binary = Some(yes_no(option, &value_of(option, words)?)?),
            ("-shell", _) => o.shell = Some(yes_no(option, &value_of(option, words)?)?),
            ("-now", _) => o.now = Some(yes_no(option, &value_of(option, words)?)?),
            ("-verify", _) => o.verify = true,
            ("-t", Tool::Submit) => o.array = Some(values::array(&value_of(option, words)?)?),
            ("-C", Tool::Submit) => o.prefix = Some(words.next().ok_or("option -C needs a value")?),
            ("-sync", Tool::Submit) => o.sync = Some(yes_no(option, &value_of(option, words)?)?),
            ("-pty", Tool::Submit) if !yes_no(option, &value_of(option, words)?)? => {}
            ("-pty", Tool::Submit) => {
                return Err("option -pty isn't supported: only qrsh gives a job a terminal".into());
            }
            ("-pty", Tool::Remote) => o.terminal = Some(yes_no(option, &value_of(option, words)?)?),
            ("-noshell", Tool::Remote) => o.shell = Some(false),
            ("-inherit", Tool::Remote) => o.inherit = true,
            ("-nostdin", Tool::Remote) => o.no_stdin = true,
            ("-verbose", Tool::Remote) => o.verbose = true,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn value_of(option: &str, words: &mut Words) -> Result<String, String> {
    filled(option, words.next().ok_or_else(|| format!("option {option} needs a value"))?)
}

fn validation(value: &str) -> Result<Validation, String> {
    match value.to_ascii_lowercase().as_str() {
        "n" => Ok(Validation::None),
        "w" => Ok(Validation::Warn),
        "e" => Ok(Validation::Error),
        "v" => Ok(Validation::Verify),
        "p" => Ok(Validation::Poke),
        _ => Err(format!("option -w takes e, w, n, v or p, not {value:?}")),
    }
}

fn occasions(value: &str) -> Result<(bool, Option<u64>), String> {
    if value.chars().all(|letter| "nsmxr".contains(letter)) {
        return Ok((value.contains(['s', 'x']), (!value.contains('m')).then_some(0)));
    }
    let seconds = Kind::Time.parse(value).ok().and_then(|time| time.amount());
    seconds
        .map(|seconds| (true, Some(seconds)))
        .ok_or_else(|| format!("option -c takes letters of nsmxr or a time, not {value:?}"))
}
