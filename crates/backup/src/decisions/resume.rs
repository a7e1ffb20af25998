//! Decides whether a command continues an unfinished restore.

use serde::{Deserialize, Serialize};

/// The arguments that select what is restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    pub name: Option<String>,
    /// A time or an age, in a canonical form.
    pub at: Option<String>,
    pub allow_incomplete: bool,
}

#[derive(Clone, Debug)]
pub struct UnfinishedRestore {
    /// The [label](crate::Backup::label) of what is being restored.
    pub label: String,
    /// `None` if an earlier release has begun the restore.
    pub request: Option<RestoreRequest>,
    pub parts: usize,
}

impl UnfinishedRestore {
    /// Returns the request to evaluate instead of `request`. The same arguments may select newer data by now,
    /// but still mean the restore that they have begun.
    pub fn effective_request(&self, request: &RestoreRequest) -> RestoreRequest {
        let is_repeated = self.request.as_ref() == Some(request);
        // A command that selects nothing in particular has no reason to contradict an unknown request.
        let is_open = self.request.is_none() && *request == RestoreRequest::default();
        if is_repeated || is_open { self.exact_request() } else { request.clone() }
    }

    /// Returns a request that selects this restore's data at any time.
    pub fn exact_request(&self) -> RestoreRequest {
        let (name, at) = match self.label.split_once(" at ") {
            Some((name, time)) => (name, Some(time.to_owned())),
            None => (self.label.as_str(), None),
        };
        let may_be_incomplete =
            self.request.as_ref().is_none_or(|request| request.allow_incomplete);

        RestoreRequest {
            name: Some(name.to_owned()),
            allow_incomplete: at.is_some() && may_be_incomplete,
            at,
        }
    }
}
