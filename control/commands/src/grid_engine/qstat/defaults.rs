//! The default options of `qstat`: the cluster's file `config/sge_qstat`, and `~/.sge_qstat`.

use files::layout::Layout;
use files::{disk, text_file};

use super::Args;
use crate::Failure;
use crate::job::options::text;

/// Adds the options of the files to a command line. An option of a later source replaces that of an earlier one.
pub(super) fn add(
    layout: &Layout,
    mut args: Vec<String>,
    parse: fn(Vec<String>) -> Result<Args, Failure>,
) -> Result<Vec<String>, Failure> {
    let own = std::env::home_dir().map(|home| home.join(".sge_qstat"));
    for path in own.into_iter().chain([layout.config().join("sge_qstat")]).filter(|path| path.exists()) {
        let refuse = |reason: String| Failure::from(text_file::refuse(&path, None, &reason));
        let content = disk::optional(text_file::read(&path))?.unwrap_or_default();
        let lines = content.split(['\n', '\r']).map(text::split).collect::<Result<Vec<_>, _>>();
        let words = lines.map_err(refuse)?.concat();
        parse(words.clone()).map_err(|failure| refuse(failure.text))?;
        let options = words.chunk_by(|_, next| !next.starts_with('-'));
        let new: Vec<String> =
            options.filter(|option| !args.contains(&option[0])).flatten().cloned().collect();
        args.extend(new);
    }
    Ok(args)
}
