//! A job template: the values of its attributes. The program gives them their meaning at the submission.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::error::{Error, INVALID_ARGUMENT, INVALID_VALUE, Result};
use crate::lock;

/// The attributes with one value.
pub(crate) const SCALARS: [&str; 14] = [
    "drmaa_remote_command",
    "drmaa_js_state",
    "drmaa_wd",
    "drmaa_job_category",
    "drmaa_native_specification",
    "drmaa_block_email",
    "drmaa_start_time",
    "drmaa_job_name",
    "drmaa_input_path",
    "drmaa_output_path",
    "drmaa_error_path",
    "drmaa_join_files",
    "drmaa_wct_hlimit",
    "drmaa_wct_slimit",
];
/// The attributes with a list of values.
pub(crate) const VECTORS: [&str; 3] = ["drmaa_v_argv", "drmaa_v_env", "drmaa_v_email"];

/// `drmaa_job_template_t`.
#[derive(Debug, Default)]
pub(crate) struct Template(Mutex<BTreeMap<&'static str, Vec<String>>>);

fn find(names: &[&'static str], name: &str) -> Result<&'static str> {
    let unknown =
        || Error::new(INVALID_ARGUMENT, format!("the attribute {name} is not one of {}", names.join(", ")));
    names.iter().copied().find(|known| *known == name).ok_or_else(unknown)
}

/// What an attribute takes, if it does not take this value.
fn fault(name: &str, value: &str) -> Option<&'static str> {
    match (name, value) {
        ("drmaa_js_state", "drmaa_hold" | "drmaa_active") => None,
        ("drmaa_js_state", _) => Some("drmaa_hold or drmaa_active"),
        ("drmaa_join_files", "y" | "n") | ("drmaa_block_email", "1" | "0") => None,
        ("drmaa_join_files", _) => Some("y or n"),
        ("drmaa_block_email", _) => Some("1 or 0"),
        // PyPI's `drmaa` turns a number into an empty string. The job must not run without its limit.
        ("drmaa_wct_hlimit" | "drmaa_wct_slimit", "") => Some("[[HOURS:]MINUTES:]SECONDS as text"),
        ("drmaa_v_env", _) if value.find('=').is_none_or(|at| at == 0) => Some("NAME=VALUE"),
        _ => None,
    }
}

impl Template {
    /// Sets one of the attributes in `names`.
    pub fn set(&self, names: &[&'static str], name: &str, values: Vec<String>) -> Result<()> {
        let name = find(names, name)?;
        if let Some((value, wanted)) = values.iter().find_map(|value| Some((value, fault(name, value)?))) {
            return Err(Error::new(INVALID_VALUE, format!("{name} takes {wanted}, not {value:?}")));
        }
        lock(&self.0).insert(name, values);
        Ok(())
    }

    /// The values of one of the attributes in `names`. One that was never set has none.
    pub fn get(&self, names: &[&'static str], name: &str) -> Result<Vec<String>> {
        Ok(lock(&self.0).get(find(names, name)?).cloned().unwrap_or_default())
    }

    /// `NAME=VALUE` for each value.
    pub fn fields(&self) -> Vec<String> {
        let attributes = lock(&self.0);
        let each = attributes
            .iter()
            .flat_map(|(name, values)| values.iter().map(move |value| format!("{name}={value}")));
        each.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_value_leaves_the_earlier_one() {
        let template = Template::default();
        let set = |names: &[&'static str], name, value: &str| {
            template.set(names, name, vec![value.to_owned()]).map_err(|error| error.code)
        };
        assert_eq!(set(&SCALARS, "drmaa_join_files", "y"), Ok(()));
        assert_eq!(set(&SCALARS, "drmaa_join_files", "yes"), Err(INVALID_VALUE));
        assert_eq!(set(&SCALARS, "drmaa_wct_hlimit", ""), Err(INVALID_VALUE));
        assert_eq!(set(&VECTORS, "drmaa_v_env", "=1"), Err(INVALID_VALUE));
        assert_eq!(set(&SCALARS, "drmaa_v_argv", "a"), Err(INVALID_ARGUMENT));
        assert_eq!(set(&SCALARS, "drmaa_deadline_time", "10:00"), Err(INVALID_ARGUMENT));
        assert_eq!(template.fields(), ["drmaa_join_files=y"]);
    }
}
