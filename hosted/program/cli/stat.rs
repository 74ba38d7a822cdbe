//! `outrider stat` and `outrider statfs`: Outrider-specific fields of an inode and of a volume.

use super::offline::cannot;
use crate::admin::virtual_xattr::{live_mount_of, malformed_reply, query_failure, text};
use crate::failure::Failure;
use crate::output;
use clap::Args;
use outrider_api::{Extent, ExtentKind, FileKind, Versions, Volume, versions};
use outrider_hosted::mount::STATFS_XATTR;
use outrider_hosted::sys::escape::plain;
use serde_json::{Map, Value, json};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Show a file's sequence numbers, data version and block counts.
///
/// `meta_seq` and `data_seq` are the transactions that last changed the file and its data.
/// `offline_blocks` are only in an archive. Extents are given in blocks of 4 KiB.
#[derive(Debug, Args)]
pub(crate) struct StatOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Show only this field.
    #[arg(short = 's', long = "single-field", value_name = "FIELD", conflicts_with = "json")]
    #[arg(value_parser = FIELDS)]
    field: Option<String>,
    /// Also show whether the file is sealed, and its extents. Needs root.
    #[arg(long, conflicts_with = "field")]
    extents: bool,
    /// Files of a mount.
    #[arg(required = true)]
    paths: Vec<PathBuf>,
}

/// Show a mount's volume ID, client ID, commit position and block counts.
///
/// Needs root.
#[derive(Debug, Args)]
pub(crate) struct StatfsOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Show only this field.
    #[arg(short = 's', long = "single-field", value_name = "FIELD", conflicts_with = "json")]
    #[arg(value_parser = VOLUME_FIELDS)]
    field: Option<String>,
    /// A path in the mount.
    path: PathBuf,
}

const FIELDS: [&str; 5] =
    ["meta_seq", "data_seq", "data_version", "online_blocks", "offline_blocks"];

/// The fields of `statfs`.
const VOLUME_FIELDS: [&str; 6] =
    ["fsid", "client", "committed_seq", "root_commit", "total_blocks", "free_blocks"];

pub(crate) fn stat(options: &StatOptions) -> Result<(), Failure> {
    let (mut all, mut shown) = (Vec::new(), String::new());
    for path in &options.paths {
        let numbers = numbers(path)?;
        let fields = FIELDS.iter().zip(numbers);
        let name = path.display();
        let layout = options.extents.then(|| layout(path)).transpose()?;
        match &options.field {
            Some(field) => {
                for (_, number) in fields.filter(|(name, _)| *name == field) {
                    let _ = writeln!(shown, "{number}");
                }
            }
            None if options.json => {
                let mut value = Map::from_iter([("path".to_owned(), json!(name.to_string()))]);
                value.extend(fields.map(|(name, number)| ((*name).to_owned(), number.into())));
                if let Some((is_sealed, extents)) = layout {
                    let show = |it: &Extent| {
                        json!({
                            "block": it.block,
                            "blocks": it.blocks,
                            "state": state(it),
                            "device_block": it.device_block,
                        })
                    };
                    value.insert("sealed".to_owned(), is_sealed.into());
                    value.insert("extents".to_owned(), extents.iter().map(show).collect());
                }
                all.push(Value::Object(value));
            }
            None => {
                let _ = writeln!(shown, "{:<17}{}", "path", plain(name));
                for (name, number) in fields {
                    let _ = writeln!(shown, "{name:<17}{number}");
                }
                let Some((is_sealed, extents)) = layout else { continue };
                let _ = writeln!(shown, "{:<17}{}", "sealed", if is_sealed { "yes" } else { "no" });
                for extent @ Extent { block, blocks, device_block, .. } in &extents {
                    let at = device_block.map_or(String::new(), |at| format!(" at {at}"));
                    let _ =
                        writeln!(shown, "{:<17}{block}+{blocks} {}{at}", "extent", state(extent));
                }
            }
        }
    }
    if options.json {
        return output::show(&json!({ "files": all }), true);
    }
    output::put(shown.as_bytes())
}

/// Whether a file is sealed, and its extents. Only a regular file has any.
fn layout(path: &Path) -> Result<(bool, Vec<Extent>), Failure> {
    if path.is_symlink() {
        return Ok((false, Vec::new()));
    }
    let layout = Volume::open(path).and_then(|volume| {
        let stat = volume.stat(volume.ino_at(path)?)?;
        let extents = (stat.kind == FileKind::Regular).then(|| volume.extents(stat.ino));
        Ok((stat.sealed, extents.transpose()?.unwrap_or_default()))
    });
    layout.map_err(cannot("list the extents of", path))
}

fn state(extent: &Extent) -> &'static str {
    match extent.kind {
        ExtentKind::Online => "online",
        ExtentKind::Offline => "offline",
        ExtentKind::Unwritten => "unwritten",
    }
}

/// The values of a file, in the order of [`FIELDS`].
fn numbers(path: &Path) -> Result<[u64; 5], Failure> {
    let Versions { meta_seq, data_seq, data_version, online_blocks, offline_blocks } =
        versions(path).map_err(query_failure(path))?;
    Ok([meta_seq.0, data_seq.0, data_version, online_blocks, offline_blocks])
}

pub(crate) fn statfs(options: &StatfsOptions) -> Result<(), Failure> {
    let at = live_mount_of(&options.path)?;
    let lines = text(&at, STATFS_XATTR)?;
    let (blocks, free) = super::df::query_mount(&at)?;
    let mut value = Map::new();
    for line in lines.lines() {
        let (name, field) = line.split_once(' ').ok_or_else(|| malformed_reply(&at))?;
        let number = field.parse::<u64>().ok().filter(|_| name != "fsid");
        value.insert(name.to_owned(), number.map_or(json!(field), |number| json!(number)));
    }
    value.insert("total_blocks".to_owned(), blocks.into());
    value.insert("free_blocks".to_owned(), free.into());
    match &options.field {
        Some(field) => output::show(value.get(field).ok_or_else(|| malformed_reply(&at))?, false),
        None => output::show(&Value::Object(value), options.json),
    }
}
