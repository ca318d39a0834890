//! The tree of projects.

use super::settings::Settings;
use super::users::Project;

impl Settings {
    /// A project and those above it, the lowest first. Empty for a project that does not exist.
    pub fn lineage<'a>(&'a self, project: Option<&str>) -> impl Iterator<Item = &'a Project> + use<'a> {
        let first = project.and_then(|name| self.projects.get(name));
        std::iter::successors(first, |project| self.projects.get(project.parent.as_ref()?))
    }

    /// Whether a project is `upper`, or below it.
    pub fn is_within(&self, project: &str, upper: &str) -> bool {
        self.lineage(Some(project)).any(|project| project.name == upper)
    }

    /// Refuses a parent that does not exist, and a project that is above itself.
    pub(super) fn check_parents(&self) -> Result<(), String> {
        for Project { name, parent, .. } in self.projects.values() {
            if let Some(parent) = parent.as_ref().filter(|parent| !self.projects.contains_key(*parent)) {
                return Err(format!("project {name}: its parent {parent:?} does not exist"));
            }
            if self.lineage(Some(name)).nth(self.projects.len()).is_some() {
                return Err(format!("project {name}: its parents form a cycle"));
            }
        }
        Ok(())
    }

    /// A key that the previous release does not know, with its file, if one is in use.
    pub fn new_key(&self) -> Option<String> {
        let of_project = |project: &Project| {
            project.parent.as_ref().map(|_| "parent").or(project.gpu_hours.map(|_| "gpu_hours"))
        };
        let of_policy = self.policy.new_key().map(|key| format!("{key} in {}", super::policy::FILE));
        of_policy.or_else(|| {
            Some(format!("{} in {}", self.projects.values().find_map(of_project)?, super::users::FILE))
        })
    }
}
