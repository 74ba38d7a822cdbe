//! `outrider doctor`: checks of this host and its volumes, each with its remedy.
//!
//! # Invariants
//!
//! * Nothing is written, except the report's file.
//! * Only [child processes](queries) use a mount or read a device, so the command can exit while
//!   they hang.
//! * What cannot be examined is reported as unknown, never as sound.

mod facts;
mod host;
mod limitations;
mod queries;
mod remark;
mod reports;
#[cfg(test)]
mod tests;
mod volume;

use crate::admin::connection::Target;
use crate::failure::Failure;
use crate::output;
use crate::volume::device::system_error;
use clap::Args;
use facts::Facts;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::kernel::Kernel;
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount, mounts, resolve};
use remark::{Level, Remark};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread;

/// Check the set-up of this host and of its volumes.
///
/// It checks the kernel, FUSE, the mount helpers, the udev rule, the machine id, the timers and
/// fstab. For a volume it checks the state, fencing, the I/O timeout, standby servers, redundancy
/// and the versions of the nodes. It also names the limitations that apply to this kernel and to
/// the options of each mount.
///
/// Run it as root on each host. It changes nothing, and ends within 20 s even if a mount or the
/// device hangs. Exits with 1 if there is a warning or an error.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Also write a new file for a bug report. It has host names, addresses and paths, but no keys
    /// and no file data.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    /// Default: each volume that is mounted on this host.
    pub(super) path: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    let table =
        mounts().map_err(|error| Failure::new(format!("cannot read the mount table: {error}")))?;
    let devices: BTreeSet<PathBuf> = match &options.path {
        Some(path) => [Target::find(path)?.device].into(),
        None => table.iter().filter(|it| it.is_outrider()).map(|it| (&it.source).into()).collect(),
    };
    let file = options.report.as_deref().map(|path| create(path, &table)).transpose()?;
    let (is_detailed, table) = (file.is_some(), &table);
    let (volumes, log, units) = thread::scope(|scope| {
        let gather = |device| scope.spawn(move || Facts::gather(device, table, is_detailed));
        let threads: Vec<_> = devices.into_iter().map(gather).collect();
        let units = queries::timer_units();
        let log = is_detailed.then(queries::recent_log);
        let volumes = threads.into_iter().map(|it| it.join().expect("it does not panic"));
        (volumes.collect::<Vec<_>>(), log, units)
    });
    let kernel = Kernel::running();
    let mut of_host = host::check(Path::new("/"), &kernel);
    of_host.extend(host::pauses());
    of_host.extend(host::timers(units));
    of_host.extend(host::fstab(table));
    let mut sections = vec![("this host".to_owned(), of_host)];
    for facts in &volumes {
        sections.push((facts.device.clone(), volume::check(facts)));
        let of_mount = |it: &facts::Mount| (it.path.clone(), limitations::of_mount(it, &kernel));
        sections.extend(facts.mounts.iter().map(of_mount));
    }
    let all = || sections.iter().flat_map(|(subject, all)| all.iter().map(move |it| (subject, it)));
    let count = |level| all().filter(|(_, remark)| remark.level() == level).count();
    let [errors, warnings, unknown] = [Level::Error, Level::Warning, Level::Unknown].map(count);
    let remarks: Value = all().map(|(subject, remark)| remark.value(subject)).collect();
    if options.json {
        let value = json!({ "errors": errors, "warnings": warnings, "remarks": remarks });
        output::show(&value, true)?;
    } else {
        let mut text = format!("errors: {errors}, warnings: {warnings}, unknown: {unknown}\n");
        sections.iter().for_each(|(subject, remarks)| write_section(&mut text, subject, remarks));
        if volumes.is_empty() {
            text += "\nNo volume is mounted. To check one, specify its device.\n";
        }
        output::put(text.as_bytes())?;
    }
    if let Some((path, mut file)) = options.report.as_ref().zip(file) {
        let report = json!({
            "version": *super::LONG_VERSION,
            "kernel": kernel.release(),
            "remarks": remarks,
            "volumes": volumes.iter().map(Facts::value).collect::<Value>(),
            "log": log.as_ref().map(queries::value),
        });
        let written = file.write_all(format!("{report:#}\n").as_bytes());
        written.map_err(|error| system_error(path, "write", &error))?;
    }
    Ok((errors + warnings > 0).into())
}

/// Creates the report's file. An existing one could be the device, given in the wrong place.
fn create(path: &Path, table: &[MountEntry]) -> Result<File, Failure> {
    let failed = |error| system_error(path, "create", &error);
    if containing_mount(table, &resolve(table, path).map_err(failed)?)
        .is_some_and(MountEntry::is_outrider)
    {
        let path = path.display();
        return Err(Failure::new(format!(
            "{path} is in a mount that may hang; choose another place"
        )));
    }
    File::options().write(true).create_new(true).mode(0o600).open(path).map_err(failed)
}

fn write_section(text: &mut String, subject: &str, remarks: &[Remark]) {
    *text += &format!("\n{}\n", plain(subject));
    remarks.iter().for_each(|remark| remark.write(text));
}
