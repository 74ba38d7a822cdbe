//! The options of `run`.

use crate::backend::Target;
use crate::context::Policy;
use crate::daemon::Daemon;
use crate::error::{Error, Result};
use clap::value_parser;
use humantime::parse_duration;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, clap::Args)]
#[group(id = "run")]
pub(super) struct Options {
    /// Begin to release when the volume is this full.
    #[arg(long, value_name = "PERCENT", default_value = "85")]
    #[arg(value_parser = value_parser!(u8).range(..=100))]
    high: u8,
    /// Release until it is only this full.
    #[arg(long, value_name = "PERCENT", default_value = "70")]
    #[arg(value_parser = value_parser!(u8).range(..=100))]
    low: u8,
    /// When space is short, let the pins of one user keep at most this part of the volume online.
    #[arg(long, value_name = "PERCENT", default_value = "10")]
    #[arg(value_parser = value_parser!(u8).range(..=100))]
    pin_limit: u8,
    /// Copy a file when it has not changed for this long, or at once if space is short.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
    settle: Duration,
    /// Write a catalog of the changes this often, or at once if space is short.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
    catalog_interval: Duration,
    /// Describe all files again this often.
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = parse_interval)]
    sweep_interval: Duration,
    /// Look at the feed, the free space and the lock this often.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_interval)]
    poll_interval: Duration,
    /// While programs wait, look at them this often, besides when one begins to wait.
    #[arg(long, value_name = "TIME", default_value = "50ms", value_parser = parse_interval)]
    stage_interval: Duration,
    /// Try again this often while the target is unavailable or the volume is full.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_interval)]
    retry_interval: Duration,
    /// Try again this often to copy a file that cannot be read.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_interval)]
    file_retry_interval: Duration,
    /// Do not release a file within this time of its stage.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = parse_interval)]
    min_resident: Duration,
    /// Give a waiting program ENOSPC if there is no space for its data for this long.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_duration)]
    space_timeout: Duration,
    /// Give it EIO if the target is unavailable for this long [default: it waits]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    stage_timeout: Option<Duration>,
    /// Copy this many objects at a time. Each takes up to 32 MiB of memory.
    #[arg(long, value_name = "NR", default_value = "8")]
    #[arg(value_parser = value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Stage this many objects of up to 16 MiB at a time, and four times as many small files.
    #[arg(long, value_name = "NR", default_value = "8")]
    #[arg(value_parser = value_parser!(u16).range(1..=256))]
    stage_threads: u16,
}

pub(super) fn parse_interval(text: &str) -> std::result::Result<Duration, String> {
    let allowed = Duration::from_millis(1)..=Duration::from_hours(100 * 366 * 24);
    let time = parse_duration(text).map_err(|error| error.to_string())?;
    allowed.contains(&time).then_some(time).ok_or("expected from 1ms to 100 years".into())
}

pub(super) fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}

impl Options {
    pub(super) fn policy(&self) -> Result<Policy> {
        if self.low > self.high {
            return Err(Error::Refused("--low is above --high; specify both".into()));
        }
        Ok(Policy {
            high: self.high,
            low: self.low,
            pin_limit: self.pin_limit,
            settle_ms: millis(self.settle),
            catalog_ms: millis(self.catalog_interval),
            sweep_ms: millis(self.sweep_interval),
            retry_ms: millis(self.retry_interval),
            retry_file_ms: millis(self.file_retry_interval),
            min_resident_ms: millis(self.min_resident),
            space_timeout_ms: millis(self.space_timeout),
            stage_timeout_ms: self.stage_timeout.map(millis),
            stage_threads: self.stage_threads.into(),
            ..Policy::with_threads(self.threads.into())
        })
    }

    pub(super) fn daemon(
        &self,
        path: PathBuf,
        target: Target,
        (name, endpoint): (&str, Option<String>),
        policy: Policy,
    ) -> Daemon {
        let (poll, stage_poll) = (self.poll_interval, self.stage_interval);
        Daemon {
            path,
            target,
            target_name: name.chars().take(200).collect(),
            endpoint: endpoint.filter(|url| url.len() <= 200),
            policy,
            poll,
            stage_poll,
        }
    }
}
