//! The start of an export: by a command, or after a reload or a crash.

use super::calls::Requests;
use super::store::Store;
use super::worker::{Origin, Worker};
use super::{Call, DiskExports, EXPORTS_MAX, Export, ImagePath, RELOADING, Spec};
use crate::mount::inbox::Inbox;
use crate::sync::locked;
use crate::sys::bundle::Bundle;
use crate::sys::mountinfo::mounts;
use outrider_core::client::op::Caller;
use outrider_core::format::Ino;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use std::io;
use std::os::fd::AsFd;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};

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
            Call::List { .. } => {
                Ok(locked(&disks.0).all.iter().map(|export| export.report()).collect())
            }
            Call::Remove { socket, force } => disks.remove(&socket, force).map(Value::from),
            Call::Add(spec) => DiskExports::add(requests, spec, caller),
            Call::Change { socket, new_path, no_space } => {
                disks.change(&socket, new_path, no_space).map(Value::from)
            }
            Call::Resolve { resolve, expected } => {
                let is_found = resolve.leads_to(Ino(expected), requests);
                requests.drop_reference(resolve);
                is_found.map(Value::from).map_err(|error| error.to_string())
            }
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
        let mut target = locked(&spec.target);
        if target.path.is_none() {
            // The command or the previous process has found none.
            target.path = ImagePath::of_file(target.file.as_fd(), &mounts().unwrap_or_default());
        }
        drop(target);

        let mut table = locked(&requests.disks().0);
        if table.is_closed {
            return Err("the mount is ending".to_owned());
        }
        if table.is_paused {
            return Err(RELOADING.to_owned());
        }
        if table.all.len() >= EXPORTS_MAX {
            return Err(format!("a mount has at most {EXPORTS_MAX} exports; remove one"));
        }
        if table.find(&spec.socket).is_ok() {
            return Err(format!("{} is exported already; remove that export first", spec.socket));
        }

        let spawn = || -> io::Result<Arc<Export>> {
            raise_file_limit()?;
            let inbox = Arc::new(Inbox::new()?);
            let export = Arc::new(Export {
                spec,
                store,
                is_serverless: table.is_serverless,
                inbox,
                busy: Arc::clone(&table.busy),
                control: Mutex::default(),
                counts: Default::default(),
                latencies: Default::default(),
            });

            let worker = Worker::new(Arc::clone(requests), Arc::clone(&export))?;
            let requests = Arc::clone(requests);
            let own = Arc::clone(&export);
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
