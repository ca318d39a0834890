//! The state of a mirror, which consists of the holds on the snapshots of its two volumes.
//!
//! A tag is `mirror:NAME:ROLE`. The suffix `@SECONDS` makes the cluster raise an alert once the snapshot is that old.

use std::fmt;

use anyhow::{Context, Result};

use crate::volume::{Snapshot, Volume};

/// What a mirror keeps a snapshot for. A snapshot has two roles while one replaces the other, and the higher one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A run reads it. It means nothing to a later run.
    Scratch,
    /// It is the target's last copy from before entries began to fail, or else its first one.
    Fallback,
    /// It shows the target before a run that has not finished. The cluster knows this tag, and takes no scheduled
    /// snapshot meanwhile.
    Receiving,
    /// A run copies it to the target.
    Sending,
    /// The target has a copy of it.
    Source,
    /// It is a copy, and only the mirror may change its volume.
    Target,
    /// It is a copy, and users have taken over its volume.
    Promoted,
}

impl Role {
    const ALL: [Role; 7] = [
        Role::Scratch,
        Role::Fallback,
        Role::Receiving,
        Role::Sending,
        Role::Source,
        Role::Target,
        Role::Promoted,
    ];

    /// The word for it in a tag.
    pub fn word(self) -> &'static str {
        match self {
            Role::Scratch => "scratch",
            Role::Fallback => "fallback",
            Role::Receiving => "receiving",
            Role::Sending => "sending",
            Role::Source => "source",
            Role::Target => "target",
            Role::Promoted => "promoted",
        }
    }
}

/// The tag of a mirror's hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold<'a> {
    /// The name of the mirror.
    pub mirror: &'a str,
    /// The role of the snapshot.
    pub role: Role,
    /// The age of the snapshot at which the mirror lags, in seconds.
    pub max_lag_s: Option<u64>,
}

impl<'a> Hold<'a> {
    /// `None` for the tag of another program.
    pub fn parse(tag: &'a str) -> Option<Hold<'a>> {
        let (mirror, rest) = tag.strip_prefix("mirror:")?.split_once(':')?;
        let (word, max_lag_s) = match rest.split_once('@') {
            Some((word, seconds)) => (word, Some(seconds.parse().ok()?)),
            None => (rest, None),
        };
        Some(Hold { mirror, role: Role::ALL.into_iter().find(|role| role.word() == word)?, max_lag_s })
    }
}

impl fmt::Display for Hold<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "mirror:{}:{}", self.mirror, self.role.word())?;
        self.max_lag_s.map_or(Ok(()), |seconds| write!(formatter, "@{seconds}"))
    }
}

/// A snapshot that a mirror holds.
#[derive(Debug, Clone)]
pub(super) struct Held {
    pub snapshot: Snapshot,
    pub role: Role,
    pub max_lag_s: Option<u64>,
}

/// One of the two volumes of a mirror.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    pub volume: &'a dyn Volume,
    /// The name of the mirror.
    pub mirror: &'a str,
    /// The limit that new holds get.
    pub max_lag_s: Option<u64>,
}

impl Side<'_> {
    pub fn tag(&self, role: Role) -> String {
        let max_lag_s = self.max_lag_s.filter(|_| !matches!(role, Role::Scratch | Role::Promoted));
        Hold { mirror: self.mirror, role, max_lag_s }.to_string()
    }

    fn parse<'t>(&self, tag: &'t str) -> Option<Hold<'t>> {
        Hold::parse(tag).filter(|hold| hold.mirror == self.mirror)
    }

    /// The snapshots that the mirror holds as the start of a run, oldest first.
    pub fn held(&self) -> Result<Vec<Held>> {
        let held = |snapshot: Snapshot| {
            let Hold { role, max_lag_s, .. } =
                snapshot.holds.iter().filter_map(|tag| self.parse(tag)).max_by_key(|hold| hold.role)?;
            (role > Role::Fallback).then_some(Held { snapshot, role, max_lag_s })
        };
        Ok(self.volume.snapshots()?.into_iter().filter_map(held).collect())
    }

    pub fn take(&self, name: &str, role: Role) -> Result<Snapshot> {
        let taken = self.volume.take(name, Some(&self.tag(role)));
        taken.with_context(|| format!("cannot take a snapshot of {}", self.volume.root().display()))
    }

    /// Gives these snapshots their roles, and then releases all other holds of the mirror except the fallback.
    pub fn keep_only(&self, kept: &[(&Snapshot, Role)]) -> Result<()> {
        let tags = Vec::from_iter(kept.iter().map(|(snapshot, role)| (snapshot.id, self.tag(*role))));
        for ((snapshot, _), (_, tag)) in kept.iter().zip(&tags) {
            self.volume.hold(snapshot, tag).with_context(|| format!("cannot hold {}", snapshot.name))?;
        }
        self.release(|id, tag, role| {
            role != Role::Fallback && !tags.iter().any(|kept| kept.0 == id && kept.1 == tag)
        })
    }

    pub fn fallback(&self) -> Result<Option<Snapshot>> {
        let is_fallback = |tag: &String| self.parse(tag).is_some_and(|hold| hold.role == Role::Fallback);
        Ok(self.volume.snapshots()?.into_iter().find(|snapshot| snapshot.holds.iter().any(is_fallback)))
    }

    pub fn set_fallback(&self, snapshot: Option<&Snapshot>) -> Result<()> {
        let kept = self.tag(Role::Fallback);
        if let Some(snapshot) = snapshot {
            self.volume.hold(snapshot, &kept).with_context(|| format!("cannot hold {}", snapshot.name))?;
        }
        let is_kept = |id, tag: &str| snapshot.is_some_and(|snapshot| snapshot.id == id) && tag == kept;
        self.release(|id, tag, role| role == Role::Fallback && !is_kept(id, tag))
    }

    pub fn release_scratch(&self) -> Result<()> {
        self.release(|_, _, role| role == Role::Scratch)
    }

    /// Releases the mirror's holds that `is_done` selects by the snapshot's number, the tag and the role.
    fn release(&self, is_done: impl Fn(u64, &str, Role) -> bool) -> Result<()> {
        for snapshot in self.volume.snapshots()? {
            for tag in &snapshot.holds {
                if self.parse(tag).is_some_and(|hold| is_done(snapshot.id, tag, hold.role)) {
                    let released = self.volume.release(&snapshot, tag);
                    released.with_context(|| format!("cannot release {}", snapshot.name))?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip() {
        for (role, max_lag_s) in Role::ALL.into_iter().zip([None, Some(3600)].into_iter().cycle()) {
            let hold = Hold { mirror: "site-2", role, max_lag_s };
            assert_eq!(Hold::parse(&hold.to_string()), Some(hold));
        }
        for tag in ["backup:1234", "mirror:a", "mirror:a:owner", "mirror:a:source@soon"] {
            assert_eq!(Hold::parse(tag), None, "{tag}");
        }
    }
}
