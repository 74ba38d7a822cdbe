//! The thread that cancels the jobs whose objects are gone. A claim has no finalizer for that.
//!
//! # Invariants
//!
//! * A job is cancelled only by an answer of the API server that was requested after it was read.
//! * A tree that has left `building` stays.

use crate::controller::service::Controller;
use crate::error::{ErrorLog, Result};
use crate::kubernetes::api::Api;
use crate::kubernetes::objects::{is_terminating, text};
use crate::mutant::mutant;
use crate::volume::id::Kind;
use crate::volume::jobs::{self, Job};
use crate::volume::snapshots;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn run(controller: &Controller, api: &Api) -> ! {
    let mut errors = ErrorLog::default();
    loop {
        errors.check(step(controller, api));
        std::thread::sleep(INTERVAL);
    }
}

fn step(controller: &Controller, api: &Api) -> Result<()> {
    let volume = controller.volume()?;
    mutant!(UnnamedTreeCollected => for job in snapshots::list(&volume)?.flatten() {
        is_orphan(&job, api)?.then(|| snapshots::delete(&volume, &job.target)).transpose()?;
    });
    let cancel = |job: Result<Job>| {
        let job = job?;
        if is_orphan(&job, api)? {
            job.cancel(&volume)?;
            controller.note_deletion();
            controller.jobs().wake();
        }
        Ok(())
    };
    jobs::building(&volume)?.map(cancel).fold(Ok(()), Result::and)
}

fn is_orphan(job: &Job, api: &Api) -> Result<bool> {
    let Some(requester) = &job.request.requester else { return Ok(false) };
    let object = api.get(&requester.path)?.filter(|it| it["metadata"]["uid"] == requester.uid);
    let Some(object) = object else { return Ok(true) };
    // A claim can also be bound to a volume that an administrator has created.
    let needs_none = is_terminating(&object) || !text(&object["spec"]["volumeName"]).is_empty();
    Ok(job.target.kind == Kind::Claim && needs_none)
}
