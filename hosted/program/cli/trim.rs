//! `outrider trim`: discards the free space of a mounted volume, or of a replica.

use crate::admin::connection::Target;
use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::volume::offline::replica::{self, Locked};
use crate::{output, size};
use clap::Args;
use outrider_core::format::extent::Extent;
use outrider_direct::replica::Replica;
use outrider_hal::{BLOCK_BYTES, BlockNo};
use outrider_hosted::platform::disk::discard;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::fitrim::fitrim;
use rustix::io::Errno;
use serde_json::json;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Give free space back to a thin device, an SSD or a sparse file.
///
/// Does the same as fstrim(8), with clearer errors. Run it on one host: it trims the free space of
/// the whole volume, while all hosts keep working. The mount option discard trims freed space
/// continuously. On a replica, it discards the blocks that no snapshot uses any more.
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
    /// A path in a writable mount, or a replica.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Target { device, mounted } = Target::find(&options.path)?;
    let length = options.length.unwrap_or(u64::MAX);
    let trimmed = match &mounted {
        Some(at) => {
            let dir = File::open(at).map_err(|error| system_error(at, "open", &error))?;
            fitrim(&dir, options.offset, length, options.minimum)
                .map_err(|errno| explain(errno, at, &device))?
        }
        None => trim_replica(
            &device,
            options.offset..options.offset.saturating_add(length),
            options.minimum,
        )?,
    };
    if options.json {
        let value = json!({
            "device": device.display().to_string(),
            "mounted": mounted.map(|at| at.display().to_string()),
            "bytes_trimmed": trimmed,
        });
        return output::show(&value, true);
    }
    let name = plain(mounted.unwrap_or(device).display());
    output::put(format!("{name}: {} trimmed\n", size::show(trimmed)).as_bytes())
}

/// Discards the unused extents of at least `minimum` bytes in a range, and returns their bytes.
fn trim_replica(path: &Path, bytes: Range<u64>, minimum: u64) -> Result<u64, Failure> {
    let name = path.display();
    if !replica::find_unless_volume(path).is_ok_and(|it| it.is_some()) {
        return Err(Failure::new(format!("only a mount can trim {name}; specify a path in one")));
    }
    let Locked { mut device, file } = Locked::take(path, false)?;
    let failed = |error| replica::explain(path, &error);
    let mut opened =
        Replica::open(&mut device).map_err(failed)?.ok_or_else(|| replica::no_replica(path))?;
    if let Some(host) = replica::other_owner(path, opened.volume(), opened.state())? {
        return Err(Failure::new(format!("{name} is updated by the host {host}; trim it there")));
    }
    let (block, mut trimmed) = (BLOCK_BYTES as u64, 0);
    let mut discard_part = |unused: Extent| {
        let first = unused.start().0.max(bytes.start.div_ceil(block));
        let count = unused.end().0.min(bytes.end / block).saturating_sub(first);
        if count > 0 && count * block >= minimum {
            discard(&file, BlockNo(first), count)?;
            trimmed += count * block;
        }
        Ok(())
    };
    opened.trim(&mut discard_part).map_err(failed)?.map_err(|error: io::Error| {
        match error.kind() {
            io::ErrorKind::Unsupported => {
                Failure::new(format!("{name} does not support discards; see lsblk --discard"))
            }
            _ => system_error(path, "trim", &error),
        }
    })?;
    Ok(trimmed)
}

fn explain(errno: Errno, at: &Path, device: &Path) -> Failure {
    let (dir, name) = (at.display(), device.display());
    Failure::new(match errno {
        Errno::PERM => format!("only root may trim {dir}; use sudo"),
        Errno::ROFS => format!("{dir} is mounted read-only; trim through a writable mount"),
        Errno::BUSY => format!("{dir} is being trimmed already; wait for that to finish"),
        Errno::INVAL => format!("the range covers no block of {name}; see --offset and --length"),
        Errno::OPNOTSUPP => format!("{name} does not support discards; see lsblk --discard"),
        Errno::IO => {
            format!("cannot trim {dir}: I/O error; see outrider status and the system log")
        }
        _ => return system_error(at, "trim", &errno.into()),
    })
}
