//! `outrider trim`: discards the free space of a mounted volume.

use super::output;
use crate::admin::connection::Target;
use crate::failure::Failure;
use crate::size;
use crate::volume::device::{DeviceReader, system_error};
use clap::Args;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::fitrim::fitrim;
use rustix::io::Errno;
use serde_json::json;
use std::fs::File;
use std::path::{Path, PathBuf};

/// Give free space back to a thin device, an SSD or a sparse file.
///
/// Does the same as fstrim(8), with clearer errors. Run it on one host: it trims the free space of
/// the whole volume, while all hosts keep working. The mount option discard trims freed space
/// continuously.
///
/// Needs `CAP_SYS_ADMIN`. The minimum is raised to the discard granularity of the device.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Start at this offset in the device.
    #[arg(short, long, value_name = "SIZE", default_value = "0", value_parser = size::parse)]
    offset: u64,
    /// Search only this much of the device. Default: up to its end.
    #[arg(short, long, value_name = "SIZE", value_parser = size::parse)]
    length: Option<u64>,
    /// Skip free extents that are shorter than this.
    #[arg(short, long, value_name = "SIZE", default_value = "0", value_parser = size::parse)]
    minimum: u64,
    /// A path in a writable mount.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Target { device, mounted } = Target::find(&options.path)?;
    let Some(at) = mounted else {
        let name = device.display();
        return Err(Failure::new(format!("only a mount can trim {name}; specify a path in one")));
    };
    let dir = File::open(&at).map_err(|error| system_error(&at, "open", &error))?;
    let length = options.length.unwrap_or(u64::MAX);
    let trimmed = fitrim(&dir, options.offset, length, options.minimum)
        .map_err(|errno| explain(errno, &at, &device))?;
    if options.json {
        let value = json!({
            "device": device.display().to_string(),
            "mounted": at.display().to_string(),
            "bytes_trimmed": trimmed,
        });
        return output::show(&value, true);
    }
    output::put(format!("{}: {} trimmed\n", plain(at.display()), size::show(trimmed)).as_bytes())
}

fn explain(errno: Errno, at: &Path, device: &Path) -> Failure {
    let (dir, name) = (at.display(), device.display());
    let lacks_feature = || {
        let volume = DeviceReader::open(device).and_then(|reader| reader.volume());
        volume.is_ok_and(|volume| !volume.has_settings())
    };
    Failure::new(match errno {
        Errno::PERM => format!("only root may trim {dir}; use sudo"),
        Errno::ROFS => format!("{dir} is mounted read-only; trim through a writable mount"),
        Errno::BUSY => format!("{dir} is being trimmed already; wait for that to finish"),
        Errno::INVAL => format!("the range covers no block of {name}; see --offset and --length"),
        Errno::NOTTY => format!("the process of {dir} is too old to trim; mount the volume again"),
        Errno::OPNOTSUPP if lacks_feature() => {
            format!("{name} lacks the feature settings; run outrider enable 0.2 {dir}")
        }
        Errno::OPNOTSUPP => format!("{name} does not support discards; see lsblk --discard"),
        Errno::IO => {
            format!("cannot trim {dir}: I/O error; see outrider status and the system log")
        }
        _ => return system_error(at, "trim", &errno.into()),
    })
}
