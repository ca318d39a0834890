//! The file of `--multi-prog`. Each line has some ranks and their command, and `*` means those that no earlier line has.

use std::path::Path;

use files::text_file;

use super::args::TASKS_MAX;
use crate::Failure;
use crate::job::options::text;

/// Reads a list such as `0,2-4`.
pub(super) fn numbers(list: &str) -> Option<Vec<u32>> {
    let mut all = Vec::new();
    for entry in list.split(',') {
        let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
        let range = first.parse::<u32>().ok()?..=last.parse::<u32>().ok().filter(|last| *last < TASKS_MAX)?;
        all.extend(Some(range).filter(|range| !range.is_empty() && all.len() < TASKS_MAX as usize)?);
    }
    Some(all)
}

fn parse(content: &str, tasks: u32, more: &[String]) -> Result<Vec<Vec<String>>, (Option<usize>, String)> {
    let mut commands = vec![Vec::new(); tasks as usize];
    let mut lines = content.lines().map(str::trim).zip(1..);
    while let Some((start, number)) = lines.next() {
        let mistake = |reason: String| (Some(number), reason);
        let mut line = start.to_owned();
        while !line.starts_with('#') && line.ends_with('\\') {
            line.pop();
            line += lines.next().map_or("", |(next, _)| next);
        }
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let words = text::split(&line).map_err(mistake)?;
        let Some((list, command @ [_, ..])) = words.split_first() else {
            return Err(mistake("it needs ranks and a command".into()));
        };
        let ranks = match list.as_str() {
            "*" => (0..tasks).filter(|rank| commands[*rank as usize].is_empty()).collect(),
            _ => numbers(list)
                .ok_or_else(|| mistake(format!("{list:?} is no list of ranks, such as 0,2-4")))?,
        };
        for (offset, rank) in ranks.into_iter().enumerate() {
            let own = commands
                .get_mut(rank as usize)
                .ok_or_else(|| mistake(format!("rank {rank} is beyond the step's {tasks} tasks")))?;
            if !own.is_empty() {
                return Err(mistake(format!("rank {rank} has a command already")));
            }
            let filled = command
                .iter()
                .map(|word| word.replace("%t", &rank.to_string()).replace("%o", &offset.to_string()));
            *own = filled.chain(more.iter().cloned()).collect();
        }
    }
    match commands.iter().position(Vec::is_empty) {
        Some(rank) => Err((None, format!("rank {rank} has no command"))),
        None => Ok(commands),
    }
}

/// The command of each rank. `words` has the file's name, and further arguments for all.
pub(super) fn read(words: &[String], tasks: u32) -> Result<Vec<Vec<String>>, Failure> {
    let path = Path::new(&words[0]);
    Ok(parse(&text_file::read(path)?, tasks, &words[1..])
        .map_err(|(line, reason)| text_file::refuse(path, line, &reason))?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_gets_one_command() {
        let commands =
            parse("# two kinds\r\n3,1 work \\\r\n %t:%o 'a b'\r\n\r\n* lead %o", 4, &["-x".into()]).unwrap();
        assert_eq!(
            Vec::from_iter(commands.iter().map(|words| words.join("|"))),
            ["lead|0|-x", "work|1:1|a b|-x", "lead|1|-x", "work|3:0|a b|-x"]
        );
        for (content, line) in [
            ("0 a", None),
            ("0-1 a\n1 b", Some(2)),
            ("0-2 a", Some(1)),
            ("\n1-0 a", Some(2)),
            ("0-1", Some(1)),
            ("* 'a", Some(1)),
        ] {
            assert_eq!(parse(content, 2, &[]).unwrap_err().0, line, "{content}");
        }
    }
}
