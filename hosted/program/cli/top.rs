//! `outrider top`: what each mount does and waits for, and the files that hosts contend for.
//!
//! # Invariants
//!
//! * It takes no cluster lock, so it neither adds to contention nor waits behind it.
//! * The text and the JSON derive from one [`Rates`], the difference of two samples.

mod fit;
mod rates;
mod sample;
mod screen;
mod terminal;

use crate::admin::connection::Target;
use crate::failure::{Failure, USAGE};
use crate::output;
use clap::Args;
use outrider_hosted::duration;
use outrider_hosted::sys::escape::plain;
use rates::{NameCache, Rates};
use sample::Sampler;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

/// Show what each host does and waits for, and the contended files.
///
/// Each mount of the volume has a line with its operations, throughput and mean latency. DEVICE,
/// LOCKS and LEADER are the shares of the time in which at least one of its operations waited for
/// that. The files whose cluster locks were awaited longest follow, with the hosts that take turns
/// on them, then the exported disks, and the mapped files whose pages a host reads repeatedly.
/// Paths begin at the volume's root.
///
/// On a terminal, the report is refreshed until q or Ctrl-C, and long names are shortened.
/// Otherwise it is printed once.
///
/// Needs read access to the device, but no mount. Without `CAP_DAC_READ_SEARCH`, it shows inode
/// numbers instead of paths.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print one report as JSON.
    #[arg(long)]
    json: bool,
    /// Print one report, also on a terminal.
    #[arg(long)]
    once: bool,
    /// The time that each report covers, from 1 s to 1 h.
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = interval)]
    interval: u32,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    /// Default: the volume that is mounted on this host.
    pub(super) path: Option<PathBuf>,
}

fn interval(text: &str) -> Result<u32, String> {
    match duration::seconds(text)? {
        seconds @ 1..=3600 => Ok(seconds),
        _ => Err("expected a time from 1s to 1h".to_owned()),
    }
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let target = options.path.as_deref().map_or_else(only_volume, Target::find)?;
    target.check_served()?;
    let mut sampler = Sampler::open(&target.device, options.interval)?;
    let (mut before, mut names) = (sampler.take()?, NameCache::default());
    let interval = Duration::from_secs(options.interval.into());
    if options.json || options.once || !std::io::stdout().is_terminal() {
        std::thread::sleep(interval);
        let rates = Rates::between(&before, &sampler.take()?, &target.device, &mut names);
        return match options.json {
            true => output::show(&serde_json::json!(rates), true),
            false => output::put(screen::page(&rates, usize::MAX, None).as_bytes()),
        };
    }
    let measure = move || {
        std::thread::sleep(interval);
        // After a failure, a standby may be about to take over.
        let after = sampler.take().map_err(|failure| plain(failure.what))?;
        let mut rates = Rates::between(&before, &after, &target.device, &mut names);
        screen::drop_domains(&mut rates);
        before = after;
        Ok(rates)
    };
    let first = Err(format!("Measuring for {} s... Press q to quit.", options.interval));
    terminal::show(first, measure, |report, size| match report {
        Ok(rates) => screen::fitted(rates, size),
        Err(text) => fit::wrap(text, size.columns),
    })
}

fn only_volume() -> Result<Target, Failure> {
    let what = match <[Target; 1]>::try_from(Target::all_mounted()?) {
        Ok([target]) => return Ok(target),
        Err(all) if all.is_empty() => "no volume is mounted on this host; specify a device",
        Err(_) => "several volumes are mounted on this host; specify a path in one of them",
    };
    Err(Failure { status: USAGE, what: what.to_owned() })
}
