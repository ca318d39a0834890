//! A state with changes on top of it.

use std::ops::ControlFlow;

use crate::error::Error;
use crate::store::{Changes, Read, Visit};

/// Reads `base` as it would be after `changes`.
pub struct Overlay<'a> {
    /// The state below the changes.
    pub base: &'a dyn Read,
    /// The changes.
    pub changes: &'a Changes,
}

impl Read for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.changes.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.base.get(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        let mut ours = self.changes.range(from.to_vec()..to.to_vec()).peekable();
        let mut stopped = false;
        self.base.scan(from, to, &mut |key, value| {
            while let Some((our_key, our_value)) = ours.next_if(|(k, _)| k.as_slice() < key) {
                if let Some(our_value) = our_value
                    && visit(our_key, our_value)?.is_break()
                {
                    stopped = true;
                    return Ok(ControlFlow::Break(()));
                }
            }
            let flow = match ours.next_if(|(k, _)| k.as_slice() == key) {
                Some((_, None)) => ControlFlow::Continue(()),
                Some((_, Some(our_value))) => visit(key, our_value)?,
                None => visit(key, value)?,
            };
            stopped = flow.is_break();
            Ok(flow)
        })?;
        if stopped {
            return Ok(());
        }
        for (key, value) in ours {
            if let Some(value) = value
                && visit(key, value)?.is_break()
            {
                break;
            }
        }
        Ok(())
    }
}
