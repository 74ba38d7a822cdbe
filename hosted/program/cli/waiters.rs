//! `outrider data-waiting` and `outrider data-wait-err`: the programs that wait for offline data,
//! on all hosts. Their arguments are those of scoutfs(8).

use super::offline::cannot;
use crate::failure::Failure;
use crate::{output, size};
use clap::{Args, ValueEnum};
use outrider_api::{ByteRange, Errno, Error, Ino, Volume, WaitKind, Waiter};
use serde_json::json;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// The mount to ask.
#[derive(Debug, Args)]
struct Mount {
    /// A path in the mount, as scoutfs(8) takes it.
    #[arg(short = 'p', long = "path", value_name = "PATH", conflicts_with = "path")]
    named: Option<PathBuf>,
    /// A path in the mount.
    #[arg(default_value = ".")]
    path: PathBuf,
}

impl Mount {
    fn path(&self) -> &Path {
        self.named.as_ref().unwrap_or(&self.path)
    }
}

/// List the offline blocks that programs wait for, on all hosts.
///
/// Each line is "ino INODE iblock BLOCK ops OPS", in the order of inode and block. OPS lists read,
/// write and change_size; the last two need the whole file.
///
/// Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct ListOptions {
    /// Report as JSON, with each waiter's client and age.
    #[arg(long)]
    json: bool,
    /// Start at this inode.
    #[arg(short = 'I', long, default_value_t = 0)]
    inode: u64,
    /// Start at this block of that inode.
    #[arg(short = 'B', long, default_value_t = 0)]
    block: u64,
    #[command(flatten)]
    mount: Mount,
}

/// Make the programs that wait for a file's offline data fail, on all hosts.
///
/// They fail within two seconds. Later requests wait again.
///
/// The error cannot be EINTR or ENOSYS. Needs `CAP_SYS_ADMIN`.
#[derive(Debug, Args)]
pub(crate) struct RefuseOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The file's inode number.
    #[arg(short = 'I', long)]
    inode: u64,
    /// Do nothing unless the file has this data version.
    #[arg(short = 'V', long, value_name = "VERSION")]
    version: Option<u64>,
    /// Only the waiters for a block from this offset on.
    #[arg(short = 'F', long, value_name = "SIZE", value_parser = size::parse, default_value = "0")]
    offset: u64,
    /// Only those within this many bytes.
    #[arg(short = 'C', long, value_name = "SIZE", value_parser = size::parse)]
    count: Option<u64>,
    /// Only those of these operations, separated by commas.
    #[arg(short = 'O', long, value_delimiter = ',')]
    op: Vec<Operation>,
    /// The error: a name, or a number with or without a minus sign.
    #[arg(short = 'E', long, value_parser = parse_errno, default_value = "EIO")]
    #[arg(allow_negative_numbers = true)]
    err: Errno,
    #[command(flatten)]
    mount: Mount,
}

/// The kinds of waiters, in the order of [`WaitKind::ALL`].
#[derive(Debug, Clone, Copy, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Operation {
    Read,
    Write,
    ChangeSize,
}

fn kind_name(kind: WaitKind) -> &'static str {
    match kind {
        WaitKind::Read => "read",
        WaitKind::Write => "write",
        WaitKind::Resize => "change_size",
    }
}

fn parse_errno(text: &str) -> Result<Errno, String> {
    let is_it = |number: &i32| {
        let name = format!("{:?}", nix::errno::Errno::from_raw(*number));
        text.trim_prefix('-').parse() == Ok(*number) || text == name
    };
    let errno = (1..=133).find(is_it).map(Errno::from_raw_os_error);
    errno.filter(|errno| ![Errno::INTR, Errno::NOSYS].contains(errno)).ok_or_else(|| {
        "an error is a name such as EIO or its number, but not EINTR or ENOSYS".into()
    })
}

pub(crate) fn list(options: &ListOptions) -> Result<(), Failure> {
    let path = options.mount.path();
    let waiters = Volume::open(path).and_then(|volume| volume.waiters());
    let mut waiters = waiters.map_err(cannot("list the waiters of", path))?;
    waiters.retain(|waiter| (waiter.ino.0, waiter.block) >= (options.inode, options.block));
    if options.json {
        let show = |waiter: &Waiter| {
            json!({
                "ino": waiter.ino.0,
                "iblock": waiter.block,
                "op": kind_name(waiter.kind),
                "client": waiter.client.0,
                "waits_ms": waiter.waited.as_millis() as u64,
            })
        };
        return output::show(
            &json!({ "waiters": waiters.iter().map(show).collect::<Vec<_>>() }),
            true,
        );
    }
    let mut text = String::new();
    for group in waiters.chunk_by(|a, b| (a.ino, a.block) == (b.ino, b.block)) {
        let mut ops: Vec<&str> = group.iter().map(|waiter| kind_name(waiter.kind)).collect();
        ops.dedup();
        let Waiter { ino, block, .. } = group[0];
        let _ = writeln!(text, "ino {} iblock {block} ops {}", ino.0, ops.join(","));
    }
    output::put(text.as_bytes())
}

pub(crate) fn refuse(options: &RefuseOptions) -> Result<(), Failure> {
    let (path, ino) = (options.mount.path(), Ino(options.inode));
    let kinds: Vec<WaitKind> = options.op.iter().map(|op| WaitKind::ALL[*op as usize]).collect();
    let kinds = if kinds.is_empty() { &WaitKind::ALL[..] } else { &kinds };
    let range = ByteRange { at: options.offset, len: options.count.unwrap_or(u64::MAX) };
    let refused = Volume::open(path).and_then(|volume| match options.version {
        Some(version) if volume.stat(ino)?.data_version != version => Err(Error::Stale),
        Some(_) | None => volume.refuse(ino, range, kinds, options.err),
    });
    let doing = format!("refuse the waiters for inode {} in", ino.0);
    let refused = refused.map_err(cannot(&doing, path))?;
    match options.json {
        true => output::show(&json!({ "ino": ino.0, "refused": refused }), true),
        false => Ok(()),
    }
}
