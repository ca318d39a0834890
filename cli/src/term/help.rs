//! The layout of `--help`: the commands in groups, and the global options only at the top.

use clap::{Arg, Command};

/// Commands that share a heading.
pub struct Group {
    /// The heading, without a colon.
    pub heading: &'static str,
    /// The names of its commands, separated by spaces.
    pub commands: &'static str,
}

/// Replaces the flat list of subcommands with `groups`, and hides the global options in the help of subcommands.
pub fn arrange(command: Command, groups: &[Group]) -> Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let visible = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    let width = visible.map(|sub| sub.get_name().len()).max().unwrap_or(0);
    let mut list = String::new();
    for group in groups {
        list.push_str(&format!("{header}{}:{header:#}\n", group.heading));
        for sub in group.commands.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = sub.get_about().map(ToString::to_string).unwrap_or_default();
            list.push_str(&format!("  {literal}{:width$}{literal:#}  {about}\n", sub.get_name()));
        }
        list.push('\n');
    }
    // Clap passes no global option down to a subcommand that has one of the same name.
    let globals = command.get_arguments().filter(|arg| arg.is_global_set());
    let hidden: Vec<Arg> = globals.map(|arg| arg.clone().hide(true)).collect();
    command.mut_subcommands(|sub| sub.args(&hidden)).help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}
