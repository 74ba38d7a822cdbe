//! The start of an export: by a command, or after a reload or a crash.

use super::image::Requests;
use super::store::Store;
use super::worker::{Origin, Worker};
use super::{Call, DiskExports, EXPORTS_MAX, Export, RELOADING, Spec};
use crate::mount::inbox::Inbox;
use crate::sync::locked;
use crate::sys::bundle::Bundle;
use outrider_core::client::op::Caller;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::channel;

impl DiskExports {
    /// Carries out a command's [`Call`].
    pub fn answer(
        requests: &Arc<Requests>,
        request: Bundle,
        caller: Caller,
    ) -> Result<Value, String> {
        let call = request.parse().map_err(|error| error.to_string())?;
        drop(request);
        let disks = requests.disks();
        match call {
            Call::List { .. } => Ok(locked(&disks.0).all.iter().map(|it| it.report()).collect()),
            Call::Remove { socket, force } => disks.remove(&socket, force).map(Value::from),
            Call::Add(spec) => DiskExports::add(requests, spec, caller),
        }
    }

    /// Exports a file, which this caller was allowed to open. Waits until it is open.
    fn add(requests: &Arc<Requests>, spec: Spec, caller: Caller) -> Result<Value, String> {
        let (sender, opened) = channel();
        let store = Store::new().map_err(|error| error.to_string())?;
        let export =
            DiskExports::start(requests, spec, store, Origin::Added(Box::new(caller), sender))?;
        opened.recv().map_err(|error| error.to_string())?.map(|()| export.report())
    }

    /// Starts an export's thread.
    pub(super) fn start(
        requests: &Arc<Requests>,
        spec: Spec,
        store: Store,
        origin: Origin,
    ) -> Result<Arc<Export>, String> {
        let mut table = locked(&requests.disks().0);
        if table.is_paused || table.is_closed {
            return Err(if table.is_closed { "the mount is ending" } else { RELOADING }.to_owned());
        }
        if table.all.len() >= EXPORTS_MAX {
            return Err(format!("a mount has at most {EXPORTS_MAX} exports; remove one"));
        }
        if table.all.iter().any(|export| export.spec.socket == spec.socket) {
            return Err(format!("{} is exported already; remove that export first", spec.socket));
        }
        let spawn = || -> io::Result<Arc<Export>> {
            raise_file_limit()?;
            let (inbox, (control, counts, latencies)) =
                (Arc::new(Inbox::new()?), Default::default());
            let (busy, is_serverless) = (Arc::clone(&table.busy), table.is_serverless);
            let export = Arc::new(Export {
                spec,
                store,
                is_serverless,
                inbox,
                busy,
                control,
                counts,
                latencies,
            });
            let worker = Worker::new(Arc::clone(requests), Arc::clone(&export))?;
            let (requests, own) = (Arc::clone(requests), Arc::clone(&export));
            let run = move || DiskExports::forget(&requests, own, &worker.run(origin));
            std::thread::Builder::new().name("export".to_owned()).spawn(run).map(|_| export)
        };
        let export = spawn().map_err(|error| error.to_string())?;
        table.all.push(Arc::clone(&export));
        table.save();
        Ok(export)
    }
}

/// Each queue and each region of guest memory takes descriptors.
pub(super) fn raise_file_limit() -> io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}
